//! Derives a service's network policy from its labels and the cluster's default. [`mesh_policy`] defines the rules.

pub(crate) mod loopback;

use std::collections::BTreeSet;

use mesh_policy::{Label, Peer, Policy, RuleList};

use crate::id::ServiceId;
pub use crate::label::Mode;
use crate::label::{self, CLIENTS, LOOPBACK_PORTS, Labels, POLICY_LABELS, ServiceValues, UNSET};
use crate::object::Service;
use crate::port::Protocol;
use crate::refusal::Refusal;
use crate::routes::access;
use crate::spec::ServiceSpec;
use crate::store::Store;

/// Returns the cluster's default network policy, which applies to services that have no `mesh.allow` label.
pub fn default_mode(store: &Store) -> Mode {
    store.cluster().map(|cluster| cluster.spec.labels.parsed().default_policy).unwrap_or_default()
}

/// Returns the ID of a service's network policy in the BPF maps. The ID consists of the low 63 bits of the service ID,
/// with the top bit set. Service IDs are random, so collisions do not occur in practice.
fn policy_id(service: ServiceId) -> u64 {
    u64::try_from(service.bits() % (1 << 63)).unwrap_or_default() | 1 << 63
}

/// Builds the network policy of `service` from the policy labels listed in `labels`, and ignores the others. Returns
/// `None` if no restriction applies.
///
/// The cluster's `default` policy applies if the service has no `mesh.allow` label. Services on the host network and
/// standalone containers are exempt from the default.
pub fn of_service(service: &Service, default: Mode, labels: &[Label]) -> Option<Policy> {
    let is_exempt = service.spec.task.container.options.host_network;
    of_endpoints(service, if is_exempt { Mode::Allow } else { default }, labels)
}

/// Builds the policy for the endpoints of `service`. Unlike [`of_service`], it applies `default` to a service on the
/// host network, whose tasks from an earlier spec can still have endpoints.
pub(crate) fn of_endpoints(service: &Service, default: Mode, labels: &[Label]) -> Option<Policy> {
    let spec = &service.spec;
    let audit = spec.labels.parsed().audit;
    let has_default = default != Mode::Allow && !spec.is_attachment();
    let list = |label: &Label| match spec.labels.parsed().rules(*label) {
        Some(rules) => Some(RuleList { label: *label, rules: rules.clone(), audit }),
        None if *label == Label::Allow && has_default => {
            Some(RuleList { label: *label, rules: Vec::new().into(), audit: audit || default == Mode::Audit })
        }
        None => None,
    };
    let lists: Vec<_> = labels.iter().filter_map(list).collect();
    (!lists.is_empty()).then(|| Policy { id: policy_id(service.id), service: spec.name.to_string(), lists })
}

/// Checks that the policy labels of `spec` agree with its networks and ports.
pub(crate) fn validate(spec: &ServiceSpec) -> Result<(), Refusal> {
    let invalid = |key: &str, reason: String| Err(Refusal::invalid(format!("label {key}"), reason));
    if spec.task.container.options.host_network && !spec.labels.parsed().loopback_ports.is_empty() {
        return invalid(
            LOOPBACK_PORTS,
            "a task on the host network chooses the addresses that it listens on; remove the label, and make \
             the program listen on 127.0.0.1".to_owned(),
        );
    }
    for label in Label::ALL {
        let rules = match spec.labels.parsed().rules(label) {
            None => continue,
            Some(_) if spec.task.container.options.host_network => {
                return invalid(
                    label.key(),
                    "network policy does not apply to the host network; use the host's firewall".to_owned(),
                );
            }
            Some(rules) => rules,
        };
        for rule in rules.iter().filter(|_| label == Label::Clients) {
            let Some(range) = rule.ports else { continue };
            if spec.routing().ports().any(|port| range.contains(port, false)) {
                continue;
            }
            let ports = || spec.endpoint.ports.iter().map(|port| (port, port.protocol == Protocol::Udp));
            let is_published = |(port, udp): &(&crate::port::PublishedPort, bool)| {
                port.published.is_some_and(|published| range.contains(published.get(), *udp))
            };
            if !ports().any(|(port, udp)| range.contains(port.target.get(), udp))
                && let Some((port, _)) = ports().find(is_published)
            {
                let reason =
                    format!("rule {rule} names a published port; use the task's own port, {}", port.target);
                return invalid(label.key(), reason);
            }
            if let Some(port) = spec.routing().ports().next().filter(|_| spec.endpoint.ports.is_empty()) {
                return invalid(
                    label.key(),
                    format!("rule {rule} matches no route; use the task's own port, {port}"),
                );
            }
        }
    }
    Ok(())
}

