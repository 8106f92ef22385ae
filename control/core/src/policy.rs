//! Derives a service's network policy from its labels and the cluster's default. [`mesh_policy`] defines the rules.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use mesh_policy::{Label, Peer, Policy, RuleList};

use crate::id::ServiceId;
use crate::label::{self, LabelError, Labels};
use crate::object::Service;
use crate::port::Protocol;
use crate::refusal::Refusal;
use crate::spec::ServiceSpec;
use crate::store::Store;
use crate::text::excerpt;

/// Label that holds the name of a service's stack.
const STACK: &str = "com.docker.stack.namespace";

/// The cluster's default network policy, as set by [`label::DEFAULT_POLICY`]. It applies to connections to services
/// that have no `mesh.allow` label. Standalone containers and services on the host network are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Connections are allowed.
    #[default]
    Allow,
    /// Connections are allowed, but are counted as policy violations.
    Audit,
    /// Connections are rejected.
    Deny,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Allow => "allow",
            Self::Audit => "audit",
            Self::Deny => "deny",
        })
    }
}

impl FromStr for Mode {
    type Err = LabelError;

    fn from_str(text: &str) -> Result<Self, LabelError> {
        let found = [Self::Allow, Self::Audit, Self::Deny].into_iter().find(|mode| mode.to_string() == text);
        found.ok_or_else(|| LabelError::Mode { text: excerpt(text) })
    }
}

/// Parses the cluster's `mesh.default-policy` label. Returns `Allow` if the label is absent, and fails if it is
/// invalid.
pub(crate) fn parse_default(cluster_labels: &Labels) -> Result<Mode, LabelError> {
    cluster_labels.get(label::DEFAULT_POLICY).map_or(Ok(Mode::Allow), |text| text.parse())
}

/// Returns the cluster's default network policy, which applies to services that have no `mesh.allow` label.
pub fn default_mode(store: &Store) -> Mode {
    store.cluster().and_then(|cluster| parse_default(&cluster.spec.labels).ok()).unwrap_or_default()
}

/// Returns the ID of a service's network policy in the BPF maps. The ID consists of the low 63 bits of the service ID,
/// with the top bit set. Service IDs are random, so collisions do not occur in practice.
fn policy_id(service: ServiceId) -> u64 {
    u64::try_from(service.bits() % (1 << 63)).unwrap_or_default() | 1 << 63
}

fn rules(labels: &Labels, label: Label) -> Option<Result<Vec<mesh_policy::Rule>, mesh_policy::RuleError>> {
    let stack = labels.get(STACK).map_or("", String::as_str);
    labels.get(label.key()).map(|text| mesh_policy::parse(label, text, stack))
}

/// Builds the network policy of `service` from the policy labels listed in `labels`, and ignores the others. Returns
/// `None` if no restriction applies.
///
/// The cluster's `default` policy applies if the service has no `mesh.allow` label. Services on the host network and
/// standalone containers are exempt from the default.
pub fn of_service(service: &Service, default: Mode, labels: &[Label]) -> Option<Policy> {
    let spec = &service.spec;
    let audit = spec.labels.get(label::POLICY).is_some_and(|mode| mode == "audit");
    let has_default =
        default != Mode::Allow && !spec.is_attachment() && !spec.task.container.options.host_network;
    let list = |label: &Label| match rules(&spec.labels, *label) {
        // The label was validated when it was set. If it is invalid anyway, use an empty rule list, which allows
        // nothing.
        Some(rules) => Some(RuleList { label: *label, rules: rules.unwrap_or_default().into(), audit }),
        None if *label == Label::Allow && has_default => {
            Some(RuleList { label: *label, rules: Vec::new().into(), audit: audit || default == Mode::Audit })
        }
        None => None,
    };
    let lists: Vec<_> = labels.iter().filter_map(list).collect();
    (!lists.is_empty()).then(|| Policy { id: policy_id(service.id), service: spec.name.to_string(), lists })
}

/// Validates the policy labels of `spec`.
pub(crate) fn validate(spec: &ServiceSpec) -> Result<(), Refusal> {
    let invalid = |key: &str, reason: String| Err(Refusal::invalid(format!("label {key}"), reason));
    if let Some(mode) =
        spec.labels.get(label::POLICY).filter(|mode| !["audit", "enforce"].contains(&mode.as_str()))
    {
        return invalid(label::POLICY, format!("expected \"audit\" or \"enforce\", got {:?}", excerpt(mode)));
    }
    for label in Label::ALL {
        let rules = match rules(&spec.labels, label) {
            None => continue,
            Some(_) if spec.task.container.options.host_network => {
                return invalid(
                    label.key(),
                    "network policy does not apply to the host network; use the host's firewall".to_owned(),
                );
            }
            Some(Err(error)) => return invalid(label.key(), error.to_string()),
            Some(Ok(rules)) => rules,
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
pub fn unknown_callers(store: &Store, labels: &Labels) -> BTreeSet<String> {
    let exists =
        |name: &String| store.service_by_name(name).is_some_and(|service| service.spec.name.as_str() == name);
    let peers = rules(labels, Label::Allow).into_iter().flatten().flatten().map(|rule| rule.peer);
    peers
        .filter_map(|peer| if let Peer::Service(name) = peer { Some(name) } else { None })
        .filter(|name| !exists(name))
        .collect()
}

/// Returns the names in the `mesh.egress` label that belong to services. A rule with such a name has no effect, because
/// egress rules apply only to destinations outside the cluster.
pub fn services_in_egress(store: &Store, labels: &Labels) -> BTreeSet<String> {
    let peers = rules(labels, Label::Egress).into_iter().flatten().flatten().map(|rule| rule.peer);
    peers
        .filter_map(|peer| if let Peer::Domain(name) = peer { Some(name) } else { None })
        .filter(|name| store.service_by_name(name).is_some())
        .collect()
}

/// Returns a warning for each policy label that a rollback of `service` would change.
pub fn rollback_warnings(service: &Service) -> Vec<String> {
    let warning = |key: &str| {
        let [from, to] = [&service.spec, service.previous_spec.as_ref()?].map(|spec| {
            spec.labels.get(key).map_or_else(|| "unset".to_owned(), |value| format!("{value:?}"))
        });
        (from != to).then(|| format!("warning: the rollback changes {key} from {from} to {to}"))
    };
    label::POLICY_LABELS.into_iter().filter_map(warning).collect()
}
