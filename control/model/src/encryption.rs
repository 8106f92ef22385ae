//! Cluster-wide encryption of the traffic between nodes.
//!
//! The user turns encryption on or off in the cluster's spec. The leader then moves the cluster through the [`Stage`]s.
//! Nodes in neighbouring stages accept each other's packets, so a switch loses no traffic.

use std::net::IpAddr;

use minicbor::{Decode, Encode};

/// The UDP port of the tunnel.
pub const TUNNEL_PORT: u16 = 7946;

/// Maximum number of candidate addresses, and of unreachable peers, that a node reports.
pub const REPORTED_MAX: usize = 8;

/// The first octet of every assigned number. RFC 1112 section 4 reserves the range.
pub const NUMBER_PREFIX: u8 = 240;

/// A step in the cycle that turns encryption on and off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Stage {
    /// Only encrypted networks use the tunnel.
    #[default]
    #[n(0)]
    Off,
    /// Nodes send plaintext, accept both kinds of traffic, and test the tunnels.
    #[n(1)]
    Preparing,
    /// Nodes send through the tunnel and accept both kinds of traffic.
    #[n(2)]
    Encrypting,
    /// Nodes send through the tunnel and refuse plaintext.
    #[n(3)]
    On,
    /// Nodes send through the tunnel, accept both kinds of traffic, and test the VXLAN paths.
    #[n(4)]
    Releasing,
    /// Nodes send plaintext and accept both kinds of traffic.
    #[n(5)]
    Decrypting,
}

impl Stage {
    /// Returns whether nodes send all task traffic through the tunnel.
    pub fn encrypts(self) -> bool {
        matches!(self, Self::Encrypting | Self::On | Self::Releasing)
    }

    pub fn refuses_plaintext(self) -> bool {
        self == Self::On
    }

    /// Returns whether nodes test the paths that the next stage will use.
    pub fn tests_paths(self) -> bool {
        matches!(self, Self::Preparing | Self::Releasing)
    }

    /// Returns the next stage on the way to `On` if `is_wanted`, and to `Off` otherwise. `is_complete` specifies
    /// whether all nodes have completed this stage.
    ///
    /// A step that changes what nodes send, or makes them accept less, waits for all nodes. The other steps do not, so
    /// a switch that is stuck can always be reversed.
    #[must_use]
    pub fn next(self, is_wanted: bool, is_complete: bool) -> Self {
        match (self, is_wanted, is_complete) {
            (Self::Off | Self::Decrypting, true, _) => Self::Preparing,
            (Self::Preparing, true, true) | (Self::Releasing, true, _) => Self::Encrypting,
            (Self::Encrypting, true, true) => Self::On,
            (Self::On | Self::Encrypting, false, _) => Self::Releasing,
            (Self::Releasing, false, true) | (Self::Preparing, false, _) => Self::Decrypting,
            (Self::Decrypting, false, true) => Self::Off,
            _ => self,
        }
    }

    /// Returns the name that engine labels and the API use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Preparing => "preparing",
            Self::Encrypting => "encrypting",
            Self::On => "on",
            Self::Releasing => "releasing",
            Self::Decrypting => "decrypting",
        }
    }
}

/// Returns whether `address` is in 240.0.0.0/8, from which the leader assigns node numbers.
pub fn is_assigned_number(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.octets()[0] == NUMBER_PREFIX)
}

/// A property of a node's addresses that calls for encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("the address {0} is public")]
    Public(IpAddr),
    #[error("the data path address {0} is an IPv6 address")]
    Ipv6(IpAddr),
    #[error("the node is behind NAT (the manager sees it as {0})")]
    Nat(IpAddr),
}

impl Reason {
    /// Returns the reason to encrypt a cluster that has a node with these advertise and data path addresses.
    pub fn of(addr: IpAddr, data_path_addr: IpAddr) -> Option<Self> {
        let public = [addr, data_path_addr]
            .into_iter()
            .find(|it| is_public(*it))
            .map(Self::Public);
        public.or(data_path_addr.is_ipv6().then_some(Self::Ipv6(data_path_addr)))
    }
}

/// Returns whether `address` is a globally reachable unicast address (RFC 6890).
pub fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let is_special = matches!(
                address.octets(),
                [0 | 127 | 224.., ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            !(is_special || address.is_private() || address.is_link_local() || address.is_documentation())
        }
        IpAddr::V6(address) => {
            let [first, second, ..] = address.segments();
            (0x2000..0x3fff).contains(&first) && (first, second) != (0x2001, 0xdb8)
        }
    }
}
