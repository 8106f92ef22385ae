//! Gives the spec that a rollback restores the current restrictions, because an automatic rollback cannot ask the user.

use std::collections::BTreeSet;

use mesh_model::label::{
    self, ACCESS_OPTIONS, LOOPBACK_PORTS, Labels, Mode, OFF, POLICY_LABELS, STACK, is_access_option,
    route_option,
};
use mesh_model::port::PublishedPort;
use mesh_model::spec::ServiceSpec;
use mesh_policy::Label;
use mesh_route::{Route, Scheme};

use super::{enforces, is_private, opened_ports, opened_routes, openings};
use crate::command::refusal::Refusal;
use crate::features::routes::nesting::{check_nested, restrictions};
use crate::features::routes::{covering, restriction};

/// Returns `previous` with the restrictions of `current`. Fails if they cannot apply to it, as on the host network.
pub(crate) fn keep_restrictions(
    current: &ServiceSpec,
    previous: &ServiceSpec,
    default: Mode,
) -> Result<ServiceSpec, Refusal> {
    let mut spec = previous.clone();
    let kept = kept_policy_labels(current, previous, default);
    // The names in rules are relative to the stack.
    copy(current, &mut spec, |key| kept.contains(&key) || key == STACK);
    keep_private_ports(current, &mut spec);
    if restrictions(current).next().is_some() {
        spec = with_access_options(current, &spec).unwrap_or_else(|| with_current_routes(current, &spec));
    }
    keep_certificates(current, &mut spec);
    match openings(&[current], &[&spec], default).pop_first() {
        Some(opening) => Err(Refusal::invalid(
            "rollback",
            format!("{opening}; update the service instead"),
        )),
        None => Ok(spec),
    }
}

/// Returns the labels that stay as in `current`. A port or route that returns must not return without its restriction.
fn kept_policy_labels(current: &ServiceSpec, previous: &ServiceSpec, default: Mode) -> Vec<&'static str> {
    let has_more = previous
        .endpoint
        .ports
        .iter()
        .any(|it| !current.endpoint.ports.contains(it))
        || previous
            .routing()
            .routes
            .iter()
            .any(|it| current.route_like(it).is_none());
    if has_more && enforces(previous, Label::Clients, default) && !enforces(current, Label::Clients, default)
    {
        Label::ALL
            .into_iter()
            .filter(|it| enforces(current, *it, default))
            .map(Label::key)
            .collect()
    } else {
        POLICY_LABELS.into()
    }
}

/// Returns a warning for each label that a rollback to `previous` has not restored in the spec `restored`.
pub fn rollback_warnings(previous: &ServiceSpec, restored: &ServiceSpec) -> Vec<String> {
    let keys: BTreeSet<_> = previous.labels.keys().chain(restored.labels.keys()).collect();
    let kept = keys
        .into_iter()
        .filter(|key| previous.labels.get(*key) != restored.labels.get(*key));
    let describe = |key| match restored.labels.get(key) {
        Some(value) => format!("warning: the rollback keeps {key}={value:?} on {}", restored.name),
        None => format!(
            "warning: the rollback does not restore {key} on {}; set it again if you need it",
            restored.name
        ),
    };
    kept.map(describe).collect()
}

/// Replaces the selected labels of `to` with those of `from`.
fn copy(from: &ServiceSpec, to: &mut ServiceSpec, is_selected: impl Fn(&str) -> bool) {
    to.labels.edit(|labels| {
        labels.retain(|key, _| !is_selected(key));
        labels.extend(
            from.labels
                .to_map()
                .into_iter()
                .filter(|(key, _)| is_selected(key)),
        );
    });
}