/// Returns the service names in the `mesh.allow` label that match no existing service.
pub fn unknown_callers(store: &Store, labels: &ServiceValues) -> BTreeSet<String> {
    let exists =
        |name: &String| store.service_by_name(name).is_some_and(|service| service.spec.name.as_str() == name);
    let peers = labels.allow.iter().flat_map(|rules| rules.iter()).map(|rule| rule.peer.clone());
    peers
        .filter_map(|peer| if let Peer::Service(name) = peer { Some(name) } else { None })
        .filter(|name| !exists(name))
        .collect()
}

/// Returns the names in the `mesh.egress` label that belong to services. A rule with such a name has no effect, because
/// egress rules apply only to destinations outside the cluster.
pub fn services_in_egress(store: &Store, labels: &ServiceValues) -> BTreeSet<String> {
    let peers = labels.egress.iter().flat_map(|rules| rules.iter()).map(|rule| rule.peer.clone());
    peers
        .filter_map(|peer| if let Peer::Domain(name) = peer { Some(name) } else { None })
        .filter(|name| store.service_by_name(name).is_some())
        .collect()
}

/// Returns the policy labels of `current` that `wanted` omits. `mesh.policy=enforce` equals the default and is skipped.
fn omitted(current: &ServiceSpec, wanted: &Labels) -> Labels {
    POLICY_LABELS
        .into_iter()
        .filter(|key| !wanted.contains_key(*key) && (*key != label::POLICY || current.labels.parsed().audit))
        .filter_map(|key| Some((key.to_owned(), current.labels.get(key)?.clone())))
        .collect()
}

/// Removes the value [`UNSET`] from the policy labels.
pub(crate) fn remove_unset(spec: &mut ServiceSpec) {
    spec.labels.edit(|labels| {
        let can_unset = |key: &str| POLICY_LABELS.contains(&key) || label::route_option(key).is_some();
        labels.retain(|key, value| value.as_str() != UNSET || !can_unset(key));
    });
    loopback::remove_unset(spec);
}

/// Completes the spec `wanted` of an update, so that the policy of `service` changes only where `wanted` requests it.
///
/// Fails if a loopback-only port cannot stay private. Also fails if `wanted` repeats `mesh.allow` under another stack
/// label, where its names would mean other services.
pub(crate) fn keep_in_update(service: &Service, wanted: &mut ServiceSpec) -> Result<(), Refusal> {
    if let Some(rules) = reinterpreted_rules(&service.spec, wanted) {
        let reason = format!(
            "its names are relative to the stack, which this update changes; write full names, such as {rules:?}"
        );
        return Err(Refusal::invalid(format!("label {}", label::ALLOW), reason));
    }
    access::keep_in_update(&service.spec, wanted)?;
    keep_omitted(&loopback::with_dropped_ports(service), wanted)
}

/// Returns the `mesh.allow` rules of `current` with full names, if the same text has another meaning in `wanted`.
fn reinterpreted_rules(current: &ServiceSpec, wanted: &ServiceSpec) -> Option<String> {
    let rules = current.labels.parsed().allow.as_ref()?;
    let is_reinterpreted = wanted.labels.get(label::ALLOW) == current.labels.get(label::ALLOW)
        && wanted.labels.parsed().allow.as_ref() != Some(rules);
    is_reinterpreted.then(|| rules.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

/// Gives `wanted` the restrictions of `current` that it omits. Fails if a loopback-only port cannot stay private.
fn keep_omitted(current: &ServiceSpec, wanted: &mut ServiceSpec) -> Result<(), Refusal> {
    let kept = omitted(current, &wanted.labels);
    wanted.labels.extend(kept);
    loopback::keep(current, wanted)?;
    remove_unset(wanted);
    // Names are relative to the stack. Without full names, `*` would match every service once the stack label is gone.
    let rules = reinterpreted_rules(current, wanted);
    wanted.labels.extend(rules.map(|rules| (label::ALLOW.to_owned(), rules)));
    Ok(())
}

/// Returns the spec `previous` with the policy of `current`, for a rollback. Fails if there are rules and `previous`
/// uses the host network, where they would not apply. Also fails if a loopback-only port cannot stay private.
pub(crate) fn keep_in_rollback(
    current: &ServiceSpec,
    previous: &ServiceSpec,
) -> Result<ServiceSpec, Refusal> {
    let mut spec = previous.clone();
    spec.labels.extend(POLICY_LABELS.map(|key| (key.to_owned(), value_or_unset(current, key).to_owned())));
    access::keep_in_rollback(current, &mut spec);
    keep_omitted(current, &mut spec)?;
    if spec.task.container.options.host_network {
        validate(&spec)?;
    }
    Ok(spec)
}

fn value_or_unset<'a>(spec: &'a ServiceSpec, key: &str) -> &'a str {
    spec.labels.get(key).map_or(UNSET, String::as_str)
}

