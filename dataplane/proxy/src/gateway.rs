//! The gateway, which serves the routes of all services to clients outside the cluster.
//!
//! ```text
//! connection -> request -> forwarded, auth -> crate::forward -> response
//! PROXY, TLS    routes     access rules       a task            options, counts
//! ```

mod auth;
pub mod client;
mod clients;
mod connection;
mod forwarded;
mod meter;
pub mod protocol;
mod request;
mod response;
mod routes;
pub mod server;
mod sockets;
mod tls;

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use mesh_abi::addressing::TASK_CLIENT;
use mesh_helper::server::Drain;
use tokio::net::TcpListener;
use tokio::time::sleep;

use self::clients::Clients;
use self::meter::Meter;
use self::protocol::{Report, Status, Update};
use self::routes::Routes;
use crate::lock;

/// Maximum time for which a replaced gateway keeps serving its connections.
pub const DRAIN_LIMIT: Duration = Duration::from_secs(30);
/// Interval between checks of the memory in use, and the delay after a failed `accept`.
const TICK: Duration = Duration::from_millis(50);

/// The state that all connections share.
pub struct Gateway {
    routes: Arc<ArcSwap<Routes>>,
    /// The lock that orders the updates of `routes`.
    configuring: Mutex<()>,
    clients: Arc<Clients>,
    meter: Arc<Meter>,
    is_draining: AtomicBool,
}

impl Gateway {
    /// Creates a gateway without routes. Call this before confining the process, because it reads the descriptor limit.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            routes: Arc::default(),
            configuring: Mutex::default(),
            clients: Clients::new().into(),
            meter: Arc::default(),
            is_draining: false.into(),
        })
    }

    /// Applies `update` to all further requests, including those on open connections.
    pub fn configure(&self, update: Update) -> Status {
        let _ordered = lock(&self.configuring);
        let routes = Arc::new(self.routes.load().updated(update));
        self.routes.store(Arc::clone(&routes));
        routes.status()
    }

    /// Returns the activity since the previous call.
    pub fn report(&self) -> Report {
        Report { traffic: self.meter.take(), limited: self.clients.take_limited() }
    }

    /// Accepts connections until `drain` starts. Each connection holds a clone of `drain` until it has closed.
    pub async fn serve(self: Arc<Self>, http: TcpListener, https: TcpListener, drain: Drain) {
        let tls = match tls::config(Arc::clone(&self.routes)) {
            Ok(tls) => tls,
            Err(error) => return tracing::error!(%error, "cannot configure TLS"),
        };
        let work =
            async { tokio::join!(self.accept(http, None, &drain), self.accept(https, Some(tls), &drain)) };
        tokio::spawn(Arc::clone(&self).maintain());
        // A task would wait behind the very flood that it has to stop.
        let clients = Arc::downgrade(&self.clients);
        std::thread::spawn(move || {
            while let Some(clients) = clients.upgrade() {
                clients.enforce_capacity();
                std::thread::sleep(TICK);
            }
        });
        drain.until_stopped(work).await;
        self.is_draining.store(true, Ordering::Relaxed);
    }

    async fn accept(
        self: &Arc<Self>,
        listener: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        drain: &Drain,
    ) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    // A task that calls its own node counts as that node, as it does on all other nodes.
                    let is_task = peer.ip().to_canonical() == Ipv4Addr::from(TASK_CLIENT.get());
                    let peer = if is_task { stream.local_addr().unwrap_or(peer) } else { peer };
                    let permit = self.clients.admit(peer.ip().to_canonical(), drain.clone());
                    tokio::spawn(connection::serve(Arc::clone(self), stream, permit, tls.clone()));
                }
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection; closing those of the busiest clients");
                    self.clients.shed(1);
                    sleep(TICK).await;
                }
            }
        }
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.clients.age();
            self.routes.load().services.values().for_each(|it| it.balancer.close_idle_connections());
        }
    }
}
