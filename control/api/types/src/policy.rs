//! Types of the `/mesh/v1` routes for network policy.

use serde::{Deserialize, Serialize};

use crate::blank;

/// Returns the warning for a rule of `mesh.allow` that names a service which does not exist.
pub fn unknown_caller_warning(service: &str) -> String {
    format!(
        "warning: mesh.allow names service {service}, which does not exist yet; in a stack, a full service name \
         starts with /"
    )
}

/// The network policy of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyReport {
    /// The default action for connections to a service that has no `mesh.allow` label: `allow`, `audit` or `deny`.
    pub default: String,
    /// The rules of all services, sorted by service name.
    pub rules: Vec<PolicyRule>,
    /// One warning for each node whose policy counters could not be read.
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Vec<String>,
}

/// A network policy rule, or a label's default action for traffic that matches none of its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyRule {
    /// Name of the service whose label defines the rule.
    pub service: String,
    /// The label that defines the rule: `mesh.allow`, `mesh.clients` or `mesh.egress`.
    pub label: String,
    /// The text of the rule, with full service names. Empty in the entry that counts traffic not matched by any rule.
    pub rule: String,
    /// The action applied to matching traffic: `allow`, `audit` or `deny`.
    pub action: String,
    /// Number of connections that the rule has allowed, or number of packets and DNS queries that matched no rule.
    /// The gateway counts requests. A node discards its count when it no longer runs a task of the service.
    pub count: u64,
}

/// The result of one of the checks that determine whether a connection would succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConnectionCheck {
    /// The name of the check: `dns`, `network`, `backends`, `path`, `policy`, `response`, `listener` or `history`. A URL
    /// also has `gateway`, `firewall`, `route` and `certificate`. `hold` replaces a failed check while the connection
    /// would wait for a task.
    pub check: String,
    /// The outcome of the check.
    pub status: CheckStatus,
    /// The finding, as human-readable text.
    pub detail: String,
    /// A suggested command or configuration change that fixes or diagnoses the finding.
    #[serde(skip_serializing_if = "blank")]
    pub fix: String,
}

/// The outcome of a connection check: `Ok`, `Note` (something may stop some clients), `Degraded` (some traffic fails),
/// `Held`, `Failed`, `NotChecked`, or `Aborted` (the node at which the connection starts did not respond).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckStatus {
    Ok,
    Note,
    Degraded,
    Held,
    Failed,
    Aborted,
    #[default]
    #[serde(other)]
    NotChecked,
}

impl CheckStatus {
    /// Returns the word that `meshctl explain` prints.
    pub fn text(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Degraded => "DEGRADED",
            Self::Held => "HELD",
            Self::Failed => "FAILED",
            Self::Aborted | Self::NotChecked => "not checked",
        }
    }

    /// Returns whether `meshctl explain` exits with status 1.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Degraded | Self::Held | Self::Failed | Self::Aborted)
    }
}
