//! The facts that a node's meshd reports about itself.
//!
//! Clients and placement constraints see the facts as Docker's engine labels. See [`EngineInfo::labels`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use minicbor::{Decode, Encode};

use crate::encryption::{REPORTED_MAX, Stage};
use crate::label::Labels;
use crate::runtime_support::RuntimeSupport;
use crate::text::sanitize_text;

/// Maximum number of entries in one list.
const ENTRIES_MAX: usize = 32;
/// Maximum length of a name or message, in bytes.
const TEXT_MAX: usize = 512;

/// The state of a node's runtime and dataplane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct EngineInfo {
    /// The name of the container runtime, for constraints such as `engine.labels.runtime==docker`.
    #[n(0)]
    pub runtime: Option<String>,
    #[n(1)]
    pub support: RuntimeSupport,
    /// The XDP mode and the reason for it, for display.
    #[n(2)]
    pub xdp: Option<String>,
    /// The node's public keys for encrypted traffic, newest first. Managers pass them on without decoding them.
    #[n(3)]
    pub public_keys: Vec<String>,
    /// The IPv4 addresses on which the node serves published ports.
    #[n(4)]
    pub published_on: Vec<IpAddr>,
    /// The interfaces that cannot serve published ports.
    #[n(5)]
    pub excluded_interfaces: Vec<String>,
    /// The stage of encryption that the agent has applied, or `None` for [`Stage::Off`].
    #[n(6)]
    pub encryption_stage: Option<Stage>,
    /// The numbers of up to [`REPORTED_MAX`] peers that do not reply over the path that the next stage will use.
    #[n(7)]
    pub unreachable_peers: Vec<Ipv4Addr>,
    /// Up to [`REPORTED_MAX`] interface addresses at which the node's tunnel may be reachable.
    #[n(8)]
    pub candidates: Vec<IpAddr>,
    /// The state of the gateway, or `None` if the agent has not tried to run one.
    #[n(9)]
    pub gateway: Option<GatewayStatus>,
    /// Whether the request proxy serves the current table, or `None` if the node needs no proxy.
    #[n(10)]
    pub request_proxy: Option<bool>,
    /// The IPv6 addresses on which the node serves published ports while IPv6 is on.
    #[cbor(n(11), skip_if = "mesh_encoding::is_default")]
    pub ipv6_addresses: Vec<Ipv6Addr>,
}

/// The state of a node's gateway.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum GatewayStatus {
    /// The gateway does not serve the current routes, for this reason.
    #[n(0)]
    Failed(#[n(0)] String),
    #[n(1)]
    Serving {
        /// The reasons why entries are not served. A key is the `HOST[/PATH]` of a disabled route, `certificate HOST`,
        /// or `…` if the node has too many problems to list.
        #[n(0)]
        problems: BTreeMap<String, String>,
    },
}

impl GatewayStatus {
    /// Returns one sentence for each problem, after the route or certificate that the problem concerns.
    pub fn findings(&self) -> Vec<(Option<&str>, String)> {
        match self {
            Self::Failed(reason) => vec![(None, format!("this node does not serve the routes: {reason}"))],
            Self::Serving { problems } => problems
                .iter()
                .map(|(entry, reason)| {
                    (
                        Some(entry.as_str()),
                        format!("the gateway cannot serve {entry}: {reason}"),
                    )
                })
                .collect(),
        }
    }

    fn sanitize(&mut self) {
        match self {
            Self::Failed(reason) => sanitize_text(reason, TEXT_MAX),
            Self::Serving { problems } => {
                let mut entries = Vec::from_iter(std::mem::take(problems));
                // Allow for the entry `…`, so that the leader keeps the count that the agent has reported.
                if entries.len() > ENTRIES_MAX + 1 {
                    let omitted = entries.split_off(ENTRIES_MAX).len();
                    entries.push(("…".to_owned(), format!("{omitted} more entries")));
                }
                for (mut entry, mut reason) in entries {
                    sanitize_text(&mut entry, TEXT_MAX);
                    sanitize_text(&mut reason, TEXT_MAX);
                    problems.insert(entry, reason);
                }
            }
        }
    }
}

impl EngineInfo {
    /// Returns whether the node has applied `stage`, and reaches its peers over the paths that `stage` tests.
    pub fn has_completed(&self, stage: Stage) -> bool {
        self.encryption_stage.unwrap_or_default() == stage
            && (!stage.tests_paths() || self.unreachable_peers.is_empty())
    }

