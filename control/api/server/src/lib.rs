//! The HTTP API of `meshd`: the supported parts of the Docker Engine API, and the mesh's own API under `/mesh/v1`.
//!
//! `meshctl` and the Docker CLI connect to it through a Unix socket, or with mutual TLS ([`tls`]). The request and
//! response types are in `mesh_api`. Start at `routing/routes.rs`, which lists every route and its handler.
//!
//! A module imports only from the rows below its own:
//!
//! | Module | Concern |
//! |---|---|
//! | `routing` | The route table, access control, and forwarding to the node that serves a request |
//! | `stacks` | The handlers that plan, deploy and roll back a stack |
//! | `backups` | The handlers that set up backups to a restic repository, and restore from it |
//! | `docker`, `admin`, [`observe`] | The handlers for Docker's resources, cluster administration and observability |
//! | `cluster` | The store, audited commits and calls to other nodes |
//! | `http` | Connections, request bodies and responses |
//!
//! Each group of handlers reaches the daemon only through its own [`backend`] trait and that of `cluster`, so the
//! handlers can be tested without a daemon.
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
//! async fn run(backend: Arc<impl Backend>) -> Result<(), SocketError> {
//!     let listeners = mesh_api_server::Listeners {
//!         api: socket::bind(Path::new("/run/meshd.sock")).await?,
//!         discovery: socket::bind_discovery(Path::new("/run/mesh"))?,
//!         tls: None,
//!     };
//!     mesh_api_server::serve(backend, RemoteApi::default(), listeners, std::future::pending()).await;
//!     Ok(())
//! }
//! ```

mod admin;
pub mod backend;
mod backups;
mod cluster;
mod docker;
pub mod error;
mod http;
pub mod observe;
mod routing;
mod stacks;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Extension;
use futures_util::future::OptionFuture;
use tokio::net::UnixListener;
use tokio::sync::watch;

pub use self::admin::port_test;
use self::backend::Backend;
pub use self::docker::engine;
pub use self::http::socket;
use self::http::{Credential, response};
use self::routing::remote_api::{RemoteApi, RemoteRouters};
use self::routing::router;
use self::routing::state::Api;
use self::routing::streams::CONNECTIONS_MAX;
pub use self::routing::{remote_api, tls};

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
    backend: Arc<impl Backend>,
    remote: RemoteApi,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let (close, closing) = watch::channel(false);
    let api = Api::new(backend, closing.clone());
    remote.set(Some(RemoteRouters::new(&api)));
    let closed = async move {
        shutdown.await;
        // Tell the streaming responses to end. Ignore a send error, which only means that no response is being
        // streamed.
        let _ = close.send(true);
    };
    let serve_socket = |listener, credential| {
        let router = router::for_clients(api.clone()).layer(Extension(credential));
        http::serve(
            listener,
            CONNECTIONS_MAX,
            router,
            response::closed(closing.clone()),
        )
    };
    tokio::join!(
        closed,
        serve_socket(listeners.api, Credential::ApiSocket),
        serve_socket(listeners.discovery, Credential::DiscoverySocket),
        OptionFuture::from(listeners.tls.map(|listener| tls::serve(api.clone(), listener))),
    );
    remote.set(None);
}
