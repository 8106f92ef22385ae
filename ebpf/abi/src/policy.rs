//! Network policy: the rules of the labels `mesh.allow`, `mesh.clients` and `mesh.egress`.
//!
//! All rules are in one longest prefix match (LPM) trie, [`crate::map::POLICY_RULES`]. A key consists of a [`Scope`],
//! the ID of a service's policy and a *peer*, which is a service name, an IP address or a DNS name. A wildcard or a
//! subnet is a prefix of the peer. The programs try every matching entry, from the longest prefix to the shortest.
//!
//! The entry with an empty prefix holds the verdict for packets that match no rule. A scope without that entry allows
//! everything. `dataplane/src/policy.rs` writes the trie, and `ebpf/programs/src/policy.rs` evaluates it.

use crate::byte_order::Be32;
use crate::ipv6::{Address, Ends};

/// The peer in a [`RuleKey`], as 64 bytes in memory order. `mesh_policy::Peer::key` defines the encoding.
pub type PeerKey = [u64; 8];

/// Number of bits of a [`RuleKey`] that precede the peer, not counting `prefix_len`.
pub const HEADER_BITS: u32 = 96;
/// Number of bits in a [`PeerKey`].
pub const PEER_BITS: u32 = 512;
/// Number of bits that precede an address in a [`PeerKey`]. They hold the IP version, as a big-endian number.
pub const VERSION_BITS: u32 = 32;
/// Size in bytes of a [`RuleKey`] without `prefix_len`.
pub const KEY_DATA_LEN: usize = 76;
/// Maximum number of port ranges in a [`RuleEntry`]. During an update, an entry holds both the old and the new ranges.
pub const MAX_RANGES: usize = 32;
/// Maximum number of entries in the rule trie that can match one peer. A service name can match one wildcard entry for
/// each of its prefixes, plus one exact entry.
pub const MAX_NESTING: u32 = 66;

/// Verdict when the service has no rules for the scope being checked. The packet is allowed.
pub const UNRESTRICTED: u32 = 0;
/// Verdict for a packet that matches no rule.
pub const DENIED: u32 = 1;
/// Verdict for a packet that matches no rule, but passes because the service is in audit mode.
pub const AUDITED: u32 = 2;
/// Verdict of a [`PolicyQuery`] for an endpoint that the node does not know.
pub const UNKNOWN_ENDPOINT: u32 = 3;
/// ID of the implicit rule that lets the tasks of one service connect to each other. Any verdict from this value
/// upwards is the ID of the rule that allowed the packet.
pub const SAME_SERVICE: u32 = 4;

/// The kind of peer that a rule describes.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Calling services (`mesh.allow`).
    Allow = 1,
    /// Source addresses of the clients of published ports (`mesh.clients`).
    Clients = 2,
    /// Destination addresses outside the cluster (`mesh.egress`).
    Egress = 3,
    /// DNS names of destinations outside the cluster (`mesh.egress`).
    Domains = 4,
    /// The rules of [`Self::Domains`], keyed by rule ID instead of by name. An open flow stays allowed as long as the
    /// rule that admitted it exists here, even if the flow's destination has been evicted from
    /// [`crate::map::RESOLVED_ADDRESSES`].
    DomainRules = 5,
}

