//! The settings that meshd sends to the encryption server. [`mesh_helper::protocol`] defines the framing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::keys::{PrivateKey, PublicKey};

/// Name of the hidden meshd subcommand that runs the encryption server.
pub const SUBCOMMAND: &str = "encryption-server";

/// Version of the control protocol. Increment it when [`Settings`] or the reply changes.
pub const PROTOCOL: u16 = 5;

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
    /// The nodes to keep a tunnel to, by number.
    #[n(1)]
    pub peers: BTreeMap<Ipv4Addr, PeerSettings>,
    /// The peers that may relay this node's datagrams and report the addresses of other peers.
    #[n(2)]
    pub relays: Vec<Ipv4Addr>,
    /// Whether this node relays datagrams between its peers.
    #[n(3)]
    pub is_relay: bool,
    /// The address from which to contact the peers, or `None` to let the kernel select it.
    #[n(4)]
    pub source: Option<IpAddr>,
    /// This node's encoded withdrawal report ([`mesh_abi::probe::WithdrawalReport`]), which its probes and replies carry.
    #[n(5)]
    pub withdrawals: Option<Vec<u8>>,
}

/// Settings for one peer node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PeerSettings {
    /// Public keys of the peer, newest first. If this is empty, nothing is sent to the peer.
    #[n(0)]
    pub keys: Vec<PublicKey>,
    /// Upper limit of the path MTU to the peer, in bytes.
    #[n(1)]
    pub mtu: u16,
    /// The addresses at which the peer may be reachable. The first wins among equally fast addresses.
    #[n(2)]
    pub candidates: Vec<IpAddr>,
}

/// The state of the tunnel to each peer, by number.
pub type Status = BTreeMap<Ipv4Addr, PeerStatus>;

/// The state of the tunnel to one peer. The measurements are `None` unless the tunnel is up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct PeerStatus {
    #[n(0)]
    pub liveness: Liveness,
    #[n(1)]
    pub route: Option<Route>,
    #[n(2)]
    pub round_trip: Option<Duration>,
    /// The size of the largest outer IP packet that has recently arrived, in bytes.
    #[n(3)]
    pub mtu: Option<u16>,
    /// The encoded withdrawal report in the peer's latest probe or reply.
    #[n(4)]
    pub withdrawals: Option<Vec<u8>>,
}

impl PeerStatus {
    pub fn is_up(&self) -> bool {
        self.liveness == Liveness::Up
    }
}

/// The result of the probes through a tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Liveness {
    /// The peer has not replied since this server started.
    #[default]
    #[n(0)]
    Unknown,
    /// Packets arrive in both directions.
    #[n(1)]
    Up,
    /// The tunnel has stopped working in at least one direction.
    #[n(2)]
    Lost,
}

/// The destination of the datagrams for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Route {
    /// The address of the peer, or of its NAT.
    #[n(0)]
    Direct(#[n(0)] SocketAddr),
    /// The number of the manager that forwards the datagrams.
    #[n(1)]
    Relayed(#[n(0)] Ipv4Addr),
}
