//! The API's TCP listener, which authenticates users with mutual TLS.
//!
//! Connections are closed immediately if the cluster has no users, or if this node is not a manager and therefore
//! cannot check certificates. `access.rs` checks each request, and this module closes the connections of revoked users.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::Request;
use axum::http::header::CONNECTION;
use axum::response::IntoResponse;
use futures_util::StreamExt;
use mesh_identity::{UserAuthority, fingerprint};
use mesh_rpc::listener::{LimitedStream, UnauthenticatedQuota, accept_limited, lift_byte_limit};
use mesh_shares::{Permit, Shares};
use mesh_watch::ReplicatedStore;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tower::{ServiceExt, service_fn};

use super::access::{authenticate, certificate_access};
use super::route::Access;
use super::router;
use super::state::Api;
use super::streams::CONNECTIONS_MAX;
use crate::error::ApiError;
use crate::http::response::closed;
use crate::http::{Credential, next_connection, serve_connection};

/// Maximum number of connections whose client has not been authenticated.
const UNAUTHENTICATED_MAX: usize = 256;

/// Maximum lifetime of a connection whose client has not been authenticated.
const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(10);

/// Interval at which an open connection's certificate is checked with a linearizable read.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which a connection stays open while its certificate cannot be checked because there is no quorum.
/// It is long enough for a leader election.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Idle time in seconds after which TCP keepalive probes check whether the client still exists.
const KEEPALIVE_IDLE_SECONDS: u32 = 60;

/// Capacity of the buffer between a TLS connection and the HTTP server, in bytes for each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// A bound TCP socket for the API.
pub struct TlsListener {
    pub socket: TcpListener,
    /// DNS names and IP addresses for the server certificate. `localhost`, the loopback addresses and the node's
    /// advertise address are added automatically. So are the node's host name if it is a valid server name, and the
    /// socket's address unless it is a wildcard.
    pub names: Vec<String>,
}

/// The router and the connection limit for one user role. Each role has its own, so that viewers cannot lock out
/// admins.
struct RoleServer {
    router: Router,
    permits: Shares,
}

/// The TLS configuration for one user CA and one list of server names.
struct CachedAcceptor {
    root: String,
    names: Vec<String>,
    acceptor: TlsAcceptor,
}

struct Server {
    api: Api,
    names: Vec<String>,
    acceptor: Mutex<Option<CachedAcceptor>>,
    viewers: RoleServer,
    admins: RoleServer,
}

/// The connection of an authenticated user.
struct Session {
    stream: LimitedStream,
    fingerprint: [u8; 32],
    router: Router,
    permit: Permit,
}

/// Serves the API on `listener` until the API server shuts down.
pub(crate) async fn serve(api: Api, listener: TlsListener) {
    let TlsListener { socket, mut names } = listener;
    let bound = socket
        .local_addr()
        .ok()
        .map(|addr| addr.ip())
        .filter(|ip| !ip.is_unspecified());
    names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    names.extend(bound.map(|ip| ip.to_string()));
    let [viewers, admins] = [(); 2].map(|()| RoleServer {
        router: router::for_clients(api.clone()),
        permits: Shares::new(CONNECTIONS_MAX),
    });
    let server = Arc::new(Server {
        api: api.clone(),
        names,
        acceptor: Mutex::default(),
        viewers,
        admins,
    });
    let quota = UnauthenticatedQuota::new(UNAUTHENTICATED_MAX);
    let open = watch::Sender::new(());
    loop {
        let stream = tokio::select! {
            () = closed(api.closing.clone()) => break,
            stream = next_connection(&socket) => stream,
        };
        let Ok(addr) = stream.peer_addr() else { continue };
        let authenticating = Box::pin(Arc::clone(&server).authenticate(stream, addr, open.subscribe()));
        let admitted = quota.admit(addr, timeout(UNAUTHENTICATED_LIFETIME, authenticating));
        let (api, shutdown) = (api.clone(), open.subscribe());
        tokio::spawn(async move {
            if let Some(Ok(Some(session))) = admitted.await {
                session.serve(&api, shutdown).await;
            }
        });
    }
    open.send_replace(());
    open.closed().await;
}

impl Server {
    /// Performs the TLS handshake and looks up the user. If the handshake succeeds but the user is rejected, responds
    /// to one request with the reason.
    async fn authenticate(
        self: Arc<Self>,
        stream: TcpStream,
        addr: SocketAddr,
        shutdown: watch::Receiver<()>,
    ) -> Option<Session> {
        let handshake = self.handshake(stream).await;
        let stream = handshake
            .inspect_err(|error| tracing::info!(%addr, %error, "API TLS handshake failed"))
            .ok()?;
        let fingerprint = fingerprint(stream.get_ref().1.peer_certificates()?.first()?);
        match self.admit(fingerprint).await {
            Ok((router, permit)) => Some(Session {
                stream,
                fingerprint,
                router,
                permit,
            }),
            Err(error) => {
                tracing::info!(%addr, %error, "rejected an API client");
                let (status, message) = (error.status(), error.to_string());
                let reject = service_fn(move |_: Request| {
                    let error = ApiError::Refused {
                        status,
                        message: message.clone(),
                    };
                    std::future::ready(Ok::<_, Infallible>(
                        ([(CONNECTION, "close")], error).into_response(),
                    ))
                });
                serve_connection(stream, reject, shutdown).await;
                None
            }
        }
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<LimitedStream> {
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::KeepAlive, &true)?;
        setsockopt(&stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_SECONDS)?;
        let acceptor = self.acceptor()?;
        accept_limited(&acceptor, stream).await
    }

