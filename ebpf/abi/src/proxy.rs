//! Steering of TCP connections through the node's request proxy.
//!
//! The proxy serves all networks from one namespace, in which *aliases* from 240.0.0.0/4 identify callers and frontends.
//! Each connection is an ordinary flow, whose entry for the proxy's packets is keyed under [`PROXY_VNI`].
//!
//! | Flow kind | In the caller's network | In the proxy's namespace |
//! |---|---|---|
//! | `ToProxy` | caller to VIP and port | inbound alias to frontend alias and [`PROXY_PORT`] |
//! | `FromProxy` | caller to task and port | outbound alias to task and port |
//!
//! A caller's aliases contain the index of its host-side veth. That index survives a restart of the daemon, and the
//! kernel does not reuse it.

use crate::byte_order::{Be16, Be32};
use crate::net::GATEWAY_ENDPOINTS;
use crate::policy::PeerKey;

/// Endpoint ID of the proxy's veth on every node.
pub const PROXY_ENDPOINT: u32 = GATEWAY_ENDPOINTS - 1;
/// VNI of the proxy's namespace. It does not fit in a VXLAN header.
pub const PROXY_VNI: u32 = 0x01ff_ffff;
/// TCP port on which the proxy listens.
pub const PROXY_PORT: u16 = 4140;
/// Address of the proxy's veth, 242.0.0.2.
pub const PROXY_ADDRESS: Be32 = Be32::new(0xf200_0002);
/// Gateway of the proxy's namespace, 242.0.0.1, which is the source of ICMP errors.
pub const PROXY_GATEWAY: Be32 = Be32::new(0xf200_0001);

/// First address of the frontend aliases, 241.0.0.0/8.
pub const FRONTEND_ALIASES: u32 = 0xf100_0000;
/// First address of the aliases from which callers connect to the proxy, 244.0.0.0/6.
pub const INBOUND_ALIASES: u32 = 0xf400_0000;
/// First address of the aliases from which the proxy connects to tasks, 248.0.0.0/6.
pub const OUTBOUND_ALIASES: u32 = 0xf800_0000;
/// The lowest interface index that has no aliases.
pub const ALIASED_INTERFACES: u32 = (1 << 26) - 1;

/// Capacity of [`crate::map::PROXIED_PORTS`].
pub const PROXIED_PORTS_LEN: u32 = 1_024;
/// Capacity of [`crate::map::PROXY_TARGETS`], which also holds recently removed ports.
pub const PROXY_TARGETS_LEN: u32 = 2 * PROXIED_PORTS_LEN;

shared! {
    /// Key of [`crate::map::PROXIED_PORTS`]: a TCP port of a VIP.
    pub struct ProxiedKey: 12 {
        pub vni: u32,
        pub address: Be32,
        pub port: Be16,
        /// Padding; always zero.
        pub reserved: u16,
    }

    /// Value of [`crate::map::PROXIED_PORTS`].
    pub struct ProxiedPort: 16 {
        /// Address by which the proxy identifies the frontend.
        pub alias: Be32,
        /// ID (`ip netns list-id`) of the proxy's namespace in the node's namespace.
        pub netns: i32,
        /// ID of the network policy of the VIP's service, or 0.
        pub policy: u64,
    }

    /// Key of [`crate::map::PROXY_TARGETS`]: a TCP port of a service's tasks in one network.
    pub struct ProxyTarget: 72 {
        /// Name of the service, as in [`crate::net::Endpoint::service`].
        pub service: PeerKey,
        pub vni: u32,
        pub port: Be16,
        /// Padding; always zero.
        pub reserved: u16,
    }
}
