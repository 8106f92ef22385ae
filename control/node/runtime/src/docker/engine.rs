//! The client for the Docker Engine API.
//!
//! After the engine restarts, the client reconnects on its next request. When a request fails, [`origin_of`] decides
//! whether the cause lies in the node, in the task's spec or in the task itself.

use std::collections::HashMap;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bollard::errors::Error as BollardError;
use bollard::models::{ContainerCreateBody, ContainerState, EventMessage, ImageInspect};
use bollard::query_parameters::{
    CreateContainerOptions, EventsOptions, InspectContainerOptions, InspectImageOptions,
    ListContainersOptions, RemoveContainerOptions, StartContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::TryStreamExt;
use mesh_model::id::TaskId;
use nix::libc::{SIGHUP, SIGUSR1, SIGUSR2};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use parking_lot::Mutex;

use super::config::{DockerConfig, LABEL_OWNER, LABEL_TASK};
use super::image_pull::refusal_status;
use super::image_records::ImageRecords;
use crate::error::{Origin, RuntimeError};

/// Maximum time to wait for the start of a response, in seconds. Starting a container is slow on a busy disk.
const TIMEOUT: u64 = 60;
/// Timeout for requests that upload or download a tar archive.
const ARCHIVE_TIMEOUT: Duration = Duration::from_hours(1);
/// Timeout for creating a container, which includes copying image contents into new volumes.
const CREATE_TIMEOUT: Duration = Duration::from_mins(10);
/// Time for which the engine's [`Settings`] are cached. They change only when the engine restarts.
const SETTINGS_LIFETIME: Duration = Duration::from_secs(10);
/// The HTTP status that this client puts into its error when the Docker Engine does not respond.
const UNAVAILABLE: u16 = 503;
/// The value in the engine's `DriverStatus` that marks the containerd image store.
const CONTAINERD_STORE: &str = "io.containerd.snapshotter.v1";
/// Error texts that mean that the engine's host has run out of a resource or has an I/O error.
const SHORTAGE_ERRORS: [&str; 5] = [
    "no space left on device",
    "too many open files",
    "cannot allocate memory",
    "resource temporarily unavailable",
    "input/output error",
];
/// Substrings of Docker Engine error messages. Each means that a registry, or a component of the engine, is unreachable
/// or overloaded. [`refusal_status`] recognises the errors of a registry that responds.
const UNREACHABLE_ERRORS: [&str; 8] = [
    "context deadline exceeded",
    "connection refused",
    "no such host",
    "no route to host",
    "network is unreachable",
    "i/o timeout",
    "client.timeout exceeded",
    "transport is closing",
];

/// A container that this runtime created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnContainer {
    /// Container ID.
    pub id: String,
    pub task: TaskId,
}

/// The parts of the engine's configuration that the runtime depends on.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of the default log driver.
    pub log_driver: String,
    /// Directory of the engine's images, containers and volumes.
    pub root_dir: PathBuf,
    /// Whether the engine keeps its images in containerd, instead of in its classic image store.
    pub has_containerd_store: bool,
}

/// A client for one Docker Engine. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    /// Value of the [`LABEL_OWNER`] label on this node's containers.
    owner: String,
    client: Arc<Mutex<Option<Docker>>>,
    settings: Arc<Mutex<Option<(Instant, Settings)>>>,
    /// The digests by which this node knows the engine's images.
    pub(super) records: ImageRecords,
}

impl Engine {
    /// Creates a client without connecting. The first request connects.
    pub fn new(config: &DockerConfig) -> Self {
        Self {
            socket: config.socket.clone(),
            owner: config.owner(),
            client: Arc::default(),
            settings: Arc::default(),
            records: ImageRecords::new(config.data_dir.join("image-digests")),
        }
    }

    /// Returns the path of the engine's socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns whether the engine and this process share a Linux namespace. `kind` is the type of namespace, such as
    /// `mnt` or `net`. This call blocks.
    pub fn shares_namespace(&self, kind: &str) -> bool {
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
        let engine = UnixStream::connect(&self.socket).ok();
        let engine = engine.and_then(|engine| getsockopt(&engine, PeerCredentials).ok());
        engine.is_some_and(|engine| namespace(&engine.pid().to_string()) == namespace("self"))
    }

    /// Returns the cached client, or connects and negotiates the API version.
    async fn client(&self) -> Result<Docker, BollardError> {
        if let Some(client) = &*self.client.lock() {
            return Ok(client.clone());
        }
        let socket = self.socket.to_string_lossy();
        let client = Docker::connect_with_unix(&socket, TIMEOUT, API_DEFAULT_VERSION)?;
        let client = client.negotiate_version().await?;
        *self.client.lock() = Some(client.clone());
        Ok(client)
    }

