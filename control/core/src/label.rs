//! Labels with a special meaning, and parsers for their values.
//!
//! Options for which Docker's API has no field are passed as `mesh.*` labels. `docs/reference/labels.md` is generated
//! from the doc comments of their constants, in the format that `tests/structure/reference/labels.rs` describes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::port::{Port, Protocol};
use crate::text::excerpt;

/// User-defined key-value metadata of an object.
pub type Labels = BTreeMap<String, String>;

/// Service label that limits how long a stopping task's connections get to finish before the task receives its stop
/// signal.
///
/// - Values: A duration, such as `30s`
/// - Default: The stop grace period, or `1s` for the last task of a service with at most one replica
pub const DRAIN: &str = "mesh.drain";

/// Service label that allows a replacement task to start on a node that does not have the previous task's local
/// volumes. The task then starts without its data.
///
/// - Values: `on`, `off`
/// - Default: `off`
pub const MOVE_WITHOUT_DATA: &str = "mesh.move-without-data";

/// Service label that makes DNS return tasks before they are healthy. Clustered databases need this when their members
/// must find each other to become healthy.
///
/// - Values: `on`, `off`
/// - Default: `off`
pub const PUBLISH_NOT_READY: &str = "mesh.publish-not-ready";

/// Service label that redirects new TCP connections for the address of a stopping or ended task to the service's other
/// tasks.
///
/// - Values: `on`, `off`
/// - Default: `on`, except for `dnsrr` services, global services, and services with several replicas and a volume
///
/// [`ServiceSpec::keeps_addresses`](crate::spec::ServiceSpec::keeps_addresses) implements the default.
pub const KEEP_ADDRESS: &str = "mesh.keep-address";

/// Service label that enables sockmap redirect for TCP connections between tasks on the same node. Both tasks' services
/// must enable it. The feature is experimental, because it can deliver data twice.
///
/// - Values: `on`, `off`
/// - Default: `off`
pub const SOCKET_LB: &str = "mesh.socket-lb";

/// Service label that suspends an update once the new version has this share of tasks and new connections.
/// `--update-canary` sets this label.
///
/// - Values: `1%` to `99%`
/// - Default: No canary
pub const UPDATE_CANARY: &str = "mesh.update-canary";

/// Service label that lets the leader finish or roll back a canary update, depending on the new version's request error
/// rate. It requires `mesh.update-canary`. `--update-canary-auto` sets this label.
///
/// - Values: `on`, `off`
/// - Default: `off`
pub const UPDATE_CANARY_AUTO: &str = "mesh.update-canary-auto";

/// Service label that delays the service's start and its updates until other services are ready. `depends_on` in a
/// Compose file sets this label.
///
/// - Values: A comma-separated list of `SERVICE:started`, `SERVICE:healthy` or `SERVICE:completed`
/// - Default: No dependencies
pub const DEPENDS_ON: &str = "mesh.depends-on";

/// Service label that restricts published ports to the address 127.0.0.1 of each node. A port such as
/// `127.0.0.1:8080:80` in a Compose file sets this label.
///
/// - Values: A comma-separated list of published ports, such as `8080/tcp,53/udp`
/// - Default: Ports are published on every address
pub const LOOPBACK_PORTS: &str = "mesh.loopback-ports";

/// Service label that lists the services that may connect to this service, and on which ports. In a stack, a name
/// without a leading `/` means a service of that stack. `--allow-from` sets this label.
///
/// - Values: `none`, or a comma-separated list such as `app:5432, /monitor_*:9100-9199, logs:514/udp`
/// - Default: Set by `mesh.default-policy`
pub const ALLOW: &str = "mesh.allow";

/// Service label that lists the source addresses that may use the service's published ports. A port in a rule is the
/// target port, not the published port. `--allow-client` sets this label.
///
/// - Values: `none`, or a comma-separated list such as `203.0.113.0/24:443, 198.51.100.7`
/// - Default: All clients
pub const CLIENTS: &str = "mesh.clients";

/// Service label that lists the destinations outside the cluster that the service's tasks may resolve and reach.
/// `--allow-egress` sets this label.
///
/// - Values: `none`, or a comma-separated list such as `api.example.com:443, *.example.org, 10.8.0.0/16`
/// - Default: All destinations
pub const EGRESS: &str = "mesh.egress";

/// Service label that selects whether violations of the service's network policy are rejected or only reported.
/// `--policy` sets this label.
///
/// - Values: `enforce`, `audit`
/// - Default: `enforce`
pub const POLICY: &str = "mesh.policy";

/// The keys of all service labels that configure network policy.
pub(crate) const POLICY_LABELS: [&str; 4] = [ALLOW, CLIENTS, EGRESS, POLICY];

