//! The client of the daemon's API, with one method for each request.

use std::path::PathBuf;

use hyper::Method;
use mesh_api::engine::CreateResponse;
use mesh_api::engine::container::{ContainerSummary, ExecCreate, ExecCreated, ExecInspect};
use mesh_api::engine::content::{Content, ContentSpec};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::image::{ImageRemoval, ImageSummary, ImagesPruned, Progress};
use mesh_api::engine::network::{Network, NetworkCreate, NetworkCreated};
use mesh_api::engine::node::{Node, NodeSpec};
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::engine::swarm::{InitRequest, JoinRequest, Swarm, SwarmSpec, UnlockKey};
use mesh_api::engine::system::{SystemInfo, VersionResponse};
use mesh_api::engine::task::Task;
use mesh_api::engine::volume::{Volume, VolumeCreate, VolumeList, VolumesPruned};
use mesh_api::mesh::{Convergence, NewCluster};
pub use mesh_api::percent_encode;
use mesh_login::Login;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::error::CliError;
use crate::http::upload::Source;
use crate::http::{HttpClient, JsonLines};

/// Secrets or configs: the API has the same requests for both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentKind {
    /// Secrets, whose data the API never returns.
    Secret,
    /// Configs.
    Config,
}

impl ContentKind {
    /// The singular, as messages have it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// The plural, as paths of the API have it.
    pub fn collection(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }
}

/// Which of the cluster's keys an update of it replaces by new ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rotate {
    /// The join token of workers.
    pub worker: bool,
    /// The join token of managers.
    pub manager: bool,
    /// The key that unlocks managers.
    pub unlock_key: bool,
}

/// A client of one daemon.
pub struct Client {
    http: HttpClient,
}

impl Client {
    /// A client of the daemon at `host` (`unix:///PATH`). It connects with the first request.
    pub fn new(host: &str) -> Result<Self, CliError> {
        Ok(Self { http: HttpClient::new(&socket_path(host)?) })
    }

    /// The HTTP client, for requests that have no method here.
    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    /// `GET /version`
    pub async fn version(&self) -> Result<VersionResponse, CliError> {
        self.http.get("/version").await
    }

    /// `GET /info`
    pub async fn info(&self) -> Result<SystemInfo, CliError> {
        self.http.get("/info").await
    }

    /// `POST /swarm/init`; returns the node's id
    pub async fn init(&self, request: &InitRequest) -> Result<String, CliError> {
        self.http.post("/swarm/init", request).await
    }

    /// `POST /swarm/init` with `dryRun`: what `--force-new-cluster` would keep and drop
    pub async fn preview_new_cluster(&self, request: &InitRequest) -> Result<NewCluster, CliError> {
        self.http.post("/swarm/init?dryRun=1", request).await
    }

    /// `POST /swarm/join`
    pub async fn join(&self, request: &JoinRequest) -> Result<(), CliError> {
        self.http.post::<Value>("/swarm/join", request).await.map(|_| ())
    }

    /// `POST /swarm/leave`
    pub async fn leave(&self, force: bool) -> Result<(), CliError> {
        let path = format!("/swarm/leave?force={force}");
        self.http.with_timeout(self.http.post::<IgnoredAny>(&path, &Value::Null)).await.map(drop)
    }

    /// `GET /swarm`
    pub async fn swarm(&self) -> Result<Swarm, CliError> {
        self.http.get("/swarm").await
    }

    /// `POST /swarm/update`
    pub async fn update_swarm(&self, version: u64, spec: &SwarmSpec, rotate: Rotate) -> Result<(), CliError> {
        let Rotate { worker, manager, unlock_key } = rotate;
        let path = format!(
            "/swarm/update?version={version}&rotateWorkerToken={worker}&rotateManagerToken={manager}\
             &rotateManagerUnlockKey={unlock_key}"
        );
        self.http.post::<Value>(&path, spec).await.map(|_| ())
    }

    /// `GET /swarm/unlockkey`; empty when autolock is off
    pub async fn unlock_key(&self) -> Result<String, CliError> {
        self.http.get::<UnlockKey>("/swarm/unlockkey").await.map(|response| response.unlock_key)
    }

