//! Compares who can reach services before and after a change. Updates, deployments and rollbacks all use `openings`.

mod rollback;

use std::collections::BTreeSet;

use mesh_policy::Label;
use mesh_route::Route;

pub(crate) use self::rollback::keep_restrictions;
pub use self::rollback::rollback_warnings;
use mesh_model::label::{ACCESS_OPTIONS, ALLOW, CLIENTS, Mode};
use mesh_model::name::Name;
use mesh_model::port::{Port, Protocol, PublishedPort};
use mesh_model::spec::ServiceSpec;

use crate::features::routes::{covering, restriction};

/// A restriction that a change removes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Opening {
    #[error("service {service} would no longer be restricted by {label}")]
    Policy { service: Name, label: &'static str },
    #[error("the names in {ALLOW} of service {service} would mean the services of another stack")]
    Callers { service: Name },
    #[error("port {target}/{protocol} of service {service} would no longer be only on 127.0.0.1")]
    Port {
        service: Name,
        target: Port,
        protocol: Protocol,
    },
    #[error("route {route} would no longer be restricted by {option}")]
    Route { route: String, option: &'static str },
}

/// Returns the restrictions that end if the services `old` become `new`, in a cluster with the `default` policy. A port
/// or route may move between the services. Adding a port, a route or a rule is explicit, and so is not an opening.
pub(crate) fn openings(old: &[&ServiceSpec], new: &[&ServiceSpec], default: Mode) -> BTreeSet<Opening> {
    let mut found = BTreeSet::new();
    for to in new {
        for from in old {
            let is_same = from.name == to.name;
            let service = || to.name.clone();
            let inherits = |label| is_same || (label == Label::Clients && takes_over(from, to, new));
            for label in Label::ALL {
                if enforces(from, label, default) && !enforces(to, label, default) && inherits(label) {
                    found.insert(Opening::Policy {
                        service: service(),
                        label: label.key(),
                    });
                }
            }
            if is_same
                && from.labels.get(ALLOW) == to.labels.get(ALLOW)
                && from.labels.parsed().allow != to.labels.parsed().allow
            {
                found.insert(Opening::Callers { service: service() });
            }
            for PublishedPort { target, protocol, .. } in opened_ports(from, to) {
                if is_same || takes_over(from, to, new) {
                    found.insert(Opening::Port {
                        service: service(),
                        target,
                        protocol,
                    });
                }
            }
        }
    }
    found.extend(opened_routes(old, new));
    found
}

fn enforces(spec: &ServiceSpec, label: Label, default: Mode) -> bool {
    let values = spec.labels.parsed();
    let has_rules = values.rules(label).is_some() || (label == Label::Allow && default == Mode::Deny);
    has_rules && !values.audit && !spec.task.container.options.host_network
}

/// Returns whether `to` gets a port number that `from` no longer has among the services `new`.
fn takes_over(from: &ServiceSpec, to: &ServiceSpec, new: &[&ServiceSpec]) -> bool {
    let keeps = |port| new.iter().any(|it| it.name == from.name && it.publishes(port));
    from.endpoint
        .ports
        .iter()
        .any(|port| to.publishes(*port) && !keeps(*port))
}

fn is_private(spec: &ServiceSpec, port: PublishedPort) -> bool {
    let is_udp = port.protocol == Protocol::Udp;
    port.published
        .is_some_and(|number| spec.labels.parsed().is_loopback_only(number.get(), is_udp))
}

/// Returns the public ports of `to` that take the number or the place of a port that `from` has only on 127.0.0.1.
fn opened_ports(from: &ServiceSpec, to: &ServiceSpec) -> Vec<PublishedPort> {
    if from.labels.parsed().loopback_ports.is_empty() {
        return Vec::new();
    }
    let is_same = from.name == to.name;
    if is_same && to.task.container.options.host_network {
        return from
            .endpoint
            .ports
            .iter()
            .copied()
            .filter(|port| is_private(from, *port))
            .collect();
    }
    let has_target = |spec: &ServiceSpec, port: PublishedPort, private: bool| {
        let mut ports = spec
            .endpoint
            .ports
            .iter()
            .filter(|it| is_private(spec, **it) == private);
        ports.any(|it| (it.target, it.protocol) == (port.target, port.protocol))
    };
    let is_renumbered =
        |port| has_target(from, port, true) && !has_target(from, port, false) && !has_target(to, port, true);
    let public = to
        .endpoint
        .ports
        .iter()
        .copied()
        .filter(|port| !is_private(to, *port));
    public
        .filter(|port| is_private(from, *port) || (is_same && is_renumbered(*port)))
        .collect()
}

fn routes<'a>(specs: &[&'a ServiceSpec]) -> impl Iterator<Item = (&'a ServiceSpec, &'a Route)> {
    specs
        .iter()
        .flat_map(|spec| spec.routing().routes.iter().map(move |route| (*spec, route)))
}

fn opened_routes(old: &[&ServiceSpec], new: &[&ServiceSpec]) -> Vec<Opening> {
    let has = |specs: &[&ServiceSpec], owner: &ServiceSpec, route| {
        specs
            .iter()
            .any(|it| it.name == owner.name && it.route_like(route).is_some())
    };
    let mut found = Vec::new();
    for (from, before) in routes(old) {
        for option in ACCESS_OPTIONS.into_iter().chain([CLIENTS]) {
            let Some((key, _)) = restriction(from, option, before) else {
                continue;
            };
            let opens = |(to, after): (&ServiceSpec, _)| {
                let is_added = !has(old, to, after);
                let is_replaced = !has(new, from, before);
                if from.name != to.name {
                    return is_added && is_replaced && succeeds(old, new, before, after);
                }
                // An option for all routes also concerns those that the change adds.
                let is_dropped = is_added && key == option && !to.labels.contains_key(option);
                option != CLIENTS
                    && (is_dropped || ((is_replaced || !is_added) && succeeds(old, new, before, after)))
            };
            if routes(new)
                .filter(|(to, after)| restriction(to, option, after).is_none())
                .any(opens)
            {
                found.push(Opening::Route {
                    route: before.to_string(),
                    option,
                });
            }
        }
    }
    found
}

/// Returns whether a request that goes to the route `before` in `old` goes to `after` in `new`.
fn succeeds(old: &[&ServiceSpec], new: &[&ServiceSpec], before: &Route, after: &Route) -> bool {
    let host = if before.host.is_wildcard() {
        &after.host
    } else {
        &before.host
    };
    let path = std::cmp::max_by_key(&before.path, &after.path, |path| path.as_str().len());
    [(old, before), (new, after)]
        .into_iter()
        .all(|(specs, route)| covering(routes(specs).map(|(_, it)| it), host, path) == Some(route))
}
