//! The settings that meshd sends to the encryption server. [`mesh_helper::protocol`] defines the framing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use minicbor::{Decode, Encode};

use crate::keys::{PrivateKey, PublicKey};

/// Name of the hidden meshd subcommand that runs the encryption server.
pub const SUBCOMMAND: &str = "encryption-server";

/// Version of the control protocol. Increment it when [`Settings`] or the reply changes.
pub const PROTOCOL: u16 = 2;

/// Keys and peers of the encryption server.
///
/// A node keeps its previous key after a rotation, because other nodes may not know the new key yet. The server accepts
/// packets for any pair of a local key and a peer's key. It sends with the newest pair that has an established session.
/// A rotation therefore loses no packets, regardless of the order in which the nodes learn the new key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Settings {
    /// Private keys of this node, newest first.
    #[n(0)]
    pub keys: Vec<PrivateKey>,
    /// Nodes that share an encrypted network with this node, keyed by data path address.
    #[n(1)]
    pub peers: BTreeMap<Ipv4Addr, PeerSettings>,
}

/// Settings for one peer node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PeerSettings {
    /// Public keys of the peer, newest first. If this is empty, nothing is sent to the peer.
    #[n(0)]
    pub keys: Vec<PublicKey>,
    /// Path MTU to the peer, in bytes.
    #[n(1)]
    pub mtu: u16,
    /// Whether the peer may predate cluster version 3, and so understand only frames that are sent in pieces.
    #[n(2)]
    pub is_legacy: bool,
}
