//! Derives a service's network policy from its labels and the cluster's default. [`mesh_policy`] defines the rules.

use std::collections::BTreeSet;

use mesh_policy::{Label, Peer, Policy, RuleList};

use crate::id::ServiceId;
pub use crate::label::Mode;
use crate::label::{self, KEPT_LABELS, LOOPBACK_PORTS, Labels, POLICY_LABELS, ServiceValues, UNSET};
use crate::object::Service;
use crate::port::Protocol;
use crate::refusal::Refusal;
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
    let spec = &service.spec;
    let audit = spec.labels.parsed().audit;
    let has_default =
        default != Mode::Allow && !spec.is_attachment() && !spec.task.container.options.host_network;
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

/// Returns the ports that `current` restricts to 127.0.0.1 and `wanted` publishes on every address, as a value for
/// [`LOOPBACK_PORTS`]. Returns `None` if there are none.
fn opened_ports(current: &ServiceSpec, wanted: &ServiceSpec) -> Option<String> {
    let opened = wanted.endpoint.ports.iter().filter_map(|port| {
        let (number, protocol) = (port.published?.get(), port.protocol);
        let is_private =
            |spec: &ServiceSpec| spec.labels.parsed().is_loopback_only(number, protocol == Protocol::Udp);
        (is_private(current) && !is_private(wanted)).then(|| format!("{number}/{protocol}"))
    });
    opened.reduce(|list, port| format!("{list},{port}"))
}

/// Restricts each port of `wanted` to 127.0.0.1 if `current` does.
fn keep_loopback_ports(current: &ServiceSpec, wanted: &mut ServiceSpec) {
    let Some(mut ports) = opened_ports(current, wanted) else { return };
    if let Some(own) = wanted.labels.get(LOOPBACK_PORTS).filter(|own| !own.is_empty()) {
        ports = format!("{own},{ports}");
    }
    wanted.labels.insert(LOOPBACK_PORTS.to_owned(), ports);
}

/// Returns the warning for a change of `spec` that has kept `ports` restricted to 127.0.0.1 without being asked to.
pub fn loopback_warning(spec: &ServiceSpec, ports: &str) -> String {
    let name = &spec.name;
    format!(
        "warning: service {name} still publishes {ports} only on 127.0.0.1; to open all its ports, run \
         `meshctl service update --label-rm {LOOPBACK_PORTS} {name}`"
    )
}

/// Removes the policy labels that have the value [`UNSET`].
pub(crate) fn remove_unset(spec: &mut ServiceSpec) {
    spec.labels.edit(|labels| {
        labels.retain(|key, value| value.as_str() != UNSET || !KEPT_LABELS.contains(&key.as_str()));
    });
}

/// Completes the spec `wanted` of an update, so that the policy of `current` changes only where `wanted` requests it.
pub(crate) fn keep_omitted(current: &ServiceSpec, wanted: &mut ServiceSpec) {
    let kept = omitted(current, &wanted.labels);
    wanted.labels.extend(kept);
    if !wanted.labels.contains_key(LOOPBACK_PORTS) {
        keep_loopback_ports(current, wanted);
    }
    remove_unset(wanted);
    // Names are relative to the stack. Without full names, `*` would match every service once the stack label is gone.
    if let Some(rules) = &current.labels.parsed().allow
        && wanted.labels.get(label::ALLOW) == current.labels.get(label::ALLOW)
        && wanted.labels.parsed().allow.as_ref() != Some(rules)
    {
        let rules: Vec<_> = rules.iter().map(ToString::to_string).collect();
        wanted.labels.insert(label::ALLOW.to_owned(), rules.join(", "));
    }
}

/// Returns the spec `previous` with the policy of `current`, for a rollback. Fails if there are rules and `previous`
/// uses the host network, where they would not apply.
pub(crate) fn keep_in_rollback(
    current: &ServiceSpec,
    previous: &ServiceSpec,
) -> Result<ServiceSpec, Refusal> {
    let mut spec = previous.clone();
    spec.labels.extend(POLICY_LABELS.map(|key| (key.to_owned(), value_or_unset(current, key).to_owned())));
    keep_omitted(current, &mut spec);
    keep_loopback_ports(current, &mut spec);
    if spec.task.container.options.host_network {
        validate(&spec)?;
    }
    Ok(spec)
}

fn value_or_unset<'a>(spec: &'a ServiceSpec, key: &str) -> &'a str {
    spec.labels.get(key).map_or(UNSET, String::as_str)
}

/// Describes each policy label of `current` that an update to the labels `wanted` keeps, and how to remove the label.
pub fn kept_labels(current: &ServiceSpec, wanted: &Labels) -> Vec<String> {
    let name = &current.name;
    let describe = |(key, value): (String, String)| {
        format!(
            "service {name} keeps the omitted label {key}={value:?}; to remove it, set it to {UNSET:?} or run \
             `meshctl service update --label-rm {key} {name}`"
        )
    };
    omitted(current, wanted).into_iter().map(describe).collect()
}

/// Returns a warning for each policy label that had another value in the previous spec of `service`.
pub fn rollback_warnings(service: &Service) -> Vec<String> {
    let warning = |key: &str| {
        let (kept, old) =
            (value_or_unset(&service.spec, key), value_or_unset(service.previous_spec.as_deref()?, key));
        (kept != old)
            .then(|| format!("warning: the rollback keeps {key}={kept:?}; the previous version had {old:?}"))
    };
    let ports = service.previous_spec.as_deref().and_then(|previous| opened_ports(&service.spec, previous));
    let loopback = ports.map(|ports| loopback_warning(&service.spec, &ports));
    POLICY_LABELS.into_iter().filter_map(warning).chain(loopback).collect()
}
