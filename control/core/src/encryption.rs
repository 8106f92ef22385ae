//! Cluster-wide encryption of the traffic between nodes.
//!
//! The user turns encryption on or off in the cluster's spec. The leader then moves the cluster through the [`Stage`]s.
//! Nodes in neighbouring stages accept each other's packets, so a switch loses no traffic.

use std::net::IpAddr;

use minicbor::{Decode, Encode};

/// Maximum number of candidate addresses, and of unreachable peers, that a node reports.
pub const REPORTED_MAX: usize = 8;

/// The first octet of every assigned number. RFC 1112 section 4 reserves the range.
const NUMBER_PREFIX: u8 = 240;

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
    const ALL: [Self; 6] =
        [Self::Off, Self::Preparing, Self::Encrypting, Self::On, Self::Releasing, Self::Decrypting];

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

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| stage.name() == name)
    }
}

/// Returns whether `address` is in 240.0.0.0/8, from which the leader assigns node numbers.
pub fn is_assigned_number(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.octets()[0] == NUMBER_PREFIX)
}
