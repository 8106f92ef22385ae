//! The network paths between nodes.

use serde::{Deserialize, Serialize};

use crate::blank;

/// The way in which task traffic reaches another node: `Direct`, `Relayed`, `Unreachable` or `Unknown`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRoute {
    Direct,
    /// A manager forwards the encrypted packets.
    Relayed,
    Unreachable,
    /// The path has not been checked.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The result of probing the network path to another node and back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeerPath {
    /// The peer's number, which is its data path address or an assigned address in 240.0.0.0/8.
    pub address: String,
    /// The peer's hostname. Only managers set it.
    pub peer: String,
    /// The peer's node ID. Only managers set it.
    #[serde(rename = "PeerID", skip_serializing_if = "blank")]
    pub peer_id: String,
    /// The way in which task traffic reaches the peer.
    pub route: PathRoute,
    /// The UDP address to which a direct, encrypted path leads.
    #[serde(skip_serializing_if = "blank")]
    pub endpoint: String,
    /// The hostname of the manager on a relayed path. A worker reports the manager's number.
    #[serde(skip_serializing_if = "blank")]
    pub relay: String,
    /// Path MTU in bytes, including the tunnel headers, or 0 if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u16,
    /// Round-trip time in nanoseconds, or 0 if no probe was answered.
    pub round_trip: u64,
    /// Whether the encrypted tunnel to the peer works. Null if the two nodes have no tunnel.
    pub encrypted: Option<bool>,
    /// Whether the node encrypts all task traffic to the peer. Null if unknown.
    pub encrypts_all: Option<bool>,
    /// Descriptions of problems with this path.
    pub problems: Vec<String>,
}

impl PeerPath {
    /// Returns the peer's hostname, or its number if the hostname is not known.
    pub fn peer_name(&self) -> &str {
        if self.peer.is_empty() {
            &self.address
        } else {
            &self.peer
        }
    }

    /// Names the peer and its address. A number from 240.0.0.0/8 is internal, and appears only if the name is unknown.
    pub fn describe_peer(&self) -> String {
        if self.peer.is_empty() || self.address.starts_with("240.") {
            self.peer_name().to_owned()
        } else {
            format!("{} ({})", self.peer, self.address)
        }
    }

    /// Describes the route, such as `relayed via n1`.
    pub fn route_text(&self) -> String {
        match self.route {
            PathRoute::Direct => "direct".to_owned(),
            PathRoute::Relayed => format!("relayed via {}", self.relay),
            PathRoute::Unreachable => "unreachable".to_owned(),
            PathRoute::Unknown => "unknown".to_owned(),
        }
    }

    /// Returns the MTU, or `-` if it has not been measured.
    pub fn mtu_text(&self) -> String {
        if self.mtu == 0 {
            "-".to_owned()
        } else {
            self.mtu.to_string()
        }
    }

    /// Describes whether task traffic is encrypted. `partly` means that only encrypted networks use the tunnel.
    pub fn encrypted_text(&self) -> &'static str {
        match (self.encrypts_all, self.encrypted) {
            (Some(true), _) => "yes",
            (Some(false), Some(_)) => "partly",
            (Some(false), None) => "no",
            (None, _) => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assigned_number_is_shown_only_without_name() {
        let shown = |name: &str| {
            PeerPath {
                peer: name.into(),
                address: "240.0.0.1".into(),
                ..PeerPath::default()
            }
            .describe_peer()
        };
        assert_eq!([shown("n2"), shown("")], ["n2", "240.0.0.1"]);
    }
}
