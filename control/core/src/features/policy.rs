//! Derives a service's network policy from its labels and the cluster's default. [`mesh_policy`] defines the rules.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::label::{LOOPBACK_PORTS, Mode, ServiceValues};
use mesh_model::object::Service;
use mesh_model::port::Protocol;
use mesh_model::spec::ServiceSpec;
use mesh_policy::{Label, Peer, Policy, RuleList};

use crate::command::refusal::Refusal;
use crate::store::Store;

/// Returns the cluster's default network policy, which applies to services that have no `mesh.allow` label.
pub fn default_mode(store: &Store) -> Mode {
    store
        .cluster()
        .map_or_default(|cluster| cluster.spec.labels.parsed().default_policy)
}

/// Returns the ID of a service's network policy in the BPF maps. The ID consists of the low 63 bits of the service ID,
/// with the top bit set. Service IDs are random, so collisions do not occur in practice.
pub(crate) fn policy_id(service: ServiceId) -> u64 {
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
        Some(rules) => Some(RuleList {
            label: *label,
            rules: rules.clone(),
            audit,
        }),
        None if *label == Label::Allow && has_default => Some(RuleList {
            label: *label,
            rules: Vec::new().into(),
            audit: audit || default == Mode::Audit,
        }),
        None => None,
    };
    let lists: Vec<_> = labels.iter().filter_map(list).collect();
    (!lists.is_empty()).then(|| Policy {
        id: policy_id(service.id),
        service: spec.name.to_string(),
        lists,
    })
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
            let ports = || {
                spec.endpoint
                    .ports
                    .iter()
                    .map(|port| (port, port.protocol == Protocol::Udp))
            };
            let is_published = |(port, udp): &(&mesh_model::port::PublishedPort, bool)| {
                port.published
                    .is_some_and(|published| range.contains(published.get(), *udp))
            };
            if !ports().any(|(port, udp)| range.contains(port.target.get(), udp))
                && let Some((port, _)) = ports().find(is_published)
            {
                let reason = format!(
                    "rule {rule} names a published port; use the task's own port, {}",
                    port.target
                );
                return invalid(label.key(), reason);
            }
            if let Some(port) = spec
                .routing()
                .ports()
                .next()
                .filter(|_| spec.endpoint.ports.is_empty())
            {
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
    let exists = |name: &String| {
        store
            .service_by_name(name)
            .is_some_and(|service| service.spec.name.as_str() == name)
    };
    let peers = labels
        .allow
        .iter()
        .flat_map(|rules| rules.iter())
        .map(|rule| rule.peer.clone());
    peers
        .filter_map(|peer| {
            if let Peer::Service(name) = peer {
                Some(name)
            } else {
                None
            }
        })
        .filter(|name| !exists(name))
        .collect()
}

/// Returns the names in the `mesh.egress` label that belong to services. A rule with such a name has no effect, because
/// egress rules apply only to destinations outside the cluster.
pub fn services_in_egress(store: &Store, labels: &ServiceValues) -> BTreeSet<String> {
    let peers = labels
        .egress
        .iter()
        .flat_map(|rules| rules.iter())
        .map(|rule| rule.peer.clone());
    peers
        .filter_map(|peer| {
            if let Peer::Domain(name) = peer {
                Some(name)
            } else {
                None
            }
        })
        .filter(|name| store.service_by_name(name).is_some())
        .collect()
}
