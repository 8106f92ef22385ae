//! The results of policy checks, which the eBPF programs, the DNS server and the gateway count.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Label, Rule};

/// The result of checking a connection against network policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
pub enum Verdict {
    /// The policy label is not in effect, so the connection is allowed.
    #[n(0)]
    Unrestricted,
    /// The connection is allowed because both tasks belong to the same service.
    #[n(1)]
    SameService,
    /// The rule allows the connection.
    #[n(2)]
    Allowed(#[n(0)] Rule),
    /// No rule allows the connection, but it passes because the service is in audit mode.
    #[n(3)]
    Audited,
    /// No rule allows the connection.
    #[n(4)]
    Denied,
}

/// The number of times that one of a service's network policy labels has produced a given verdict on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PolicyCount {
    /// Name of the service.
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub label: Label,
    #[n(2)]
    pub verdict: Verdict,
    /// For allowed traffic, the number of new connections. For violations, the number of packets and refused DNS
    /// queries. The gateway counts requests.
    #[n(3)]
    pub count: u64,
}