fn keep_private_ports(current: &ServiceSpec, spec: &mut ServiceSpec) {
    let target = |port: &PublishedPort| (port.target, port.protocol);
    let opened = opened_ports(current, spec);
    // Unlike an update, a rollback does not ask for a public port beside a private one.
    let must_close = |port: &&PublishedPort| {
        let mut known = current
            .endpoint
            .ports
            .iter()
            .filter(|it| target(it) == target(port))
            .peekable();
        opened.contains(port) || (known.peek().is_some() && known.all(|it| is_private(current, *it)))
    };
    let closed = spec
        .endpoint
        .ports
        .iter()
        .filter(|port| !is_private(spec, **port))
        .filter(must_close);
    let entries = closed.filter_map(|port| Some(format!("{}/{}", port.published?, port.protocol)));
    let list: Vec<_> = spec
        .labels
        .get(LOOPBACK_PORTS)
        .cloned()
        .into_iter()
        .chain(entries)
        .collect();
    if !list.is_empty() {
        spec.labels.insert(LOOPBACK_PORTS.to_owned(), list.join(","));
    }
}

/// Returns `false` if the label `key` names a route that `spec` does not have.
fn fits(spec: &ServiceSpec, key: &str) -> bool {
    let name = route_option(key).and_then(|(_, name)| name);
    name.is_none_or(|name| {
        spec.routing()
            .routes
            .iter()
            .any(|route| route.to_string() == name)
    })
}

/// Returns `previous` with the access options that `current` uses, or `None` if they do not fit its routes.
fn with_access_options(current: &ServiceSpec, previous: &ServiceSpec) -> Option<ServiceSpec> {
    let option = |key: &str| route_option(key).map(|(option, _)| option.to_owned());
    let used: BTreeSet<_> = restrictions(current).map(|(key, _)| option(key)).collect();
    let returns = |key: &str| !fits(current, key) && previous.labels.get(key).is_some_and(|it| it != OFF);
    let mut spec = previous.clone();
    copy(current, &mut spec, |key| {
        used.contains(&option(key)) && fits(previous, key) && !returns(key)
    });
    let loses = |route: &Route| {
        let has = |spec, option| restriction(spec, option, route).is_some();
        current.route_like(route).is_none()
            && ACCESS_OPTIONS
                .iter()
                .any(|it| has(previous, it) && !has(&spec, it))
    };
    let routes = &previous.routing().routes;
    let is_safe = restrictions(current).all(|(key, _)| fits(previous, key))
        && !routes.iter().any(loses)
        && check_nested(&spec).is_ok()
        && opened_routes(&[current], &[&spec]).is_empty();
    (is_safe || routes.is_empty()).then_some(spec)
}

/// Returns `previous` with the routes and access options of `current`. The routes lead to the ports of `previous`.
fn with_current_routes(current: &ServiceSpec, previous: &ServiceSpec) -> ServiceSpec {
    let old = &previous.routing().routes;
    let entry = |route: &Route| {
        let port = covering(old, &route.host, &route.path)
            .or(old.first())
            .unwrap_or(route)
            .port;
        format!("{route}:{port}")
    };
    let mut spec = previous.clone();
    copy(current, &mut spec, |key| {
        is_access_option(key) || !fits(current, key) || !fits(previous, key)
    });
    for (key, other) in [(label::HTTPS, Scheme::Http), (label::HTTP, Scheme::Https)] {
        let list: Vec<_> = current
            .routing()
            .routes
            .iter()
            .filter(|it| it.scheme != other)
            .map(entry)
            .collect();
        spec.labels.edit(|labels| {
            labels.remove(key);
            labels.extend((!list.is_empty()).then(|| (key.to_owned(), list.join(","))));
        });
    }
    spec
}

/// Replaces each host's own certificate in `restored` with its current one, because the old key may have leaked.
fn keep_certificates(current: &ServiceSpec, restored: &mut ServiceSpec) {
    let [now, before] = [current, &*restored].map(|spec| &spec.labels.parsed().routes.certificates);
    let secured = restored
        .routing()
        .routes
        .iter()
        .filter(|it| it.scheme != Scheme::Http);
    let kept = secured.filter_map(|route| {
        let (key, old) = restriction(restored, label::CERTIFICATE, route)?;
        let new = now.get(&route.host).filter(|new| *new != old)?;
        let suits_all = before
            .iter()
            .all(|(host, name)| name != old || now.get(host) == Some(new));
        Some((
            if suits_all {
                key.clone()
            } else {
                format!("{}@{route}", label::CERTIFICATE)
            },
            new.clone(),
        ))
    });
    let kept: Labels = kept.collect();
    restored.labels.extend(kept);
}
