//! Transport ports and protocols.

use std::fmt;
use std::num::NonZeroU16;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A transport protocol for published ports.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum Protocol {
    /// TCP (RFC 9293).
    #[n(0)]
    Tcp,
    /// UDP (RFC 768).
    #[n(1)]
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// A port number from 1 to 65535, in host byte order.
pub type Port = NonZeroU16;

/// The range from which a published port is allocated if the spec does not specify one.
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// The set of nodes on which a port is published.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, Encode, Decode,
)]
pub enum PublishMode {
    /// Every node accepts traffic and load-balances it through the routing mesh.
    #[default]
    #[n(0)]
    Ingress,
    /// Only nodes that run a task of the service accept traffic, and they deliver it directly to that task.
    #[n(1)]
    Host,
}

/// A published port as requested in a service spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PublishedPort {
    /// The port that clients connect to on a node. `None` allocates one from [`DYNAMIC_PORTS`].
    #[n(0)]
    pub published: Option<Port>,
    /// Port that the task listens on.
    #[n(1)]
    pub target: Port,
    #[n(2)]
    pub protocol: Protocol,
    /// Whether the port is published on every node, or only on nodes that run one of the service's tasks.
    #[n(3)]
    pub mode: PublishMode,
}
