//! Decides when this node holds new connections to a service: while the service has no ready task, and expects one.
//!
//! The eBPF programs and the proxies receive a deadline, so a hold also ends while meshd is stopped.

use mesh_model::assignment::{AssignmentSet, EndpointView, PublishedView};
use mesh_model::id::ServiceId;
use mesh_model::object::Expectation;
use mesh_model::port::PublishMode;

use crate::network::facts::{HoldScope, Holds, LocalFacts};
use crate::network::reachability::{is_on_down_node, is_usable};

/// Begins or ends the holds of `service`, whose endpoints are `views`. `now` is in `CLOCK_MONOTONIC` nanoseconds.
pub(super) fn update(
    set: &AssignmentSet,
    facts: &mut LocalFacts,
    service: ServiceId,
    views: &[&EndpointView],
    now: u64,
) {
    let published = set
        .services
        .get(&service)
        .into_iter()
        .flat_map(|it| &it.published);
    let host_ports: Vec<_> = published.filter(|port| port.mode == PublishMode::Host).collect();
    let local: Vec<_> = views
        .iter()
        .copied()
        .filter(|view| occupies(set, view, &host_ports))
        .collect();
    for (scope, views) in [(HoldScope::Cluster, views), (HoldScope::Node, &local)] {
        let is_ready = views
            .iter()
            .any(|it| it.expectation != Expectation::Awaited && is_usable(it, facts));
        let is_expected = views
            .iter()
            .any(|it| it.expectation != Expectation::None && !is_on_down_node(it, facts));
        if is_expected && !is_ready {
            // A start that was saved before a reboot can be in the future.
            facts
                .holds
                .entry((service, scope))
                .and_modify(|since| *since = now.min(*since))
                .or_insert(now);
        } else {
            facts.holds.remove(&(service, scope));
        }
    }
}

/// Returns whether the endpoint's task has these host-mode `ports` on this node, so that no other service has them.
fn occupies(set: &AssignmentSet, view: &EndpointView, ports: &[&PublishedView]) -> bool {
    !ports.is_empty()
        && set.tasks.get(&view.task).is_some_and(|task| {
            let own = || task.host_ports.iter().map(|it| (it.published, it.protocol));
            ports
                .iter()
                .all(|port| own().any(|it| it == (port.published, port.protocol)))
        })
}

/// Returns the end of a service's hold, in `CLOCK_MONOTONIC` nanoseconds. It may have passed.
pub(crate) fn deadline(
    set: &AssignmentSet,
    holds: &Holds,
    service: ServiceId,
    scope: HoldScope,
) -> Option<u64> {
    let since = holds.get(&(service, scope))?;
    let limit = set.services.get(&service)?.hold;
    (!limit.is_zero()).then(|| since.saturating_add(limit.as_nanos().try_into().unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests;
