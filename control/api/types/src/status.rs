//! The status of the cluster, its list of problems and the receivers of notifications.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::blank;
use crate::mesh::PeerPath;

/// The state of the cluster, as far as the responding node knows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Status {
    /// The `ClusterSummary`. Null on a node that has no copy of the cluster state, which checks only itself.
    pub cluster: Option<ClusterSummary>,
    /// One `StackSummary` for each stack, sorted by name. The services without a stack come last.
    pub stacks: Vec<StackSummary>,
    /// One `Problem` for each cause, the most severe first.
    pub problems: Vec<Problem>,
    /// One `NodePaths` for each node that has been checked. Only the diagnostics have this field.
    #[serde(skip_serializing_if = "blank")]
    pub paths: Vec<NodePaths>,
}

/// The size of the cluster and the state of its managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterSummary {
    /// The leader's hostname. Null without a quorum, in which case the rest of the status may be out of date.
    pub leader: Option<String>,
    /// Number of nodes that have not left the cluster.
    pub nodes: usize,
    /// Number of nodes that accept tasks.
    pub ready_nodes: usize,
    /// Number of managers.
    pub managers: usize,
    /// Number of managers that the leader reaches, including itself.
    pub reachable_managers: usize,
    /// Whether a webhook receives the problems.
    pub has_webhook: bool,
}

/// The services of one stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackSummary {
    /// The stack's name, or an empty string for the services without a stack.
    pub name: String,
    /// The current revision. Null if only Docker's CLI has deployed the stack.
    pub revision: Option<u32>,
    /// Number of services.
    pub services: usize,
    /// Number of services whose replicas all run their current spec, or have completed.
    pub ready_services: usize,
    /// Whether `meshctl stack stop` has stopped a service of the stack.
    pub is_stopped: bool,
    /// The `Severity` of the worst problem of a service in the stack. Null if there is none.
    pub severity: Option<Severity>,
    /// The URLs and published ports of the services.
    pub addresses: Vec<String>,
}

/// The network paths from one node to its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodePaths {
    /// The node's hostname.
    pub hostname: String,
    /// The release of meshd on the node.
    pub engine_version: String,
    /// One `PeerPath` for each other node.
    pub paths: Vec<PeerPath>,
}

/// Something that is wrong, or a piece of advice. Programs should use `Kind`, `Subject` and `Severity`, because the
/// texts can change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Problem {
    /// A `ProblemKind`.
    pub kind: ProblemKind,
    /// The `Subject` that has the problem.
    pub subject: Subject,
    /// A `Severity`. It is at least that of the worst consequence.
    pub severity: Severity,
    /// The time at which a leader first saw the problem, in RFC 3339 format.
    pub since: String,
    /// Describes what is wrong and why.
    pub cause: String,
    /// The error of a container runtime or a backup, or the output of a health check. It can quote confidential settings,
    /// so only admins receive it.
    #[serde(skip_serializing_if = "blank")]
    pub detail: String,
    /// The command to run next.
    pub next: String,
    /// One `Problem` for each further thing that is wrong because of this one. These have no consequences of their own.
    #[serde(skip_serializing_if = "blank")]
    pub consequences: Vec<Problem>,
}

/// The object that a problem is about.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Subject {
    /// A `SubjectKind`.
    pub kind: SubjectKind,
    /// The object's name. It is empty for the cluster, and `CALLER -> TARGET:PORT` for an edge.
    pub name: String,
}

/// The kind of a problem's subject: `cluster`, `node`, `volume`, `service`, `route`, `certificate`, `edge` or `network`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SubjectKind {
    Node,
    Volume,
    Service,
    Stack,
    Route,
    Certificate,
    Edge,
    Network,
    #[default]
    #[serde(other)]
    Cluster,
}

/// The urgency of a problem: `critical` if users or the cluster's managers are out of service, `warning` if something
/// else is broken, and `advice` if nothing is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    Advice,
    #[default]
    Warning,
    Critical,
}

