//! Types of the `/mesh/v1` routes for network policy.

use serde::{Deserialize, Serialize};

use crate::blank;

/// Service label that selects whether network policy is enforced or only audited.
pub const POLICY_LABEL: &str = "mesh.policy";
/// Cluster label that holds the default for services without `mesh.allow`.
pub const DEFAULT_POLICY_LABEL: &str = "mesh.default-policy";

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
    /// The treatment of connections to a service without `mesh.allow`: `allow`, `audit` or `deny`.
    pub default: String,
    /// The rules of all services, sorted by service name.
    pub rules: Vec<PolicyRule>,
    /// One message for each node whose counts are missing.
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Vec<String>,
}

/// A rule of network policy, or the treatment of the traffic that matches no rule of a label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyRule {
    /// Name of the service that has the label.
    pub service: String,
    /// `mesh.allow`, `mesh.clients` or `mesh.egress`.
    pub label: String,
    /// The rule with full service names. Empty for the traffic that matches no rule.
    pub rule: String,
    /// `allow`, `audit` or `deny`.
    pub action: String,
    /// Number of connections that the rule has allowed, or number of packets and DNS queries that matched no rule. A
    /// node's share is lost when the service's last task leaves the node.
    pub count: u64,
}

/// One check of whether a connection would succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConnectionCheck {
    /// `dns`, `network`, `backends`, `path`, `policy` or `listener`.
    pub check: String,
    /// Whether the check found no obstacle.
    pub passed: bool,
    /// The finding, as human-readable text.
    pub detail: String,
    /// The command or change that removes the obstacle, if one is known.
    #[serde(skip_serializing_if = "blank")]
    pub fix: String,
}