    /// Truncates the lists and texts to their limits, and replaces control characters.
    pub fn sanitize(&mut self) {
        let RuntimeSupport {
            log_drivers,
            volume_drivers,
            unsupported,
        } = &mut self.support;
        let mut texts: Vec<_> = self.runtime.iter_mut().chain(&mut self.xdp).collect();
        for list in [
            log_drivers,
            volume_drivers,
            &mut self.public_keys,
            &mut self.excluded_interfaces,
        ] {
            truncate(list, ENTRIES_MAX);
            texts.extend(list);
        }
        for text in texts {
            sanitize_text(text, TEXT_MAX);
        }
        truncate(unsupported, ENTRIES_MAX);
        truncate(&mut self.published_on, ENTRIES_MAX);
        truncate(&mut self.ipv6_addresses, ENTRIES_MAX);
        truncate(&mut self.unreachable_peers, REPORTED_MAX);
        truncate(&mut self.candidates, REPORTED_MAX);
        self.gateway.iter_mut().for_each(GatewayStatus::sanitize);
    }

    /// Returns the facts as engine labels, for display. Empty fields are omitted.
    pub fn labels(&self) -> Labels {
        let facts = LABELS
            .iter()
            .map(|(key, render)| ((*key).to_owned(), render(self)));
        let problems = match &self.gateway {
            Some(GatewayStatus::Serving { problems }) => Some(problems),
            _ => None,
        };
        let problems = problems.into_iter().flatten();
        facts
            .filter(|(_, text)| !text.is_empty())
            .chain(problems.map(|(entry, reason)| (format!("gateway-problem.{entry}"), reason.clone())))
            .collect()
    }

    /// Returns the value of one fact for a placement constraint, or an empty string for an unknown key.
    pub fn label(&self, key: &str) -> String {
        LABELS
            .iter()
            .find(|(name, _)| *name == key)
            .map_or_default(|(_, render)| render(self))
    }
}

type Render = fn(&EngineInfo) -> String;

/// The key of each engine label, and the function that formats its value.
const LABELS: &[(&str, Render)] = &[
    ("runtime", |info| join(&info.runtime)),
    ("xdp", |info| join(&info.xdp)),
    ("overlay-keys", |info| join(&info.public_keys)),
    ("published-on", |info| join(&info.published_on)),
    ("ipv6-addresses", |info| join(&info.ipv6_addresses)),
    ("not-published-on", |info| join(&info.excluded_interfaces)),
    ("encryption-stage", |info| {
        join(info.encryption_stage.map(Stage::name))
    }),
    ("unreachable-peers", |info| join(&info.unreachable_peers)),
    ("tunnel-addresses", |info| join(&info.candidates)),
    ("gateway", |info| match &info.gateway {
        None => String::new(),
        Some(GatewayStatus::Failed(reason)) => reason.clone(),
        Some(GatewayStatus::Serving { .. }) => "serving".to_owned(),
    }),
    ("request-proxy", |info| {
        join(
            info.request_proxy
                .map(|is_up| if is_up { "serving" } else { "failed" }),
        )
    }),
    ("log-drivers", |info| join(&info.support.log_drivers)),
    ("volume-drivers", |info| join(&info.support.volume_drivers)),
    ("unsupported-options", |info| {
        join(info.support.unsupported.iter().map(|feature| feature.name()))
    }),
];

fn truncate<T>(list: &mut Vec<T>, length: usize) {
    list.truncate(length);
    list.shrink_to_fit();
}

fn join(entries: impl IntoIterator<Item: ToString>) -> String {
    entries
        .into_iter()
        .map(|entry| entry.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_support::Feature;

    #[test]
    fn gateway_status_is_bounded_and_reports_omissions() {
        let problems = (0..1000)
            .map(|it| (format!("{it}{}", "é".repeat(999)), "é\n".repeat(999)))
            .collect();
        let mut info = EngineInfo {
            gateway: Some(GatewayStatus::Serving { problems }),
            ..EngineInfo::default()
        };
        for side in ["agent", "leader"] {
            info.sanitize();
            assert!(mesh_encoding::encoded_len(&info) < 36 << 10, "{side}");
            assert!(
                info.gateway.as_ref().unwrap().findings()[32]
                    .1
                    .ends_with("968 more entries"),
                "{side}"
            );
        }
    }

    #[test]
    fn labels_join_lists_and_omit_empty_fields() {
        let support = RuntimeSupport::new(&["gelf", "none"], &[], &[(Feature::AppArmor, false)]);
        let info = EngineInfo {
            runtime: Some("docker".into()),
            support,
            ..EngineInfo::default()
        };
        let labels: Vec<_> = info
            .labels()
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        assert_eq!(
            labels,
            [
                "log-drivers=gelf,none",
                "runtime=docker",
                "unsupported-options=apparmor"
            ]
        );
    }
}
