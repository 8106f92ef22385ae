//! Decides when a port refuses connections, which makes a client try the next address of the host name.
//!
//! A port refuses connections only if no request to it could succeed, because a manager outage makes all gateways stale
//! at once. A gateway is *stale* while meshd does not [confirm](Availability::confirm) that the table is current.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::routes::Routes;
use crate::forward::CONNECT_TIMEOUT;

/// Time without a confirmation after which the gateway is stale.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Interval at which a stale gateway checks that a task accepts connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time that the task which passed the last check gets, before the gateway also connects to all other tasks.
const HEAD_START: Duration = Duration::from_millis(250);

/// The state that determines whether the gateway's ports accept connections.
#[derive(Default)]
pub struct Availability {
    reasons: watch::Sender<Reasons>,
    confirmed: Notify,
    configured: Notify,
}

/// The reasons for refusing connections.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Reasons {
    /// Whether the gateway is stale and no task accepts its connections.
    is_stranded: bool,
    /// See [`Routes::ports_without_keys`].
    lack_keys: [bool; 2],
}

impl Reasons {
    fn apply_to(self, is_tls: bool) -> bool {
        self.is_stranded || self.lack_keys[usize::from(is_tls)]
    }
}

impl Availability {
    /// Records that meshd responds and has a session with a manager.
    pub fn confirm(&self) {
        self.confirmed.notify_one();
    }

    /// Takes a new table into account.
    pub fn configure(&self, routes: &Routes) {
        let new = routes.ports_without_keys();
        self.reasons
            .send_if_modified(|it| std::mem::replace(&mut it.lack_keys, new) != new);
        self.configured.notify_one();
    }

    /// Returns whether the gateway is stale and no task accepts its connections.
    pub fn is_stranded(&self) -> bool {
        self.reasons.borrow().is_stranded
    }

    /// Returns whether the HTTPS port, or else the HTTP port, has to refuse connections.
    pub fn refuses(&self, is_tls: bool) -> bool {
        self.reasons.borrow().apply_to(is_tls)
    }

    /// Waits until [`Self::refuses`] returns `refuses`.
    pub async fn wait_for(&self, is_tls: bool, refuses: bool) {
        drop(
            self.reasons
                .subscribe()
                .wait_for(|it| it.apply_to(is_tls) == refuses)
                .await,
        );
    }

    /// Checks the tasks in `routes` whenever the gateway is stale. Never returns.
    pub async fn monitor(&self, routes: &ArcSwap<Routes>) {
        loop {
            tokio::select! {
                biased;
                () = self.confirmed.notified() => self.set_stranded(false),
                () = async { sleep(STALE_AFTER).await; self.check_tasks(routes).await } => {}
            }
        }
    }

    async fn check_tasks(&self, routes: &ArcSwap<Routes>) {
        let mut working = None;
        loop {
            let check = async {
                let needed = routes.load().needed_backends();
                if let Some(backends) = &needed {
                    working = find_working(backends, working).await;
                }
                self.set_stranded(needed.is_some() && working.is_none());
                sleep(CHECK_INTERVAL).await;
            };
            tokio::select! {
                () = check => {}
                () = self.configured.notified() => {}
            }
        }
    }

    fn set_stranded(&self, new: bool) {
        if self
            .reasons
            .send_if_modified(|it| std::mem::replace(&mut it.is_stranded, new) != new)
            && new
        {
            tracing::warn!("the gateway is stale and no task accepts its connections");
        }
    }
}

/// Returns one of `backends` that accepts a TCP connection. Usually connects only to `previous`.
async fn find_working(backends: &BTreeSet<SocketAddr>, previous: Option<SocketAddr>) -> Option<SocketAddr> {
    let mut attempts = JoinSet::new();
    for &backend in backends {
        attempts.spawn(async move {
            if previous != Some(backend) {
                sleep(HEAD_START).await;
            }
            matches!(
                timeout(CONNECT_TIMEOUT, TcpStream::connect(backend)).await,
                Ok(Ok(_))
            )
            .then_some(backend)
        });
    }
    while let Some(attempt) = attempts.join_next().await {
        if let Ok(Some(backend)) = attempt {
            return Some(backend);
        }
    }
    None
}
