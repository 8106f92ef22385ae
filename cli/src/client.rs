//! A typed client for the daemon's API, with one method per endpoint.

use mesh_api::engine::CreateResponse;
use mesh_api::engine::container::{ContainerSummary, ExecCreate, ExecCreated, ExecInspect};
use mesh_api::engine::content::{Content, ContentSpec};
use mesh_api::engine::filter::Filters;
use mesh_api::engine::image::{ImageRemoval, ImageSummary, ImagesPruned};
use mesh_api::engine::network::{Network, NetworkCreate, NetworkCreated, NetworksPruned};
use mesh_api::engine::node::{Node, NodeSpec};
use mesh_api::engine::service::{JobStatus, Service, ServiceSpec};
use mesh_api::engine::swarm::{InitRequest, JoinRequest, JoinResponse, Swarm, SwarmSpec, UnlockKey};
use mesh_api::engine::system::{SystemInfo, VersionResponse};
use mesh_api::engine::task::Task;
use mesh_api::engine::volume::{Volume, VolumeCreate, VolumeList, VolumesPruned};
use mesh_api::mesh::{Convergence, NewCluster};
pub use mesh_api::percent_encode;
use mesh_login::{ConfigFile, Login};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::http::upload::Source;
use crate::http::{HttpClient, JsonLines};

/// Settings for the image of a service that is being created or updated.
#[derive(Default)]
pub struct ImageOptions {
    /// Registry credentials with which nodes pull the image. With `None`, a service keeps its current credentials.
    pub login: Option<Login>,
    /// Whether to store the image name as it is, instead of pinning it to a digest.
    pub no_resolve: bool,
    /// Whether to give up the service's digest even if the image's name is unchanged.
    pub refresh: bool,
}

impl ImageOptions {
    /// Returns the image options for `spec`. If `with_registry_auth` is set, includes any credentials that the user has
    /// stored for the image's registry, and fails if they cannot be read.
    pub fn new(spec: &ServiceSpec, with_registry_auth: bool, no_resolve: bool) -> Result<Self, CliError> {
        let container = spec
            .task_template
            .container_spec
            .as_ref()
            .filter(|_| with_registry_auth);
        let login = container
            .map(|it| ConfigFile::of_user().find(&it.image))
            .transpose();
        let login =
            login.map_err(|error| CliError::Failed(format!("cannot use --with-registry-auth: {error}")))?;
        Ok(Self {
            login: login.flatten(),
            no_resolve,
            refresh: false,
        })
    }

    /// Returns the query parameters for these options, preceded by `separator`, or an empty string for the defaults.
    fn query(&self, separator: char) -> String {
        let refresh = if self.refresh { "&refreshImage=1" } else { "" };
        let image = if self.no_resolve { "&noResolveImage=1" } else { "" };
        format!("{image}{refresh}").replacen('&', &separator.to_string(), 1)
    }
}

/// Selects secrets or configs, which have identical API endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentKind {
    /// A secret. The API never returns its data.
    Secret,
    /// A config. The API returns its data.
    Config,
}

impl ContentKind {
    /// Returns the singular noun for use in messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// Returns the plural noun, which is also the first segment of the API path.
    pub fn collection(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Config => "configs",
        }
    }
}

/// The cluster credentials to rotate in [`Client::update_swarm`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Rotate {
    /// Whether to rotate the worker join token.
    pub worker: bool,
    /// Whether to rotate the manager join token.
    pub manager: bool,
    /// Whether to rotate the manager unlock key.
    pub unlock_key: bool,
}

/// An API client for one meshd.
pub struct Client {
    http: HttpClient,
}

