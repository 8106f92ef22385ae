//! The facts that a node's meshd reports about itself.
//!
//! The facts travel as Docker's engine labels, because clients display those labels, placement constraints match them,
//! and nodes of release 0.2.0 read them. Only this module knows the keys and the syntax.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use crate::encryption::{REPORTED_MAX, Stage};
use crate::label::{FromLabels, Labels, Parsed, Problem};
use crate::runtime_support::{Feature, RuntimeSupport};

const RUNTIME: &str = "runtime";
const XDP: &str = "xdp";
const PUBLIC_KEYS: &str = "overlay-keys";
const PUBLISHED_ON: &str = "published-on";
const EXCLUDED_INTERFACES: &str = "not-published-on";
const LOG_DRIVERS: &str = "log-drivers";
const VOLUME_DRIVERS: &str = "volume-drivers";
const UNSUPPORTED: &str = "unsupported-options";
const ENCRYPTION_STAGE: &str = "encryption-stage";
const UNREACHABLE_PEERS: &str = "unreachable-peers";
const CANDIDATES: &str = "tunnel-addresses";
const GATEWAY: &str = "gateway";
const GATEWAY_PROBLEM: &str = "gateway-problem.";
const REQUEST_PROXY: &str = "request-proxy";
const SERVING: &str = "serving";

/// Maximum number of entries in one list.
const ENTRIES_MAX: usize = 32;
/// Maximum length of a key or message from the gateway, in bytes.
const GATEWAY_TEXT_MAX: usize = 512;

/// The state of a node's runtime and dataplane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineInfo {
    /// The name of the container runtime, for constraints such as `engine.labels.runtime==docker`.
    pub runtime: Option<String>,
    pub support: RuntimeSupport,
    /// The XDP mode and the reason for it, for display.
    pub xdp: Option<String>,
    /// The node's public keys for encrypted traffic, newest first. Managers pass them on without decoding them.
    pub public_keys: Vec<String>,
    /// The addresses on which the node serves published ports.
    pub published_on: Vec<IpAddr>,
    /// The interfaces that cannot serve published ports.
    pub excluded_interfaces: Vec<String>,
    /// The stage of encryption that the agent has applied, or `None` for [`Stage::Off`].
    pub encryption_stage: Option<Stage>,
    /// The numbers of up to [`REPORTED_MAX`] peers that do not reply over the path that the next stage will use.
    pub unreachable_peers: Vec<Ipv4Addr>,
    /// Up to [`REPORTED_MAX`] interface addresses at which the node's tunnel may be reachable.
    pub candidates: Vec<IpAddr>,
    /// The state of the gateway, or `None` if the agent has not tried to run one.
    pub gateway: Option<GatewayStatus>,
    /// Whether the request proxy serves the current table, or `None` if the node needs no proxy.
    pub request_proxy: Option<bool>,
}

/// The state of a node's gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayStatus {
    /// The gateway does not serve the current routes, for this reason.
    Failed(String),
    Serving {
        /// The reasons why entries are not served. A key is the `HOST[/PATH]` of a disabled route, `certificate HOST`,
        /// or `…` if the node has more than 32 problems.
        problems: BTreeMap<String, String>,
    },
}

impl GatewayStatus {
    /// Returns one sentence for each problem.
    pub fn findings(&self) -> Vec<String> {
        match self {
            Self::Failed(reason) => vec![format!("this node does not serve the routes: {reason}")],
            Self::Serving { problems } => problems
                .iter()
                .map(|(entry, reason)| format!("the gateway cannot serve {entry}: {reason}"))
                .collect(),
        }
    }

    fn to_labels(&self) -> Vec<(String, String)> {
        let clean =
            |text: &str| text[..text.floor_char_boundary(GATEWAY_TEXT_MAX)].replace(char::is_control, " ");
        let label =
            |(entry, reason): (&String, &String)| (GATEWAY_PROBLEM.to_owned() + &clean(entry), clean(reason));
        match self {
            Self::Failed(reason) => vec![(GATEWAY.to_owned(), clean(reason))],
            Self::Serving { problems } => {
                let omitted = problems.len().saturating_sub(ENTRIES_MAX);
                let rest =
                    (omitted != 0).then(|| label((&"…".to_owned(), &format!("{omitted} more entries"))));
                let listed = problems.iter().take(ENTRIES_MAX).map(label).chain(rest);
                listed.chain([(GATEWAY.to_owned(), SERVING.to_owned())]).collect()
            }
        }
    }

    fn from_labels(labels: &Labels) -> Option<Self> {
        let problems = labels
            .iter()
            .filter_map(|(key, it)| Some((key.strip_prefix(GATEWAY_PROBLEM)?.to_owned(), it.clone())));
        Some(match labels.get(GATEWAY)?.as_str() {
            SERVING => Self::Serving { problems: problems.take(ENTRIES_MAX + 1).collect() },
            reason => Self::Failed(reason.to_owned()),
        })
    }
}

impl EngineInfo {
    /// Returns whether the node has applied `stage`, and reaches its peers over the paths that `stage` tests.
    pub fn has_completed(&self, stage: Stage) -> bool {
        self.encryption_stage.unwrap_or_default() == stage
            && (!stage.tests_paths() || self.unreachable_peers.is_empty())
    }

