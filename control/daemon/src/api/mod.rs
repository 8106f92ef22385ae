//! The API for users: Docker's Engine API as far as the mesh has it, and the mesh's own under `/mesh/v1`.
//!
//! A request comes in ([`router`]), its body becomes strict types ([`convert`]), a change becomes a
//! transaction ([`change`]) or a refusal ([`error`]). What the handlers need of the daemon is behind
//! [`backend::Backend`], so that they run in a test without one. No handler keeps state,
//! but for the commands that run in containers.

mod answer;
pub mod backend;
mod body;
mod change;
mod checkup;
mod containers;
mod contents;
pub mod daemon;
mod disk_usage;
pub mod engine;
mod error;
mod events;
mod extract;
mod flows;
pub mod forward;
mod image_pin;
mod images;
mod mesh;
mod metrics;
mod names;
mod networks;
mod nodes;
mod paths;
mod prune;
mod question_watch;
mod registries;
mod router;
mod services;
pub mod socket;
mod streams;
mod swarm;
mod system;
mod tasks;
#[cfg(test)]
mod tests;
mod transfer;
mod volumes;
mod watch;

use std::future::Future;
use std::sync::Arc;

use tokio::net::UnixListener;
use tokio::sync::watch as flag;

use self::backend::Backend;
use self::containers::exec_sessions::ExecSessions;
use self::forward::{RemoteApi, RemoteRouters};
use self::transfer::Uploads;

/// Connections to the API at once.
const CONNECTIONS: usize = 256;

/// What every handler gets.
#[derive(Clone)]
pub struct Api {
    backend: Arc<dyn Backend>,
    /// Turns true when the server closes; endless answers end then.
    closing: flag::Receiver<bool>,
    /// Commands in this node's containers.
    exec_sessions: ExecSessions,
    /// Images that come in,
    images_in: Uploads,
    /// and files for containers, which no image keeps waiting.
    files_in: Uploads,
}

impl Api {
    /// An API whose endless answers end when `closing` turns true.
    fn new(backend: Arc<dyn Backend>, closing: flag::Receiver<bool>) -> Self {
        let (images_in, files_in) = (Uploads::default(), Uploads::default());
        Self { backend, closing, exec_sessions: ExecSessions::default(), images_in, files_in }
    }
}

/// Serves the API of `backend` until `shutdown` resolves; requests under way are answered first. `remote` is where other
/// managers ask.
pub async fn serve_backend(
    backend: Arc<dyn Backend>,
    remote: RemoteApi,
    listener: UnixListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let (close, closing) = flag::channel(false);
    let api = Api::new(backend, closing);
    remote.set(Some(RemoteRouters { cluster: router::remote(api.clone()), node: router::node(api.clone()) }));
    let closed = async move {
        shutdown.await;
        // Nobody listens any more when every answer is given already.
        let _ = close.send(true);
    };
    mesh_http::serve(listener, CONNECTIONS, router::service(api), closed).await;
    remote.set(None);
}
