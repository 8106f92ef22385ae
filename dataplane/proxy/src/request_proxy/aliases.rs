//! The request proxy's table, with the state that belongs to each entry.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::protocol::{Endpoint, Frontend, Update};
use crate::forward::{Alias, Balancer, Caller, Client};
use crate::report::{Edge, Source};
use crate::serve::HTTP1_DRAIN_DELAY;
use crate::table::remove_unlisted;

#[derive(Default)]
pub struct Aliases {
    callers: HashMap<Ipv4Addr, CallerEntry>,
    frontends: HashMap<Ipv4Addr, FrontendEntry>,
}

struct CallerEntry {
    endpoint: Endpoint,
    /// See [`Link::owner`].
    owner: Ipv4Addr,
    outbound: Mutex<Weak<Alias>>,
    removed: DropGuard,
}

struct FrontendEntry {
    /// The table's entry, without its upstream.
    frontend: Frontend,
    balancer: Arc<Balancer>,
    has_input: Arc<AtomicBool>,
    retired: DropGuard,
    /// The time of the entry's removal from the table. Connections that were steered earlier can still arrive.
    retired_at: Option<Instant>,
}

/// The meaning of a connection's two addresses.
pub struct Link {
    pub edge: Arc<Edge>,
    pub client: Client,
    /// The caller's real address.
    pub address: Ipv4Addr,
    /// The alias that stands for all endpoints of the calling task in the limits.
    pub owner: Ipv4Addr,
    pub outbound: Arc<Alias>,
    pub balancer: Arc<Balancer>,
    /// Whether any caller has ever sent data to the frontend.
    pub has_input: Arc<AtomicBool>,
    pub caller_removed: CancellationToken,
    /// The signal that the frontend is no longer proxied.
    pub retired: CancellationToken,
}

impl Aliases {
    pub fn update(&mut self, mut update: Update) {
        if update.is_complete {
            remove_unlisted(&mut update.callers, self.callers.keys());
            remove_unlisted(&mut update.frontends, self.frontends.keys());
        }
        for (alias, endpoint) in update.callers {
            let kept = self
                .callers
                .remove(&alias)
                .filter(|old| Some(&old.endpoint) == endpoint.as_ref());
            let entry = kept.or_else(|| endpoint.map(|endpoint| self.new_caller(alias, endpoint)));
            self.callers.extend(entry.map(|entry| (alias, entry)));
        }
        for (alias, frontend) in update.frontends {
            if let Some(mut frontend) = frontend {
                let upstream = std::mem::take(&mut frontend.upstream);
                let kept = self
                    .frontends
                    .remove(&alias)
                    .filter(|old| old.frontend == frontend && old.retired_at.is_none());
                let entry = kept.unwrap_or_else(|| self.new_frontend(frontend));
                entry.balancer.update(upstream);
                self.frontends.insert(alias, entry);
            } else if let Some(old) = self.frontends.get_mut(&alias) {
                old.retired_at.get_or_insert_with(Instant::now);
                old.retired.token().cancel();
            }
        }
    }

    fn new_caller(&self, alias: Ipv4Addr, endpoint: Endpoint) -> CallerEntry {
        let owner = self
            .callers
            .values()
            .find(|it| it.endpoint.task == endpoint.task)
            .map_or(alias, |it| it.owner);
        CallerEntry {
            endpoint,
            owner,
            outbound: Mutex::default(),
            removed: CancellationToken::new().drop_guard(),
        }
    }

    fn new_frontend(&self, frontend: Frontend) -> FrontendEntry {
        let sibling = self
            .frontends
            .values()
            .find(|it| it.frontend.service == frontend.service);
        let balancer = sibling.map_or_default(|it| it.balancer.sibling()).into();
        FrontendEntry {
            frontend,
            balancer,
            retired: CancellationToken::new().drop_guard(),
            has_input: Arc::default(),
            retired_at: None,
        }
    }

    /// Closes idle connections to tasks, and forgets retired frontends.
    pub fn maintain(&mut self) {
        self.frontends.retain(|_, entry| {
            entry.balancer.close_idle_connections();
            entry
                .retired_at
                .is_none_or(|at| at.elapsed() < 2 * HTTP1_DRAIN_DELAY)
        });
    }

    /// Returns the name of the task with this [`Link::owner`].
    pub fn task(&self, owner: IpAddr) -> Option<String> {
        self.callers
            .values()
            .find(|it| it.owner == owner)
            .map(|it| it.endpoint.task.clone())
    }

    pub fn link(&self, caller: Ipv4Addr, frontend: Ipv4Addr) -> Option<Link> {
        let CallerEntry {
            endpoint,
            owner,
            outbound,
            removed,
        } = self.callers.get(&caller)?;
        let FrontendEntry {
            frontend,
            balancer,
            has_input,
            retired,
            ..
        } = self.frontends.get(&frontend)?;
        let mut shared = outbound.lock();
        let outbound = shared.upgrade().unwrap_or_else(|| {
            Alias {
                address: endpoint.outbound,
                owner: Caller::new(),
            }
            .into()
        });
        *shared = Arc::downgrade(&outbound);
        let source = endpoint
            .service
            .clone()
            .map_or(Source::Container, Source::Service);
        Some(Link {
            edge: Edge {
                source,
                service: frontend.service.clone(),
                port: frontend.port,
            }
            .into(),
            client: Client::Task(endpoint.task.as_str().into()),
            address: endpoint.address,
            owner: *owner,
            outbound,
            balancer: Arc::clone(balancer),
            has_input: Arc::clone(has_input),
            caller_removed: removed.token().child_token(),
            retired: retired.token().child_token(),
        })
    }
}