    /// Returns the TLS configuration for the current user CA. Fails if this node is not a manager or there are no
    /// users.
    fn acceptor(&self) -> io::Result<TlsAcceptor> {
        let store = self.api.cluster.manager().map_err(io::Error::other)?.store();
        let users = store.cluster().and_then(|cluster| cluster.users.as_ref());
        let users =
            users.ok_or_else(|| io::Error::other("the cluster has no users; run `meshctl user add`"))?;
        let node = self.api.cluster.info();
        let mut names = self.names.clone();
        names.extend(node.addr.map(|addr| addr.to_string()));
        names.extend(Some(node.hostname).filter(|name| is_server_name(name)));
        let mut cache = self.acceptor.lock();
        if let Some(cached) = cache
            .as_ref()
            .filter(|cached| cached.root == users.root && cached.names == names)
        {
            return Ok(cached.acceptor.clone());
        }
        let config =
            UserAuthority::load(users).and_then(|ca| ca.server_config(names.clone(), SystemTime::now()));
        let acceptor = TlsAcceptor::from(Arc::new(config.map_err(io::Error::other)?));
        *cache = Some(CachedAcceptor {
            root: users.root.clone(),
            names,
            acceptor: acceptor.clone(),
        });
        Ok(acceptor)
    }

    /// Returns the router for the user's role and a connection permit. Fails if the certificate is not valid or the
    /// user has used up its share of that role's connections.
    async fn admit(&self, fingerprint: [u8; 32]) -> Result<(Router, Permit), ApiError> {
        let identity = authenticate(&*self.api.cluster, Credential::Certificate(fingerprint)).await?;
        let role = if identity.access == Access::Admin {
            &self.admins
        } else {
            &self.viewers
        };
        let owner = identity.owner().unwrap_or_default();
        let permit = role.permits.try_take(&owner).ok_or_else(|| ApiError::Cluster {
            message: format!(
                "{owner} has used up its share of the {CONNECTIONS_MAX} connections for its role: close some and \
                 try again"
            ),
            retry: true,
        })?;
        Ok((role.router.clone(), permit))
    }
}

/// Returns whether `name` is a valid DNS name or IP address, and can therefore be used in a server certificate.
pub fn is_server_name(name: &str) -> bool {
    rustls::pki_types::ServerName::try_from(name).is_ok()
}

impl Session {
    /// Serves requests until the connection ends or the user's certificate is no longer valid.
    ///
    /// The HTTP server gets one end of an in-memory pipe instead of the TLS stream. This function therefore keeps the
    /// TLS stream, and can close it even after an HTTP upgrade (as for `exec`) has moved the pipe to another tokio
    /// task.
    async fn serve(self, api: &Api, shutdown: watch::Receiver<()>) {
        let Self {
            mut stream,
            fingerprint,
            router,
            permit,
        } = self;
        lift_byte_limit(&mut stream);
        let Ok(replicated) = api.cluster.manager() else {
            return;
        };
        let (inner, outer) = tokio::io::duplex(BUFFER_BYTES);
        let service = router.map_request(move |mut request: Request| {
            request
                .extensions_mut()
                .insert(Credential::Certificate(fingerprint));
            request
        });
        tokio::select! {
            _ = async { tokio::join!(serve_connection(inner, service, shutdown), relay(stream, outer)) } => {}
            () = revoked(replicated.as_ref(), &fingerprint) => {}
            () = unconfirmed(replicated.as_ref(), &fingerprint) => {}
        }
        drop(permit);
    }
}

/// Copies bytes in both directions until the server has finished sending. The client may half-close the connection
/// earlier, as `exec` does at the end of standard input.
async fn relay(client: LimitedStream, server: DuplexStream) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let requests = async {
        // Treat an error like the end of the input. Many clients close the connection without a TLS `close_notify`.
        let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
        to_server.shutdown().await?;
        std::future::pending().await
    };
    let responses = async {
        tokio::io::copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::select! {
        result = requests => result,
        result = responses => result,
    }
}

/// Resolves as soon as this manager's store no longer accepts the certificate, or the store is closed.
async fn revoked(replicated: &dyn ReplicatedStore, fingerprint: &[u8; 32]) {
    let mut changes = replicated.events();
    while certificate_access(&replicated.store(), fingerprint).is_ok() && changes.next().await.is_some() {}
}

/// Rechecks the certificate periodically with a linearizable read, and resolves when a check fails or times out. This
/// detects expiry. It also covers a network partition, during which this manager would miss a revocation.
async fn unconfirmed(replicated: &dyn ReplicatedStore, fingerprint: &[u8; 32]) {
    let confirm = async || loop {
        match replicated.read().await {
            Ok(store) => return certificate_access(&store, fingerprint).is_ok(),
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    };
    loop {
        sleep(RECHECK_INTERVAL).await;
        if timeout(RECHECK_TIMEOUT, confirm()).await != Ok(true) {
            return;
        }
    }
}