    /// Runs `request` with a connected client, and converts its error to [`RuntimeError::Engine`].
    pub async fn call<T, F: Future<Output = Result<T, BollardError>>>(
        &self,
        request: impl FnOnce(Docker) -> F,
    ) -> Result<T, RuntimeError> {
        let response = match self.client().await {
            Ok(client) => request(client).await,
            Err(error) => Err(error),
        };
        response.map_err(|error| self.error(&error))
    }

    /// Runs a request with the long timeout for archive transfers.
    pub async fn transfer<T, F: Future<Output = Result<T, BollardError>>>(
        &self,
        request: impl FnOnce(Docker) -> F,
    ) -> Result<T, RuntimeError> {
        self.call(|docker| request(docker.with_timeout(ARCHIVE_TIMEOUT)))
            .await
    }

    fn error(&self, error: &BollardError) -> RuntimeError {
        let (status, reason) = match error {
            BollardError::DockerResponseServerError { status_code, message } => (*status_code, message),
            BollardError::DockerStreamError { error } => (500, error),
            other => {
                // Discard the cached client, so that the next request negotiates the API version again. A restarted
                // engine may have a different version.
                *self.client.lock() = None;
                return self.connection_error(other);
            }
        };
        RuntimeError::Engine {
            status,
            reason: reason.clone(),
            origin: origin_of(status, reason),
        }
    }

    /// Returns the error for a request that got no valid response from the engine.
    pub fn connection_error(&self, error: &dyn std::error::Error) -> RuntimeError {
        // Report only the innermost error of the chain, because it is the most informative.
        let mut cause = error;
        while let Some(next) = cause.source() {
            cause = next;
        }
        let socket = self.socket.display();
        let reason = format!(
            "request to the Docker Engine at {socket} failed: {cause}; check that dockerd is running"
        );
        RuntimeError::Engine {
            status: UNAVAILABLE,
            reason,
            origin: Origin::Node,
        }
    }

    /// Returns the engine's settings. They are cached, because the engine runs several programs for each `info` request.
    pub async fn settings(&self) -> Result<Settings, RuntimeError> {
        let cached = self.settings.lock().clone();
        if let Some((_, settings)) = cached.filter(|(read_at, _)| read_at.elapsed() < SETTINGS_LIFETIME) {
            return Ok(settings);
        }
        let info = self.call(async |docker| docker.info().await).await?;
        let settings = Settings {
            log_driver: info.logging_driver.unwrap_or_default(),
            root_dir: info.docker_root_dir.unwrap_or_default().into(),
            has_containerd_store: info
                .driver_status
                .iter()
                .flatten()
                .flatten()
                .any(|it| it == CONTAINERD_STORE),
        };
        *self.settings.lock() = Some((Instant::now(), settings.clone()));
        Ok(settings)
    }

    /// Creates a container and returns its ID.
    pub async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<String, RuntimeError> {
        let options = CreateContainerOptions {
            name: Some(name.to_owned()),
            ..Default::default()
        };
        let create = async |docker: Docker| {
            docker
                .with_timeout(CREATE_TIMEOUT)
                .create_container(Some(options), body)
                .await
        };
        Ok(self.call(create).await?.id)
    }

    pub async fn start(&self, id: &str) -> Result<(), RuntimeError> {
        self.call(async |docker| docker.start_container(id, None::<StartContainerOptions>).await)
            .await
            .map(drop)
    }

    /// Returns the state of a container, or `None` if the container does not exist.
    pub async fn state(&self, id: &str) -> Result<Option<ContainerState>, RuntimeError> {
        let none = None::<InspectContainerOptions>;
        let found = self
            .call(async |docker| found(docker.inspect_container(id, none).await))
            .await?;
        Ok(found.map(|container| container.state.unwrap_or_default()))
    }