    /// Replaces the public keys in `labels`, and keeps the labels that this release does not know.
    pub(crate) fn set_public_keys(labels: &mut Parsed<Self>, keys: &[String]) {
        labels.edit(|labels| {
            labels.remove(PUBLIC_KEYS);
            labels.extend((!keys.is_empty()).then(|| (PUBLIC_KEYS.to_owned(), join(keys))));
        });
    }

    /// Returns the facts as engine labels. Empty fields are omitted, and lists are truncated after 32 entries.
    pub fn to_labels(&self) -> Parsed<Self> {
        let Self {
            runtime,
            support,
            xdp,
            public_keys,
            published_on,
            excluded_interfaces,
            encryption_stage,
            unreachable_peers,
            candidates,
            gateway,
            request_proxy,
        } = self;
        let labels = [
            (RUNTIME, join(runtime)),
            (XDP, join(xdp)),
            (PUBLIC_KEYS, join(public_keys)),
            (PUBLISHED_ON, join(published_on)),
            (EXCLUDED_INTERFACES, join(excluded_interfaces)),
            (ENCRYPTION_STAGE, join(encryption_stage.map(Stage::name))),
            (UNREACHABLE_PEERS, join(unreachable_peers)),
            (CANDIDATES, join(candidates)),
            (REQUEST_PROXY, join(request_proxy.map(|is_up| if is_up { SERVING } else { "failed" }))),
            (LOG_DRIVERS, join(&support.log_drivers)),
            (VOLUME_DRIVERS, join(&support.volume_drivers)),
            (UNSUPPORTED, join(support.unsupported.iter().map(|feature| feature.name()))),
        ];
        labels
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(key, text)| (key.to_owned(), text))
            .chain(gateway.iter().flat_map(GatewayStatus::to_labels))
            .collect()
    }
}

fn join(entries: impl IntoIterator<Item: ToString>) -> String {
    let mut entries = entries.into_iter().map(|entry| entry.to_string());
    let mut listed: Vec<_> = entries.by_ref().take(ENTRIES_MAX).collect();
    listed.extend(entries.next().map(|_| "…".to_owned()));
    listed.join(",")
}

impl FromLabels for EngineInfo {
    /// Skips the keys, features and addresses that this release does not understand, because another release may have
    /// reported them.
    fn from_labels(labels: &Labels, _: &mut Vec<Problem>) -> Self {
        let list = |key: &str| labels.get(key).into_iter().flat_map(|text| text.split(',')).take(ENTRIES_MAX);
        let strings = |key| list(key).map(str::to_owned).collect();
        let feature = |name: &str| Feature::ALL.into_iter().find(|feature| feature.name() == name);
        Self {
            runtime: labels.get(RUNTIME).cloned(),
            support: RuntimeSupport {
                log_drivers: strings(LOG_DRIVERS),
                volume_drivers: strings(VOLUME_DRIVERS),
                unsupported: list(UNSUPPORTED).filter_map(feature).collect(),
            },
            xdp: labels.get(XDP).cloned(),
            public_keys: strings(PUBLIC_KEYS),
            published_on: list(PUBLISHED_ON).filter_map(|text| text.parse().ok()).collect(),
            excluded_interfaces: strings(EXCLUDED_INTERFACES),
            encryption_stage: list(ENCRYPTION_STAGE).find_map(Stage::from_name),
            unreachable_peers: list(UNREACHABLE_PEERS).take(REPORTED_MAX).flat_map(str::parse).collect(),
            gateway: GatewayStatus::from_labels(labels),
            request_proxy: labels.get(REQUEST_PROXY).map(|text| text == SERVING),
            candidates: list(CANDIDATES).take(REPORTED_MAX).flat_map(str::parse).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_encoding::{decode, encode};

    use super::*;

    #[test]
    fn gateway_status_is_bounded_and_reports_omissions() {
        let problems = (0..1000).map(|it| (format!("{it}{}", "é".repeat(999)), "é\n".repeat(999))).collect();
        let labels =
            EngineInfo { gateway: Some(GatewayStatus::Serving { problems }), ..EngineInfo::default() }
                .to_labels();
        assert!(encode(&labels).len() < 36 << 10);
        assert!(labels.parsed().gateway.as_ref().unwrap().findings()[32].ends_with("968 more entries"));
    }

    #[test]
    fn engine_labels_keep_the_format_of_release_0_2_0() {
        let info = EngineInfo {
            runtime: Some("docker".into()),
            support: RuntimeSupport::new(&["gelf", "none"], &["local"], &[(Feature::AppArmor, false)]),
            xdp: Some("off (a, b)".into()),
            public_keys: vec!["new".into(), "old".into()],
            published_on: vec![[192, 0, 2, 1].into(), [192, 0, 2, 2].into()],
            excluded_interfaces: vec!["gre0".into()],
            ..EngineInfo::default()
        };
        let mut released = BTreeMap::from([
            ("runtime", "docker"),
            ("log-drivers", "gelf,none"),
            ("volume-drivers", "local"),
            ("unsupported-options", "apparmor"),
            ("xdp", "off (a, b)"),
            ("overlay-keys", "new,old"),
            ("published-on", "192.0.2.1,192.0.2.2"),
            ("not-published-on", "gre0"),
        ]);
        assert_eq!(encode(&info.to_labels()), encode(&released));
        released.extend([("unknown", "on"), ("unsupported-options", "unknown,apparmor")]);
        let read: Parsed<EngineInfo> = decode(&encode(&released)).unwrap();
        assert_eq!((read.parsed(), encode(&read)), (&info, encode(&released)));
    }
}
