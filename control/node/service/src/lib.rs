//! The `Node` gRPC service of `mesh.proto`, through which the leader reaches a node's containers, images, volumes and
//! network.
//!
//! The leader calls the service over a connection that the node has opened. The node's own API server calls it in
//! process, so local and remote tasks share one code path. `grpc.rs` passes each call to one of these modules:
//!
//! | Module | Calls |
//! |---|---|
//! | [`exec`] | `exec` and `debug` |
//! | [`containers`] | Lookups, inspection, logs and forwarded ports |
//! | [`images`] | Descriptions and transfers of images |
//! | `volumes` | Moves, backups and restores |
//! | [`network`] | Flows, captures, DNS lookups, backends, policy and traffic |
//! | [`diagnostics`], [`usage`] | The node's report and its resource usage |
//!
//! The service reaches the daemon only through [`NodeBackend`].

mod backend;
pub mod containers;
pub mod diagnostics;
mod error;
pub mod exec;
mod grpc;
pub mod images;
pub mod network;
pub mod uploads;
pub mod usage;
mod volumes;
pub mod wire;

use std::sync::Arc;

use mesh_shares::Shares;
use tokio::sync::watch;
use tracing::Instrument;

pub use self::backend::{ContainerBackend, NetworkBackend, NodeBackend};
pub use self::error::ServiceError;
use self::exec::sessions::ExecSessions;
use self::uploads::Uploads;

/// Number of debug containers that the clients of one node share.
const DEBUG_CONTAINERS_MAX: usize = 16;

/// The state of the `Node` service. Clones share the state.
#[derive(Clone)]
pub struct NodeService {
    backend: Arc<dyn NodeBackend>,
    closing: watch::Receiver<bool>,
    exec_sessions: ExecSessions,
    debug_containers: Shares,
    /// The limit on concurrent image uploads, which the API server's own uploads share.
    pub image_uploads: Uploads,
    /// The limit on concurrent file uploads. It is separate so that image uploads cannot delay `docker cp`.
    file_uploads: Uploads,
}

impl NodeService {
    /// Creates the service. `closing` must become `true` when the daemon shuts down, which ends the streaming responses.
    pub fn new(backend: Arc<dyn NodeBackend>, closing: watch::Receiver<bool>) -> Self {
        Self {
            backend,
            closing,
            exec_sessions: ExecSessions::default(),
            debug_containers: Shares::new(DEBUG_CONTAINERS_MAX),
            image_uploads: Uploads::default(),
            file_uploads: Uploads::default(),
        }
    }
}

/// Runs `work` to completion, even if the returned future is dropped because the client has disconnected.
fn detach<T: Send + 'static, E: Into<ServiceError> + Send + 'static>(
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) -> impl Future<Output = Result<T, ServiceError>> {
    let work = tokio::spawn(work.in_current_span());
    async {
        let result = work.await.map_err(|error| ServiceError::Unavailable {
            message: error.to_string(),
        })?;
        result.map_err(Into::into)
    }
}