/// Cluster label that selects what happens to connections from other services to a service without `mesh.allow`.
/// `swarm update --policy` sets this label.
///
/// - Values: `allow`, `audit`, `deny`
/// - Default: `allow`
pub const DEFAULT_POLICY: &str = "mesh.default-policy";

/// Node label that sets the relative share of new connections that each of the node's tasks receives. For a service
/// with `mesh.lb=least`, connection counts take precedence over weights.
///
/// - Values: `1` to `1000`
/// - Default: `100`
pub const WEIGHT: &str = "mesh.weight";

/// The load balancing weight of a node that has no [`WEIGHT`] label.
pub const DEFAULT_WEIGHT: u16 = 100;

/// Cluster label that stops tasks from reaching the cloud metadata address, 169.254.169.254. It does not apply to tasks
/// on the host network. `--block-metadata` sets this label.
///
/// - Values: `on`, `off`
/// - Default: `off`
pub const BLOCK_METADATA: &str = "mesh.block-metadata";

/// Internal label that stores a network's `encrypted` option. That option enables encryption between nodes.
pub const ENCRYPTED: &str = "mesh.encrypted";

/// Engine label that lists a node's public keys for encrypted networks, comma-separated and newest first.
pub const PUBLIC_KEYS: &str = "overlay-keys";

/// Internal label that stores the template driver of a secret or config. A secret or config with this label is rendered
/// as a template for each task.
///
/// The only supported value is `golang` (see [`crate::template`]). Like the data, this label is immutable.
pub const TEMPLATE: &str = "mesh.template";

/// Internal label that stores a copy of one service label in a task, for use in templates. The service label `KEY` is
/// stored as `mesh.service-label.KEY`.
///
/// As in Swarm, a task sees the labels that its service had when the task was created. Users cannot set these labels,
/// and [`ContainerSpec::user_labels`](crate::spec::ContainerSpec::user_labels) hides them.
pub const SERVICE_LABEL_PREFIX: &str = "mesh.service-label.";

/// Internal label that marks the service and the sandbox task through which a standalone container is attached to
/// overlay networks. Its value is the container's name.
///
/// See [`attach_container`](crate::command::attach_container).
pub const ATTACHMENT: &str = "mesh.attachment";

/// Engine label that lists the addresses on which a node serves published ports, comma-separated.
pub const PUBLISHED_ON: &str = "published-on";

/// Container label that turns off SELinux labelling. Its only value is `disable`.
pub const SELINUX: &str = "mesh.security-opt.label";

/// The supported duration units, with their length in nanoseconds. `ms` must precede `m`, because units are matched by
/// prefix.
const UNITS: [(&str, u64); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// The error returned when a `mesh.*` label has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The value is not a valid duration.
    #[error("{text:?} is not a valid duration; use a number and a unit, such as 30s, 1m30s or 500ms")]
    Duration {
        /// The invalid value, truncated to 64 characters.
        text: String,
    },
    /// An entry of [`DEPENDS_ON`] is invalid.
    #[error("{text:?} is not a valid dependency; use SERVICE:started, SERVICE:healthy or SERVICE:completed")]
    Dependency { text: String },
    /// An entry of [`LOOPBACK_PORTS`] is invalid.
    #[error("{text:?} is not a valid port; use a number and a protocol, such as 8080/tcp")]
    Port { text: String },
    /// The value of [`DEFAULT_POLICY`] is invalid.
    #[error("expected \"allow\", \"audit\" or \"deny\", got {text:?}")]
    Mode { text: String },
    /// The value is not a percentage from 1% to 99%.
    #[error("must be a percentage from 1% to 99%, including the % sign")]
    Share,
    /// The value is not a number from 1 to 1000.
    #[error("must be a number from 1 to 1000; the default is {DEFAULT_WEIGHT}")]
    Weight,
    /// The value is neither `on` nor `off`.
    #[error("expected \"on\" or \"off\", got {text:?}")]
    Switch {
        /// The invalid value, truncated to 64 characters.
        text: String,
    },
}

/// Parses the [`DRAIN`] label. Returns `None` if it is absent, and fails if it is not a duration.
pub fn drain(labels: &Labels) -> Result<Option<Duration>, LabelError> {
    labels.get(DRAIN).map(|text| duration(text)).transpose()
}

/// Parses the [`UPDATE_CANARY`] label as a percentage. Returns `None` if it is absent, and fails unless it is `1%` to
/// `99%`.
pub fn canary(labels: &Labels) -> Result<Option<u8>, LabelError> {
    let percent = |text: &str| text.strip_suffix('%')?.parse().ok().filter(|share| (1..100).contains(share));
    labels.get(UPDATE_CANARY).map(|text| percent(text).ok_or(LabelError::Share)).transpose()
}