    /// Returns whether a container has exited without a signal from the engine.
    ///
    /// The engine forgets its events when it restarts. Without `live-restore`, that restart has stopped the container.
    pub async fn has_exited_by_itself(&self, id: &str) -> Result<bool, RuntimeError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let options = EventsOptions {
            since: Some("1".to_owned()),
            until: Some(format!("{}.{:09}", now.as_secs(), now.subsec_nanos())),
            filters: Some(HashMap::from([("container".to_owned(), vec![id.to_owned()])])),
        };
        let mut events: Vec<EventMessage> = self
            .call(async |docker| docker.events(Some(options)).try_collect().await)
            .await?;
        // These signals usually request a reload or a status report.
        let harmless = [SIGHUP, SIGUSR1, SIGUSR2].map(Some);
        let signal = |event: &EventMessage| {
            event
                .actor
                .as_ref()?
                .attributes
                .as_ref()?
                .get("signal")?
                .parse()
                .ok()
        };
        events.retain(|event| !harmless.contains(&signal(event)));
        let has = |action| events.iter().any(|event| event.action.as_deref() == Some(action));
        if has("die") || has("kill") {
            return Ok(!has("kill"));
        }
        Ok(self
            .call(async |docker| docker.info().await)
            .await?
            .live_restore_enabled
            == Some(true))
    }

    /// Removes a container and its anonymous volumes, killing it if it is running. Succeeds if the container does not
    /// exist.
    pub async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        let options = RemoveContainerOptions {
            force: true,
            v: true,
            link: false,
        };
        let removed = async |docker: Docker| found(docker.remove_container(id, Some(options)).await);
        self.call(removed).await.map(drop)
    }

    /// Lists this node's containers, or only those of `task` if it is given.
    pub async fn own_containers(&self, task: Option<TaskId>) -> Result<Vec<OwnContainer>, RuntimeError> {
        let mut labels = vec![format!("{LABEL_OWNER}={}", self.owner)];
        labels.extend(task.map(|task| format!("{LABEL_TASK}={task}")));
        let filters = Some(HashMap::from([("label".to_owned(), labels)]));
        let options = ListContainersOptions {
            all: true,
            filters,
            ..Default::default()
        };
        let listed = self
            .call(async |docker| docker.list_containers(Some(options)).await)
            .await?;
        let own = listed.into_iter().filter_map(|container| {
            let labels = container.labels.unwrap_or_default();
            // Check the owner label even though the request filtered by it, so that containers which this node did not
            // create are never touched.
            (labels.get(LABEL_OWNER) == Some(&self.owner)).then_some(())?;
            let task: TaskId = labels.get(LABEL_TASK)?.parse().ok()?;
            // Require the container's name to end with the task ID. Labels are not enough, because `docker commit`
            // copies a task's labels into the new image, and unrelated containers can inherit them from there.
            let names = container.names.unwrap_or_default();
            names
                .iter()
                .any(|name| name.ends_with(&format!(".{task}")))
                .then_some(())?;
            Some(OwnContainer {
                id: container.id?,
                task,
            })
        });
        Ok(own.collect())
    }

    /// Inspects an image. Returns `None` if the engine does not have it.
    ///
    /// The digest in `NAME@DIGEST`, or a digest alone, may be an image ID or a registry digest. It may also be one that
    /// only this node's records link to the image.
    pub async fn image(&self, reference: &str) -> Result<Option<ImageInspect>, RuntimeError> {
        let inspect = async |name: &str| {
            self.call(async |docker| found(docker.inspect_image(name, None::<InspectImageOptions>).await))
                .await
        };
        let digest = reference.split_once('@').map_or(reference, |(_, digest)| digest);
        if digest != reference
            && let Some(found) = inspect(digest).await?
        {
            return Ok(Some(found));
        }
        if let Some(found) = inspect(reference).await? {
            return Ok(Some(found));
        }
        let Ok(digest) = digest.parse() else {
            return Ok(None);
        };
        let Some(record) = self.records.get(digest).await? else {
            return Ok(None);
        };
        inspect(&record.engine_id.to_string()).await
    }
}

/// Converts a 404 response to `None`.
fn found<T>(response: Result<T, BollardError>) -> Result<Option<T>, BollardError> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(BollardError::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether an error means that the engine is unavailable or has run out of a resource.
pub fn is_engine_shortage(status: u16, message: &str) -> bool {
    let message = message.to_lowercase();
    status == UNAVAILABLE || SHORTAGE_ERRORS.iter().any(|shortage| message.contains(shortage))
}

/// Returns whether the node, the task's spec or the task itself caused a Docker Engine error, based on the error's HTTP
/// status and message.
pub fn origin_of(status: u16, message: &str) -> Origin {
    let is_unreachable = |message: String| UNREACHABLE_ERRORS.iter().any(|text| message.contains(text));
    match status {
        _ if is_engine_shortage(status, message) || is_unreachable(message.to_lowercase()) => Origin::Node,
        _ if refusal_status(message).is_some() => Origin::Node,
        400 => Origin::Spec,
        // Status 409 means that the container name is already in use, or that a container is still being removed. Both
        // are problems of the node, not of the task.
        409 | 502.. => Origin::Node,
        _ => Origin::Task,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_errors_are_classified_by_their_cause() {
        let full = "write /var/lib/docker/x: no space left on device";
        for (status, message) in [
            (500, full),
            (409, "Conflict. The container name is in use"),
            (503, ""),
        ] {
            assert_eq!(origin_of(status, message), Origin::Node, "{message}");
        }
        for limited in [
            "toomanyrequests: slow down",
            "unexpected status from GET request to h: 429 Too Many Requests",
        ] {
            assert_eq!(origin_of(500, limited), Origin::Node, "{limited}");
        }
        let user = "unable to find user nobody2: no matching entries in passwd file";
        for (status, message) in [(500, user), (404, "")] {
            assert_eq!(origin_of(status, message), Origin::Task, "{message}");
        }
        assert_eq!(
            origin_of(400, "invalid mount config for type \"bind\""),
            Origin::Spec
        );
    }
}