    /// `POST /swarm/unlock`
    pub async fn unlock(&self, key: &str) -> Result<(), CliError> {
        let body = UnlockKey { unlock_key: key.to_owned() };
        self.http.post::<Value>("/swarm/unlock", &body).await.map(|_| ())
    }

    /// `GET /nodes`
    pub async fn nodes(&self, filters: &Filters) -> Result<Vec<Node>, CliError> {
        self.list("/nodes?", filters).await
    }

    /// `GET /nodes/ID`
    pub async fn node(&self, reference: &str) -> Result<Node, CliError> {
        self.http.get(&format!("/nodes/{}", percent_encode(reference))).await
    }

    /// `POST /nodes/ID/update`
    pub async fn update_node(&self, id: &str, version: u64, spec: &NodeSpec) -> Result<(), CliError> {
        let path = format!("/nodes/{}/update?version={version}", percent_encode(id));
        self.http.post::<Value>(&path, spec).await.map(|_| ())
    }

    /// `DELETE /nodes/ID`
    pub async fn remove_node(&self, reference: &str, force: bool) -> Result<(), CliError> {
        self.remove(&format!("/nodes/{}?force={force}", percent_encode(reference))).await
    }

    /// `GET /volumes`
    pub async fn volumes(&self, filters: &Filters) -> Result<Vec<Volume>, CliError> {
        Ok(self.list::<VolumeList>("/volumes?", filters).await?.volumes)
    }

    /// `POST /volumes/create`
    pub async fn create_volume(&self, request: &VolumeCreate) -> Result<Volume, CliError> {
        self.http.with_timeout(self.http.post("/volumes/create", request)).await
    }

    /// `DELETE /volumes/NAME`
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<(), CliError> {
        self.remove(&format!("/volumes/{}?force={force}", percent_encode(name))).await
    }

    /// `POST /volumes/prune`
    pub async fn prune_volumes(&self, filters: &Filters) -> Result<VolumesPruned, CliError> {
        let path = format!("/volumes/prune?filters={}", percent_encode(&filters.to_json()));
        self.http.with_timeout(self.http.post(&path, &Value::Null)).await
    }

    /// `GET /networks`
    pub async fn networks(&self, filters: &Filters) -> Result<Vec<Network>, CliError> {
        self.list("/networks?", filters).await
    }

    /// `GET /networks/ID`
    pub async fn network(&self, reference: &str) -> Result<Network, CliError> {
        self.http.get(&format!("/networks/{}", percent_encode(reference))).await
    }

    /// `POST /networks/create`
    pub async fn create_network(&self, request: &NetworkCreate) -> Result<NetworkCreated, CliError> {
        self.http.with_timeout(self.http.post("/networks/create", request)).await
    }

    /// `DELETE /networks/ID`
    pub async fn remove_network(&self, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/networks/{}", percent_encode(reference))).await
    }

    /// `GET /services`, with counts of tasks
    pub async fn services(&self, filters: &Filters) -> Result<Vec<Service>, CliError> {
        self.list("/services?status=true&", filters).await
    }

    /// `GET /services/ID`
    pub async fn service(&self, reference: &str) -> Result<Service, CliError> {
        self.http.get(&format!("/services/{}", percent_encode(reference))).await
    }

    /// `POST /services/create`, with a login for the nodes that pull its image
    pub async fn create_service(
        &self,
        spec: &ServiceSpec,
        login: Option<&Login>,
    ) -> Result<CreateResponse, CliError> {
        self.http.post_with_login("/services/create", spec, login).await
    }

    /// `POST /services/ID/update`; returns warnings. Without a login the service keeps the one that it has.
    pub async fn update_service(
        &self,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
        login: Option<&Login>,
    ) -> Result<Vec<String>, CliError> {
        let path = format!("/services/{}/update?version={version}", percent_encode(id));
        let updated: CreateResponse = self.http.post_with_login(&path, spec, login).await?;
        Ok(updated.warnings.unwrap_or_default())
    }

