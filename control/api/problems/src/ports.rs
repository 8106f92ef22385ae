//! The result of a node's test of a gateway's port, which the node sends to the leader.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum time for a connection to be established. It covers two retransmissions of the SYN.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);

/// The outcome of a connection from another node. The texts give the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortState {
    Reachable,
    Blocked(String),
    NotChecked(String),
}