/// Describes each restriction of the spec `updated` that the request's labels `wanted` omit, and how to remove it.
pub fn kept_labels(updated: &ServiceSpec, wanted: &Labels) -> Vec<String> {
    let name = &updated.name;
    let describe = |(key, value): (String, String)| {
        format!(
            "service {name} keeps the omitted label {key}={value:?}; to remove it, set it to {UNSET:?} or run \
             `meshctl service update --label-rm {key} {name}`"
        )
    };
    let of_routes = access::restrictions(updated).filter(|(key, _)| !wanted.contains_key(*key));
    omitted(updated, wanted)
        .into_iter()
        .chain(of_routes.map(|(key, value)| (key.clone(), value.clone())))
        .map(describe)
        .chain(loopback::describe_kept(updated, wanted))
        .collect()
}

/// Checks a deployment that has changed the store from `before` to `after`, and has given a service the spec `planned`
/// for a request with the labels `wanted`. Fails if the service takes a restricted port or route over from another
/// service, for example by a new name, and neither restricts nor explicitly opens it.
pub fn check_port_takeover(
    before: &Store,
    after: &Store,
    planned: &ServiceSpec,
    wanted: &Labels,
) -> Result<(), Refusal> {
    access::check_takeover(before, planned, wanted)?;
    for port in &planned.endpoint.ports {
        let Some(number) = port.published else { continue };
        let publishes = |service: &Service| {
            service
                .spec
                .endpoint
                .ports
                .iter()
                .any(|it| (it.published, it.protocol) == (port.published, port.protocol))
        };
        let released =
            |old: &Service| publishes(old) && after.service(old.id).is_none_or(|new| !publishes(new));
        for old in before.services().filter(|old| released(old)) {
            let key = if loopback::is_private(planned, *port) {
                continue;
            } else if loopback::is_private(&old.spec, *port) && !loopback::is_unset(wanted) {
                LOOPBACK_PORTS
            } else if old.spec.labels.contains_key(CLIENTS)
                && !planned.labels.contains_key(CLIENTS)
                && !wanted.contains_key(CLIENTS)
            {
                CLIENTS
            } else {
                continue;
            };
            let reason = format!(
                "port {number}/{} moves here from service {}, which restricts it with {key}={:?}; restrict it here \
                 too, or set the label to {UNSET:?} to open it",
                port.protocol,
                old.spec.name,
                value_or_unset(&old.spec, key)
            );
            return Err(Refusal::invalid(format!("label {key}"), reason));
        }
    }
    Ok(())
}

/// Returns a warning for each policy label that had another value in the previous spec of `service`.
pub fn rollback_warnings(service: &Service) -> Vec<String> {
    let warning = |key: &str| {
        let (kept, old) =
            (value_or_unset(&service.spec, key), value_or_unset(service.previous_spec.as_deref()?, key));
        (kept != old)
            .then(|| format!("warning: the rollback keeps {key}={kept:?}; the previous version had {old:?}"))
    };
    let loopback = service.previous_spec.as_deref().and_then(|previous| {
        loopback::describe_kept(
            &keep_in_rollback(&loopback::with_dropped_ports(service), previous).ok()?,
            &previous.labels,
        )
    });
    let loopback = loopback.map(|kept| format!("warning: {kept}"));
    let mut of_routes = Vec::new();
    if let Some(previous) = service.previous_spec.as_deref() {
        let mut restored = previous.clone();
        access::keep_in_rollback(&service.spec, &mut restored);
        let kept = restored.labels.iter().filter(|(key, value)| previous.labels.get(*key) != Some(value));
        of_routes.extend(kept.map(|(key, value)| format!("warning: the rollback keeps {key}={value:?}")));
    }
    POLICY_LABELS.into_iter().filter_map(warning).chain(loopback).chain(of_routes).collect()
}