shared! {
    /// Key of [`crate::map::POLICY_RULES`], in the layout of the kernel's `struct bpf_lpm_trie_key`.
    pub struct RuleKey: 80 {
        /// Number of significant bits after this field.
        pub prefix_len: u32,
        /// Discriminant of a [`Scope`].
        pub scope: u32,
        /// ID of the service's policy.
        pub policy: u64,
        pub peer: PeerKey,
    }

    /// The ports that one rule allows.
    pub struct PortRange: 12 {
        /// ID of the rule.
        pub rule: u32,
        /// IP protocol number, or 0 for all protocols.
        pub protocol: u32,
        /// Lowest port, in host byte order.
        pub first: u16,
        /// Highest port, in host byte order.
        pub last: u16,
    }

    /// Value of [`crate::map::POLICY_RULES`]: the rules for one peer or prefix.
    pub struct RuleEntry: 396 {
        /// Copy of [`RuleKey::prefix_len`]. It is stored here because an LPM lookup does not return the matching key.
        pub prefix_len: u32,
        /// Verdict for packets that match no rule. It is [`DENIED`] or [`AUDITED`] in the entry with the empty prefix,
        /// and 0 in all other entries.
        pub default: u32,
        /// Number of used elements of `ranges`.
        pub count: u32,
        pub ranges: [PortRange; MAX_RANGES],
    }

    /// Key of [`crate::map::POLICY_COUNTERS`].
    pub struct CounterKey: 16 {
        /// ID of the service's policy.
        pub policy: u64,
        /// The policy label that produced the verdict, as a [`Scope`] discriminant. The DNS server uses
        /// [`Scope::Domains`] to count refused queries.
        pub scope: u32,
        /// [`DENIED`], [`AUDITED`] or the ID of a rule.
        pub verdict: u32,
    }

    /// Key of [`crate::map::RESOLVED_ADDRESSES`].
    pub struct ResolvedKey: 24 {
        /// Policy ID of the service whose DNS query returned the address.
        pub policy: u64,
        /// The address. An IPv4 address has its [mapped](Address::mapped) form.
        pub address: Address,
    }

    /// Value of [`crate::map::RESOLVED_ADDRESSES`].
    pub struct ResolvedNames: 256 {
        /// The DNS names that most recently resolved to the address, newest first. Unused elements are zero.
        pub names: [PeerKey; 4],
    }

    /// Key of [`crate::map::PINGS`].
    pub struct PingKey: 16 {
        /// Policy ID of the service that sent the echo request.
        pub policy: u64,
        /// Endpoint ID of the destination.
        pub target: u32,
        /// Padding; always zero.
        pub reserved: u32,
    }

    /// The input of [`crate::program::POLICY_VERDICT`]: the first packet of a connection.
    pub struct PolicyQuery: 120 {
        /// ID of the local endpoint whose policy applies. This is the source for egress, and otherwise the target.
        pub endpoint: u32,
        /// Endpoint ID of the calling task, or 0 if the packet arrives through a published port or is egress traffic.
        pub caller: u32,
        /// Source address of a packet to a published port.
        pub src: Be32,
        /// Destination address of an egress packet, or of a packet to a published port.
        pub dst: Be32,
        /// The policy label to evaluate, as a [`Scope`] discriminant.
        pub scope: u32,
        /// Destination port after NAT, in host byte order.
        pub port: u16,
        /// IP protocol number.
        pub protocol: u16,
        /// Key of the calling service if the caller has no endpoint, and otherwise all zeros.
        pub service: PeerKey,
        /// The full forms of `src` and `dst`, in this order, if they are handles.
        pub ends: Ends,
    }
}

/// Offset of the [`PolicyQuery`] in the frame on which [`crate::program::POLICY_VERDICT`] runs, in bytes.
pub const QUERY_OFFSET: usize = 16;

/// Converts the 64 bytes of a peer to a [`PeerKey`].
pub fn peer_key(bytes: &[u8; 64]) -> PeerKey {
    core::array::from_fn(|word| u64::from_ne_bytes(bytes.as_chunks().0[word]))
}

impl RuleKey {
    /// Creates the key for the first `bits` bits of `peer`.
    pub const fn new(policy: u64, scope: Scope, peer: PeerKey, bits: u32) -> Self {
        Self {
            prefix_len: HEADER_BITS + bits,
            scope: scope as u32,
            policy,
            peer,
        }
    }

    /// Returns the bytes that follow `prefix_len`.
    pub fn data(&self) -> [u8; KEY_DATA_LEN] {
        let mut data = [0; KEY_DATA_LEN];
        data[..4].copy_from_slice(&self.scope.to_ne_bytes());
        data[4..12].copy_from_slice(&self.policy.to_ne_bytes());
        data[12..].copy_from_slice(self.peer.map(u64::to_ne_bytes).as_flattened());
        data
    }

    /// Builds a key from its prefix length and the bytes that [`Self::data`] returns.
    pub fn from_data(prefix_len: u32, data: &[u8; KEY_DATA_LEN]) -> Self {
        let bytes = |from: usize| core::array::from_fn(|at| data[from + at]);
        let scope = u32::from_ne_bytes([data[0], data[1], data[2], data[3]]);
        let peer = core::array::from_fn(|word| u64::from_ne_bytes(bytes(12 + word * 8)));
        Self {
            prefix_len,
            scope,
            policy: u64::from_ne_bytes(bytes(4)),
            peer,
        }
    }
}
