//! The HTTP API of `meshd`: the supported parts of the Docker Engine API, and the mesh's own API under `/mesh/v1`.
//!
//! `meshctl` and the Docker CLI connect to it through a Unix socket, or with mutual TLS ([`tls`]). `access.rs` decides
//! what each client may do. The request and response types are in `mesh_api`.
//!
//! `routes.rs` lists every route and the node that serves it, and `router.rs` dispatches requests accordingly. Handlers
//! convert request bodies with [`mesh_convert`] and commit changes as Raft transactions (`change.rs`). They reach the
//! daemon only through the [`backend::Backend`] trait, so they can be tested without a daemon.
//!
//! # Example
//!
//! ```no_run
//! use std::path::Path;
//! use std::sync::Arc;
//!
//! use mesh_api_server::backend::Backend;
//! use mesh_api_server::remote_api::RemoteApi;
//! use mesh_api_server::socket::{self, SocketError};
//!
//! async fn run(backend: Arc<dyn Backend>) -> Result<(), SocketError> {
//!     let listeners = mesh_api_server::Listeners {
//!         api: socket::bind(Path::new("/run/meshd.sock")).await?,
//!         discovery: socket::bind_discovery(Path::new("/run/mesh"))?,
//!         tls: None,
//!     };
//!     mesh_api_server::serve(backend, RemoteApi::default(), listeners, std::future::pending()).await;
//!     Ok(())
//! }
//! ```

mod access;
mod audit;
pub mod backend;
mod backup;
mod body;
mod change;
mod containers;
mod diagnostics;
mod disk_usage;
pub mod engine;
pub mod error;
mod events;
mod explain;
mod extract;
mod flows;
mod forward;
mod http;
mod image_pin;
mod images;
mod mesh;
pub mod metrics;
mod names;
mod networks;
mod next;
mod node_service;
mod nodes;
pub mod observe;
mod policy;
mod prune;
mod registries;
pub mod remote_api;
mod response;
mod route;
mod router;
mod routes;
mod secrets_and_configs;
mod service_cache;
mod services;
pub mod socket;
mod stack_plan;
pub mod standalone;
mod state;
mod streams;
mod swarm;
mod system;
mod tasks;
#[cfg(test)]
mod tests;
pub mod tls;
pub mod traffic;
mod transfer;
mod unsupported;
mod upgrade;
mod users;
mod version;
mod volumes;
mod watch;
mod wire;

use std::sync::Arc;

use axum::Extension;
use futures_util::future::OptionFuture;
use tokio::net::UnixListener;
use tokio::sync::watch as flag;

use self::access::Credential;
use self::backend::Backend;
use self::remote_api::{RemoteApi, RemoteRouters};
use self::state::Api;
use self::streams::CONNECTIONS_MAX;

/// The sockets on which clients reach the API.
pub struct Listeners {
    /// The API socket, whose clients are admins.
    pub api: UnixListener,
    /// The read-only socket for service discovery.
    pub discovery: UnixListener,
    /// The TCP listener for users, if it is enabled.
    pub tls: Option<tls::TlsListener>,
}

/// Serves the API on `listeners` until `shutdown` resolves and the requests in progress have finished.
///
/// Other nodes call this node's API through `remote`. This function installs the API's HTTP routers in `remote`, and
/// removes them when the server stops.
pub async fn serve(
    backend: Arc<dyn Backend>,
    remote: RemoteApi,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let (close, closing) = flag::channel(false);
    let api = Api::new(backend, closing);
    remote.set(Some(RemoteRouters::new(&api)));
    let closed = async move {
        shutdown.await;
        // Tell the streaming responses to end. Ignore a send error, which only means that no response is being
        // streamed.
        let _ = close.send(true);
    };
    let serve_socket = |listener, credential| {
        let router = router::for_clients(api.clone()).layer(Extension(credential));
        http::serve(listener, CONNECTIONS_MAX, router, response::closed(api.closing.clone()))
    };
    tokio::join!(
        closed,
        serve_socket(listeners.api, Credential::ApiSocket),
        serve_socket(listeners.discovery, Credential::DiscoverySocket),
        OptionFuture::from(listeners.tls.map(|listener| tls::serve(api.clone(), listener))),
    );
    remote.set(None);
}