/// Parses a node's [`WEIGHT`] label, which defaults to 100. Fails unless it is a number from 1 to 1000.
pub fn weight(labels: &Labels) -> Result<u16, LabelError> {
    let Some(text) = labels.get(WEIGHT) else { return Ok(DEFAULT_WEIGHT) };
    text.parse().ok().filter(|weight| (1..=1000).contains(weight)).ok_or(LabelError::Weight)
}

/// Parses the [`LOOPBACK_PORTS`] label. Fails if an entry is not `PORT`, `PORT/tcp` or `PORT/udp`.
pub fn loopback_ports(labels: &Labels) -> Result<BTreeSet<(Port, Protocol)>, LabelError> {
    let port = |text: &str| match text.split_once('/').unwrap_or((text, "tcp")) {
        (number, "tcp") => Some((number.parse().ok()?, Protocol::Tcp)),
        (number, "udp") => Some((number.parse().ok()?, Protocol::Udp)),
        _ => None,
    };
    let entries = list(labels, LOOPBACK_PORTS);
    entries.map(|text| port(text).ok_or_else(|| LabelError::Port { text: excerpt(text) })).collect()
}

/// Returns the entries of a label whose value is a comma-separated list.
pub(crate) fn list<'a>(labels: &'a Labels, label: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    labels.get(label).into_iter().flat_map(|text| text.split(','))
}

/// Returns whether `label` is `on`. An absent label counts as `off`, and any other value is an error.
pub fn switch(labels: &Labels, label: &str) -> Result<bool, LabelError> {
    match labels.get(label).map(String::as_str) {
        None | Some("off") => Ok(false),
        Some("on") => Ok(true),
        Some(text) => Err(LabelError::Switch { text: text.chars().take(64).collect() }),
    }
}

/// Parses a duration in Go's syntax, such as `1m30s` or `1.5s`. Every number except a plain `0` needs a unit. Fails on
/// invalid syntax, a sign or overflow.
pub fn duration(text: &str) -> Result<Duration, LabelError> {
    let refused = || LabelError::Duration { text: text.chars().take(64).collect() };
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let (mut rest, mut total) = (text, Duration::ZERO);
    while let Some((part, after)) = part(rest) {
        total = total.checked_add(part).ok_or_else(refused)?;
        rest = after;
    }
    if rest.is_empty() && !text.is_empty() { Ok(total) } else { Err(refused()) }
}

/// Parses one number and its unit from the start of `text`, and returns the duration and the remaining text.
fn part(text: &str) -> Option<(Duration, &str)> {
    let number = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, rest) = text.split_at(number);
    let (unit, nanos) = UNITS.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()?.checked_mul(nanos)? };
    // Ignore everything after the 13th fractional digit. Thirteen digits give nanosecond precision even if the unit is
    // hours.
    let digits = fraction.get(..fraction.len().min(13))?;
    let scale = 10_u128.pow(u32::try_from(digits.len()).ok()?);
    let numerator = if digits.is_empty() { 0 } else { digits.parse::<u128>().ok()? };
    let fraction = u64::try_from(numerator * u128::from(nanos) / scale).ok()?;
    Some((Duration::from_nanos(whole.checked_add(fraction)?), &rest[unit.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_label(text: &str) -> Result<Option<Duration>, LabelError> {
        drain(&Labels::from([(DRAIN.to_owned(), text.to_owned())]))
    }

    #[test]
    fn value_of_drain_label_is_parsed_as_go_duration() {
        assert_eq!(drain(&Labels::new()), Ok(None));
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("30s", 30_000),
            ("1m30s", 90_000),
            ("500ms", 500),
            ("1.5s", 1500),
            (".5s", 500),
            ("2h", 7_200_000),
            ("1000us", 1),
            ("1000µs", 1),
            ("1000000ns", 1),
        ] {
            assert_eq!(parse_label(text), Ok(Some(Duration::from_millis(millis))), "{text}");
        }
    }

    #[test]
    fn error_for_invalid_duration_contains_truncated_input() {
        for text in ["", "10", "s", "-1s", "1x", "1s ", "1..5s", ".s", "1m30", "99999999999999999999h"] {
            assert_eq!(parse_label(text), Err(LabelError::Duration { text: text.to_owned() }), "{text}");
        }
        let error = parse_label(&"9".repeat(1000)).unwrap_err();
        assert_eq!(error, LabelError::Duration { text: "9".repeat(64) });
    }

    #[test]
    fn boolean_label_rejects_values_other_than_on_and_off() {
        let parse_label =
            |text: &str| switch(&[(MOVE_WITHOUT_DATA.to_owned(), text.to_owned())].into(), MOVE_WITHOUT_DATA);
        assert_eq!(switch(&Labels::new(), MOVE_WITHOUT_DATA), Ok(false));
        assert_eq!((parse_label("on"), parse_label("off")), (Ok(true), Ok(false)));
        assert_eq!(parse_label("yes"), Err(LabelError::Switch { text: "yes".to_owned() }));
    }
}