impl Client {
    /// Creates a client for the daemon at `endpoint` without connecting.
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            http: HttpClient::new(endpoint),
        }
    }

    /// Returns the underlying HTTP client, for endpoints that have no dedicated method.
    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    /// Sends `GET /version`.
    pub async fn version(&self) -> Result<VersionResponse, CliError> {
        self.http.get("/version").await
    }

    /// Sends `GET /info`.
    pub async fn info(&self) -> Result<SystemInfo, CliError> {
        self.http.get("/info").await
    }

    /// Sends `POST /swarm/init` and returns the node ID.
    pub async fn init(&self, request: &InitRequest) -> Result<String, CliError> {
        self.http.post("/swarm/init", request).await
    }

    /// Previews `swarm init --force-new-cluster` (`POST /swarm/init?dryRun=1`). Returns a summary of the state that the
    /// new cluster would keep and drop.
    pub async fn preview_new_cluster(&self, request: &InitRequest) -> Result<NewCluster, CliError> {
        self.http.post("/swarm/init?dryRun=1", request).await
    }

    /// Sends `POST /swarm/join`.
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinResponse, CliError> {
        self.http.post("/swarm/join", request).await
    }

    /// Sends `POST /swarm/leave`.
    pub async fn leave(&self, force: bool) -> Result<(), CliError> {
        let path = format!("/swarm/leave?force={force}");
        self.http
            .with_timeout(self.http.post::<IgnoredAny>(&path, &Value::Null))
            .await
            .map(drop)
    }

    /// Sends `GET /swarm`.
    pub async fn swarm(&self) -> Result<Swarm, CliError> {
        self.http.get("/swarm").await
    }

    /// Sends `POST /swarm/update`.
    pub async fn update_swarm(&self, version: u64, spec: &SwarmSpec, rotate: Rotate) -> Result<(), CliError> {
        let Rotate {
            worker,
            manager,
            unlock_key,
        } = rotate;
        let path = format!(
            "/swarm/update?version={version}&rotateWorkerToken={worker}&rotateManagerToken={manager}\
             &rotateManagerUnlockKey={unlock_key}"
        );
        self.http.post::<Value>(&path, spec).await.map(|_| ())
    }

    /// Sends `GET /swarm/unlockkey`. Returns an empty string if autolock is off.
    pub async fn unlock_key(&self) -> Result<String, CliError> {
        self.http
            .get::<UnlockKey>("/swarm/unlockkey")
            .await
            .map(|response| response.unlock_key)
    }

    /// Sends `POST /swarm/unlock`.
    pub async fn unlock(&self, key: &str) -> Result<(), CliError> {
        let body = UnlockKey {
            unlock_key: key.to_owned(),
        };
        self.http.post::<Value>("/swarm/unlock", &body).await.map(|_| ())
    }

    /// Sends `GET /nodes`.
    pub async fn nodes(&self, filters: &Filters) -> Result<Vec<Node>, CliError> {
        self.list("/nodes?", filters).await
    }

    /// Sends `GET /nodes/ID`.
    pub async fn node(&self, reference: &str) -> Result<Node, CliError> {
        self.http
            .get(&format!("/nodes/{}", percent_encode(reference)))
            .await
    }

    /// Sends `POST /nodes/ID/update`.
    pub async fn update_node(&self, id: &str, version: u64, spec: &NodeSpec) -> Result<(), CliError> {
        let path = format!("/nodes/{}/update?version={version}", percent_encode(id));
        self.http.post::<Value>(&path, spec).await.map(|_| ())
    }

    /// Sends `DELETE /nodes/ID`.
    pub async fn remove_node(&self, reference: &str, force: bool) -> Result<(), CliError> {
        self.remove(&format!("/nodes/{}?force={force}", percent_encode(reference)))
            .await
    }

    /// Sends `GET /volumes`.
    pub async fn volumes(&self, filters: &Filters) -> Result<Vec<Volume>, CliError> {
        Ok(self.list::<VolumeList>("/volumes?", filters).await?.volumes)
    }

    /// Sends `POST /volumes/create`.
    pub async fn create_volume(&self, request: &VolumeCreate) -> Result<Volume, CliError> {
        self.http
            .with_timeout(self.http.post("/volumes/create", request))
            .await
    }

    /// Sends `DELETE /volumes/NAME`.
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<(), CliError> {
        self.remove(&format!("/volumes/{}?force={force}", percent_encode(name)))
            .await
    }

    /// Sends `POST /volumes/prune`.
    pub async fn prune_volumes(&self, filters: &Filters) -> Result<VolumesPruned, CliError> {
        let path = format!("/volumes/prune?filters={}", percent_encode(&filters.to_json()));
        self.http.with_timeout(self.http.post(&path, &Value::Null)).await
    }

    /// Sends `GET /networks`.
    pub async fn networks(&self, filters: &Filters) -> Result<Vec<Network>, CliError> {
        self.list("/networks?", filters).await
    }

    /// Sends `POST /networks/create`.
    pub async fn create_network(&self, request: &NetworkCreate) -> Result<NetworkCreated, CliError> {
        self.http
            .with_timeout(self.http.post("/networks/create", request))
            .await
    }

    /// Sends `DELETE /networks/ID`.
    pub async fn remove_network(&self, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/networks/{}", percent_encode(reference)))
            .await
    }

    /// Sends `POST /networks/prune`.
    pub async fn prune_networks(&self, filters: &Filters) -> Result<NetworksPruned, CliError> {
        let path = format!("/networks/prune?filters={}", percent_encode(&filters.to_json()));
        self.http.with_timeout(self.http.post(&path, &Value::Null)).await
    }

    /// Sends `POST /networks/ID/connect` or `POST /networks/ID/disconnect`, as `action` specifies.
    pub async fn change_connection(&self, network: &str, action: &str, body: &Value) -> Result<(), CliError> {
        let path = format!("/networks/{}/{action}", percent_encode(network));
        self.http
            .with_timeout(self.http.post::<Value>(&path, body))
            .await
            .map(|_| ())
    }

    /// Sends `GET /services`, requesting the task counts of each service.
    pub async fn services(&self, filters: &Filters) -> Result<Vec<Service>, CliError> {
        self.list("/services?status=true&", filters).await
    }

    /// Lists services with their task counts and the reasons why they do not converge.
    pub async fn services_with_obstacles(&self, filters: &Filters) -> Result<Vec<Service>, CliError> {
        self.list("/services?status=true&obstacles=true&", filters).await
    }

    /// Sends `GET /services/ID`.
    pub async fn service(&self, reference: &str) -> Result<Service, CliError> {
        self.http
            .get(&format!("/services/{}", percent_encode(reference)))
            .await
    }

    /// Fetches a service, with default values filled in for its unset fields.
    pub async fn service_with_defaults(&self, reference: &str) -> Result<Service, CliError> {
        self.http
            .get(&format!(
                "/services/{}?insertDefaults=true",
                percent_encode(reference)
            ))
            .await
    }

    /// Sends `POST /services/create`.
    pub async fn create_service(
        &self,
        spec: &ServiceSpec,
        image: &ImageOptions,
    ) -> Result<CreateResponse, CliError> {
        let path = format!("/services/create{}", image.query('?'));
        self.http.post_with_login(&path, spec, image.login.as_ref()).await
    }

    /// Sends `POST /services/ID/update` and returns the daemon's warnings.
    pub async fn update_service(
        &self,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
        image: &ImageOptions,
    ) -> Result<Vec<String>, CliError> {
        let path = format!(
            "/services/{}/update?version={version}{}",
            percent_encode(id),
            image.query('&')
        );
        let updated: CreateResponse = self
            .http
            .post_with_login(&path, spec, image.login.as_ref())
            .await?;
        Ok(updated.warnings.unwrap_or_default())
    }

    /// Rolls a service back to its previous spec (`POST /services/ID/update` with `rollback=previous`). Returns the
    /// daemon's warnings.
    pub async fn roll_back_service(
        &self,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
        no_resolve: bool,
    ) -> Result<Vec<String>, CliError> {
        let image = ImageOptions {
            no_resolve,
            ..ImageOptions::default()
        }
        .query('&');
        let path = format!(
            "/services/{}/update?version={version}&rollback=previous{image}",
            percent_encode(id)
        );
        Ok(self
            .http
            .post::<CreateResponse>(&path, spec)
            .await?
            .warnings
            .unwrap_or_default())
    }

    /// Verifies credentials with their registry (`POST /auth`).
    pub async fn check_login(&self, login: &Login) -> Result<(), CliError> {
        self.http.post::<Value>("/auth", login).await.map(|_| ())
    }

    /// Sends `POST /mesh/v1/services/ID/rebalance`.
    pub async fn rebalance_service(&self, id: &str, parallelism: u32) -> Result<(), CliError> {
        let path = format!(
            "/mesh/v1/services/{}/rebalance?parallelism={parallelism}",
            percent_encode(id)
        );
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// Sends `POST /mesh/v1/services/ID/run`.
    pub async fn run_job(&self, id: &str) -> Result<JobStatus, CliError> {
        self.http
            .post(
                &format!("/mesh/v1/services/{}/run", percent_encode(id)),
                &Value::Null,
            )
            .await
    }

    /// Sends `DELETE /services/ID`.
    pub async fn remove_service(&self, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/services/{}", percent_encode(reference)))
            .await
    }

    /// Sends `GET /secrets` or `GET /configs`.
    pub async fn contents(&self, kind: ContentKind, filters: &Filters) -> Result<Vec<Content>, CliError> {
        self.list(&format!("/{}?", kind.collection()), filters).await
    }

    /// Sends `GET /secrets/ID` or `GET /configs/ID`.
    pub async fn content(&self, kind: ContentKind, reference: &str) -> Result<Content, CliError> {
        self.http
            .get(&format!("/{}/{}", kind.collection(), percent_encode(reference)))
            .await
    }

    /// Creates a secret or config and returns its ID.
    pub async fn create_content(&self, kind: ContentKind, spec: &ContentSpec) -> Result<String, CliError> {
        let path = format!("/{}/create", kind.collection());
        self.http
            .post::<CreateResponse>(&path, spec)
            .await
            .map(|made| made.id)
    }

    /// Sends `DELETE /secrets/ID` or `DELETE /configs/ID`.
    pub async fn remove_content(&self, kind: ContentKind, reference: &str) -> Result<(), CliError> {
        self.remove(&format!("/{}/{}", kind.collection(), percent_encode(reference)))
            .await
    }

    /// Sends `GET /tasks`.
    pub async fn tasks(&self, filters: &Filters) -> Result<Vec<Task>, CliError> {
        self.list("/tasks?", filters).await
    }

    /// Sends `GET /containers/json`.
    pub async fn containers(&self, filters: &Filters, all: bool) -> Result<Vec<ContainerSummary>, CliError> {
        self.list(&format!("/containers/json?all={all}&"), filters).await
    }

    /// Sends `POST /containers/ID/ACTION`, where `action` is for example `stop`.
    pub async fn change_container(&self, reference: &str, action: &str) -> Result<(), CliError> {
        let path = format!("/containers/{}/{action}", percent_encode(reference));
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// Sends `DELETE /containers/ID`.
    pub async fn remove_container(&self, reference: &str, force: bool) -> Result<(), CliError> {
        let path = format!("/containers/{}?force={force}", percent_encode(reference));
        self.http.delete::<IgnoredAny>(&path).await.map(drop)
    }

    /// Sends `POST /containers/ID/exec` and returns the ID of the exec instance.
    pub async fn create_exec(&self, container: &str, command: &ExecCreate) -> Result<String, CliError> {
        let path = format!("/containers/{}/exec", percent_encode(container));
        self.http
            .post::<ExecCreated>(&path, command)
            .await
            .map(|made| made.id)
    }

    /// Sends `GET /exec/ID/json`.
    pub async fn exec(&self, id: &str) -> Result<ExecInspect, CliError> {
        self.http.get(&format!("/exec/{id}/json")).await
    }

    /// Waits briefly for every node to apply the latest cluster changes, and reports the nodes that lag behind
    /// (`GET /mesh/v1/convergence`).
    pub async fn convergence(&self) -> Result<Convergence, CliError> {
        self.http.get("/mesh/v1/convergence").await
    }

    /// Sends `GET /images/json`.
    pub async fn images(&self, filters: &Filters) -> Result<Vec<ImageSummary>, CliError> {
        self.list("/images/json?", filters).await
    }

    /// Starts an image pull (`POST /images/create`) and returns its stream of progress messages.
    pub async fn pull_image(&self, reference: &str, login: Option<&Login>) -> Result<JsonLines, CliError> {
        let path = format!("/images/create?fromImage={}", percent_encode(reference));
        self.http.post_for_lines(&path, login).await
    }

    /// Uploads an image archive (`POST /images/load`). Returns text with one line per loaded image.
    pub async fn load_images(&self, archive: Source) -> Result<String, CliError> {
        let steps = self.http.upload_image("/images/load?quiet=1", archive).await?;
        Ok(steps.into_iter().map(|step| step.stream).collect())
    }

    /// Creates an image from a root filesystem archive (`POST /images/create`) and returns its ID.
    pub async fn import_image(
        &self,
        root: Source,
        name: &str,
        changes: &[String],
        message: &str,
    ) -> Result<String, CliError> {
        let changes = changes
            .iter()
            .flat_map(|change| ["&changes=".to_owned(), percent_encode(change)]);
        let changes: String = changes.collect();
        let (name, message) = (percent_encode(name), percent_encode(message));
        let path = format!("/images/create?fromSrc=-&repo={name}&message={message}{changes}");
        Ok(self
            .http
            .upload_image(&path, root)
            .await?
            .pop()
            .unwrap_or_default()
            .status)
    }

    /// Downloads images as a tar archive (`GET /images/get`), passing each chunk to `write`.
    pub async fn save_images(
        &self,
        names: &[String],
        write: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), CliError> {
        let names: Vec<_> = names
            .iter()
            .map(|name| format!("names={}", percent_encode(name)))
            .collect();
        self.http
            .download(&format!("/images/get?{}", names.join("&")), write)
            .await
    }

    /// Sends `POST /images/NAME/tag`.
    pub async fn tag_image(&self, name: &str, reference: &str) -> Result<(), CliError> {
        let path = format!(
            "/images/{}/tag?repo={}",
            percent_encode(name),
            percent_encode(reference)
        );
        self.http.post::<Value>(&path, &Value::Null).await.map(|_| ())
    }

    /// Sends `DELETE /images/NAME`.
    pub async fn remove_image(&self, name: &str, force: bool) -> Result<Vec<ImageRemoval>, CliError> {
        self.http
            .delete(&format!("/images/{}?force={force}", percent_encode(name)))
            .await
    }

    /// Sends `POST /images/prune`.
    pub async fn prune_images(&self, all: bool) -> Result<ImagesPruned, CliError> {
        let mut filters = Filters::default();
        filters.add("dangling", if all { "false" } else { "true" });
        let path = format!("/images/prune?filters={}", percent_encode(&filters.to_json()));
        self.http.post(&path, &Value::Null).await
    }

    /// Returns, as raw JSON, the object with the name or ID `reference` from an API collection such as `services`. For
    /// a service, the daemon fills in the default values of unset fields.
    pub async fn inspect(&self, collection: &str, reference: &str) -> Result<Value, CliError> {
        // Docker's inspect paths for images and containers end in `/json`.
        let view = if matches!(collection, "images" | "containers") {
            "/json"
        } else {
            ""
        };
        self.http
            .get(&format!(
                "/{collection}/{}{view}?insertDefaults=true",
                percent_encode(reference)
            ))
            .await
    }

    /// Lists objects with a GET request. The URL is `prefix`, which must end with `?` or `&`, followed by `filters` as
    /// a query parameter.
    async fn list<T: DeserializeOwned>(&self, prefix: &str, filters: &Filters) -> Result<T, CliError> {
        self.http
            .get(&format!("{prefix}filters={}", percent_encode(&filters.to_json())))
            .await
    }

    async fn remove(&self, path: &str) -> Result<(), CliError> {
        self.http
            .with_timeout(self.http.delete::<IgnoredAny>(path))
            .await
            .map(drop)
    }
}
