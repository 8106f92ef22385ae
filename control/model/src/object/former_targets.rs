//! The target ports that outdated tasks keep while an update changes those of a published port or a route.
//!
//! The nodes apply them in `control/node/agent/src/network/target_ports.rs`, and in the gateway's table.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use super::{Service, Task};
use crate::port::Protocol;

/// The port that stands for a current target port, by the spec version of the tasks, the protocol and that target port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct FormerTargets(#[n(0)] pub BTreeMap<(u64, Protocol, u16), u16>);

/// A way for outside clients to reach a service, which stays the same when its target port changes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Entrance {
    Published(u16),
    Route(String),
    HttpFallback,
    HttpsFallback,
}

impl FormerTargets {
    /// Returns the former targets after a service has changed from `old` to `new`. `tasks` are the tasks that have not
    /// ended, each with whether it is outdated. A task that stays, or that listens on a new target, gets that target.
    pub fn after_change(old: &Service, new: &Service, tasks: &[(&Task, bool)]) -> Self {
        let mut versions = BTreeMap::<_, Vec<_>>::new();
        for (task, is_outdated) in tasks {
            versions
                .entry(task.spec_version)
                .or_default()
                .push((*task, *is_outdated));
        }
        versions.retain(|_, tasks| tasks.iter().all(|(_, is_outdated)| *is_outdated));
        let (before, after) = (targets(old), targets(new));
        let mut found = BTreeMap::new();
        for (version, tasks) in &versions {
            let containers = tasks
                .iter()
                .filter_map(|(task, _)| task.status.container.as_ref());
            for (entrance @ (_, protocol), target) in &after {
                let Some(previous) = before.get(entrance) else {
                    continue;
                };
                let listens = containers.clone().any(|it| it.listening.contains(target));
                if *protocol == Protocol::Tcp && listens {
                    continue;
                }
                let former = old.release.former_targets.port(*version, *protocol, *previous);
                let port = found.entry((*version, *protocol, *target)).or_insert(former);
                // If two ports merge into one, the clients of the first must not reach the second.
                if *port != former {
                    *port = *target;
                }
            }
        }
        found.retain(|(_, _, target), former| target != former);
        Self(found)
    }

    /// Returns the port on which the tasks of `spec_version` receive the traffic for the port `target`.
    pub fn port(&self, spec_version: u64, protocol: Protocol, target: u16) -> u16 {
        self.0
            .get(&(spec_version, protocol, target))
            .copied()
            .unwrap_or(target)
    }

    /// Returns the former TCP ports of the tasks of `spec_version`, by their current target port.
    pub fn tcp_ports(&self, spec_version: u64) -> BTreeMap<u16, u16> {
        let own = self
            .0
            .range((spec_version, Protocol::Tcp, 0)..=(spec_version, Protocol::Tcp, u16::MAX));
        own.map(|((_, _, target), former)| (*target, *former)).collect()
    }
}

fn targets(service: &Service) -> BTreeMap<(Entrance, Protocol), u16> {
    let ports = service.endpoint.ports.iter();
    let published = ports.map(|it| {
        (
            (Entrance::Published(it.published.get()), it.protocol),
            it.target.get(),
        )
    });
    let routing = service.spec.routing();
    let fallback = routing.fallback.unwrap_or_default();
    let routes = routing
        .routes
        .iter()
        .map(|it| (Entrance::Route(it.to_string()), it.port));
    let gateway = routes
        .chain(fallback.http.map(|port| (Entrance::HttpFallback, port)))
        .chain(fallback.https.map(|port| (Entrance::HttpsFallback, port)));
    published
        .chain(gateway.map(|(entrance, port)| ((entrance, Protocol::Tcp), port)))
        .collect()
}