/// The kind of a problem, such as `node-down`. [Problems](problems.md) lists the values.
// A kind comes before the kinds that it can cause, because problems of equal severity are sorted in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    StaleView,
    NodeDown,
    NodeUnreachable,
    NodeNotReady,
    NodeStarved,
    Quorum,
    NetworkPath,
    DiskFull,
    ClockSkew,
    NodeFault,
    Encryption,
    Gateway,
    RequestProxy,
    Restore,
    Volume,
    Rollout,
    JobFailed,
    JobSkipped,
    ServiceUnhealthy,
    Route,
    Maintenance,
    Certificate,
    ConnectionsDenied,
    RequestsFailing,
    LimitReached,
    Image,
    Rehearsal,
    Backup,
    NoBackup,
    Standby,
    Label,
    Webhook,
    Heartbeat,
    Exposure,
    AmbiguousName,
    Ipv6,
    Upgrade,
    NoHealthCheck,
    NodeLoss,
    /// A kind of a newer daemon.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A URL that receives notifications. Responses omit the URL, because it is a secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Receiver {
    /// `webhook` or `heartbeat`.
    pub kind: String,
    /// The URL's host.
    pub host: String,
    /// The type of a webhook, as in a `ReceiverRequest`. Empty for the heartbeat.
    #[serde(rename = "Type")]
    pub webhook_type: String,
    /// Whether the webhook also receives releases, rollbacks and reboots.
    pub events: bool,
    /// The reason why the last request to the URL has failed, or an empty string.
    pub error: String,
}

/// The body of a request that sets a receiver.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReceiverRequest {
    /// An `http` or `https` URL.
    #[serde(rename = "URL")]
    pub url: String,
    /// The type of a webhook, which selects the body of the messages: `generic`, `text`, `slack`, `discord`, `ntfy`,
    /// `google-chat`, `gotify`, `teams` or `telegram`. If it is empty, the URL and the test determine the type.
    #[serde(rename = "Type")]
    pub webhook_type: String,
    /// Whether a webhook also receives releases, rollbacks and reboots.
    #[serde(rename = "Events", skip_serializing_if = "crate::blank")]
    pub events: bool,
}

/// The names of the types of webhooks.
pub const WEBHOOK_TYPES: [&str; 9] = [
    "generic",
    "text",
    "slack",
    "discord",
    "ntfy",
    "google-chat",
    "gotify",
    "teams",
    "telegram",
];

impl Status {
    /// Returns the number of problems that are more than advice.
    pub fn broken(&self) -> usize {
        self.problems
            .iter()
            .filter(|it| it.severity > Severity::Advice)
            .count()
    }
}

impl Problem {
    /// Creates a problem of the cluster, without a start time.
    pub fn new(
        kind: ProblemKind,
        severity: Severity,
        cause: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            severity,
            cause: cause.into(),
            next: next.into(),
            ..Self::default()
        }
    }

    /// Returns the problem with `subject` as its subject.
    #[must_use]
    pub fn of(self, subject: Subject) -> Self {
        Self { subject, ..self }
    }

    /// Returns the problem followed by its consequences.
    pub fn with_consequences(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.consequences)
    }

    /// Returns the line that lists `consequence` below this problem. The line does not repeat the problem's subject.
    pub fn describe_consequence(&self, consequence: &Self) -> String {
        if consequence.subject == self.subject {
            format!("- {}", consequence.cause)
        } else {
            format!("- {consequence}")
        }
    }

    /// Returns the severity of the worst of `problems`, or of their consequences, that is about `subject`. Ignores advice.
    pub fn worst(problems: &[Self], subject: &Subject) -> Option<Severity> {
        let all = problems
            .iter()
            .flat_map(Self::with_consequences)
            .filter(|it| it.subject == *subject);
        all.map(|it| it.severity)
            .max()
            .filter(|it| *it > Severity::Advice)
    }
}

/// Formats the subject and the cause. The confidential `detail` is omitted.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.cause)
    }
}

impl SubjectKind {
    /// Returns the subject of this kind that has `name`.
    pub fn named(self, name: impl fmt::Display) -> Subject {
        Subject {
            kind: self,
            name: name.to_string(),
        }
    }
}

impl Subject {
    /// Returns the subject for the traffic from `caller` to `port` of `target`. Port 0 stands for DNS queries.
    pub fn edge(caller: impl fmt::Display, target: impl fmt::Display, port: u16) -> Self {
        let port = if port == 0 {
            String::new()
        } else {
            format!(":{port}")
        };
        SubjectKind::Edge.named(format_args!("{caller} -> {target}{port}"))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() {
            self.kind.fmt(f)
        } else {
            write!(f, "{} {}", self.kind, self.name)
        }
    }
}

/// Displays each variant as its name in JSON.
macro_rules! display_as_serialized {
    ($($name:ty),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        }
    )*};
}
display_as_serialized!(ProblemKind, Severity, SubjectKind);