    /// `POST /services/ID/update` with `rollback`: takes it back to its previous spec
    pub async fn roll_back_service(
        &self,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
    ) -> Result<(), CliError> {
        let path = format!("/services/{}/update?version={version}&rollback=previous", percent_encode(id));
        self.http.post::<CreateResponse>(&path, spec).await.map(|_| ())
    }

    /// `POST /auth`: tries a login at its registry
    pub async fn check_login(&self, login: &Login) -> Result<(), CliError> {
        self.http.post::<Value>("/auth", login).await.map(|_| ())
    }

    /// `POST /mesh/v1/services/ID/rebalance`
    pub async fn rebalance_service(&self, id: &str, parallelism: u32) -> Result<(), CliError> {
        let path = format!("/mesh/v1/services/{}/rebalance?parallelism={parallelism}", percent_encode(id));
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// `DELETE /services/ID`
    pub async fn remove_service(&self, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/services/{}", percent_encode(reference))).await
    }

    /// `GET /secrets` or `GET /configs`
    pub async fn contents(&self, kind: ContentKind, filters: &Filters) -> Result<Vec<Content>, CliError> {
        self.list(&format!("/{}?", kind.collection()), filters).await
    }

    /// `GET /secrets/ID` or `GET /configs/ID`
    pub async fn content(&self, kind: ContentKind, reference: &str) -> Result<Content, CliError> {
        self.http.get(&format!("/{}/{}", kind.collection(), percent_encode(reference))).await
    }

    /// `POST /secrets/create` or `POST /configs/create`; returns the id
    pub async fn create_content(&self, kind: ContentKind, spec: &ContentSpec) -> Result<String, CliError> {
        let path = format!("/{}/create", kind.collection());
        self.http.post::<CreateResponse>(&path, spec).await.map(|made| made.id)
    }

    /// `POST /secrets/ID/update` or `POST /configs/ID/update`
    pub async fn update_content(
        &self,
        kind: ContentKind,
        id: &str,
        version: u64,
        spec: &ContentSpec,
    ) -> Result<(), CliError> {
        let path = format!("/{}/{}/update?version={version}", kind.collection(), percent_encode(id));
        self.http.post::<Value>(&path, spec).await.map(|_| ())
    }

    /// `DELETE /secrets/ID` or `DELETE /configs/ID`
    pub async fn remove_content(&self, kind: ContentKind, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/{}/{}", kind.collection(), percent_encode(reference))).await
    }

    /// `GET /tasks`
    pub async fn tasks(&self, filters: &Filters) -> Result<Vec<Task>, CliError> {
        self.list("/tasks?", filters).await
    }

    /// `GET /containers/json`
    pub async fn containers(&self, filters: &Filters, all: bool) -> Result<Vec<ContainerSummary>, CliError> {
        self.list(&format!("/containers/json?all={all}&"), filters).await
    }

    /// `POST /containers/ID/ACTION`, such as `stop`
    pub async fn change_container(&self, reference: &str, action: &str) -> Result<(), CliError> {
        let path = format!("/containers/{}/{action}", percent_encode(reference));
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// `DELETE /containers/ID`
    pub async fn remove_container(&self, reference: &str, force: bool) -> Result<(), CliError> {
        let path = format!("/containers/{}?force={force}", percent_encode(reference));
        self.http.delete::<IgnoredAny>(&path).await.map(drop)
    }

    /// `POST /containers/ID/exec`; returns the command's id
    pub async fn create_exec(&self, container: &str, command: &ExecCreate) -> Result<String, CliError> {
        let path = format!("/containers/{}/exec", percent_encode(container));
        self.http.post::<ExecCreated>(&path, command).await.map(|made| made.id)
    }

    /// `GET /exec/ID/json`
    pub async fn exec(&self, id: &str) -> Result<ExecInspect, CliError> {
        self.http.get(&format!("/exec/{id}/json")).await
    }

    /// `GET /mesh/v1/convergence`
    pub async fn convergence(&self) -> Result<Convergence, CliError> {
        self.http.get("/mesh/v1/convergence").await
    }

    /// `GET /images/json`
    pub async fn images(&self, filters: &Filters) -> Result<Vec<ImageSummary>, CliError> {
        self.list("/images/json?", filters).await
    }

    /// `POST /images/create`: pulls an image, and tells how far that is
    pub async fn pull_image(&self, reference: &str, login: Option<&Login>) -> Result<JsonLines, CliError> {
        let path = format!("/images/create?fromImage={}", percent_encode(reference));
        self.http.post_for_lines(&path, login).await
    }

    /// `POST /images/load`; returns a line for each image
    pub async fn load_images(&self, archive: Source) -> Result<String, CliError> {
        self.http.upload::<Progress>(Method::POST, "/images/load", archive).await.map(|loaded| loaded.stream)
    }

    /// `POST /images/create`; returns the id
    pub async fn import_image(
        &self,
        root: Source,
        name: &str,
        changes: &[String],
        message: &str,
    ) -> Result<String, CliError> {
        let changes = changes.iter().flat_map(|change| ["&changes=".to_owned(), percent_encode(change)]);
        let changes: String = changes.collect();
        let (name, message) = (percent_encode(name), percent_encode(message));
        let path = format!("/images/create?fromSrc=-&repo={name}&message={message}{changes}");
        self.http.upload::<Progress>(Method::POST, &path, root).await.map(|imported| imported.status)
    }

    /// `GET /images/get`: an archive, passed to `write` as it comes
    pub async fn save_images(
        &self,
        names: &[String],
        write: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), CliError> {
        let names: Vec<_> = names.iter().map(|name| format!("names={}", percent_encode(name))).collect();
        self.http.download(&format!("/images/get?{}", names.join("&")), write).await
    }

    /// `POST /images/NAME/tag`
    pub async fn tag_image(&self, name: &str, reference: &str) -> Result<(), CliError> {
        let path = format!("/images/{}/tag?repo={}", percent_encode(name), percent_encode(reference));
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// `DELETE /images/NAME`
    pub async fn remove_image(&self, name: &str, force: bool) -> Result<Vec<ImageRemoval>, CliError> {
        self.http.delete(&format!("/images/{}?force={force}", percent_encode(name))).await
    }

    /// `POST /images/prune`
    pub async fn prune_images(&self, all: bool) -> Result<ImagesPruned, CliError> {
        let mut filters = Filters::default();
        filters.add("dangling", if all { "false" } else { "true" });
        let path = format!("/images/prune?filters={}", percent_encode(&filters.to_json()));
        self.http.post(&path, &Value::Null).await
    }

    /// `GET /COLLECTION/ID` as JSON, with default values filled in
    pub async fn inspect(&self, collection: &str, reference: &str) -> Result<Value, CliError> {
        // A name of an image may have slashes, so Docker has another word after it.
        let view = if matches!(collection, "images" | "containers") { "/json" } else { "" };
        self.http.get(&format!("/{collection}/{}{view}?insertDefaults=true", percent_encode(reference))).await
    }

    /// Sends a GET request with `filters` appended to `prefix`, which ends with `?` or `&`.
    async fn list<T: DeserializeOwned>(&self, prefix: &str, filters: &Filters) -> Result<T, CliError> {
        self.http.get(&format!("{prefix}filters={}", percent_encode(&filters.to_json()))).await
    }

    async fn remove(&self, path: &str) -> Result<(), CliError> {
        self.http.with_timeout(self.http.delete::<IgnoredAny>(path)).await.map(drop)
    }
}

/// Returns the path in `unix:///PATH`.
fn socket_path(host: &str) -> Result<PathBuf, CliError> {
    let path = host.strip_prefix("unix://").unwrap_or(host);
    if path.starts_with('/') {
        return Ok(path.into());
    }
    Err(CliError::Usage(format!(
        "invalid host {host:?}: expected unix:///PATH, such as unix:///run/meshd.sock"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_unix_sockets() {
        for host in ["unix:///run/meshd.sock", "/run/meshd.sock"] {
            assert_eq!(socket_path(host).unwrap(), PathBuf::from("/run/meshd.sock"));
        }
        for host in ["tcp://1.2.3.4:2375", "unix://run", "", "http://x"] {
            assert_eq!(socket_path(host).unwrap_err().exit_status(), 64, "{host}");
        }
    }
}
