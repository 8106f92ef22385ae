//! The kinds of network in which a lab node can be placed, with their addresses and their routers' rules.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::layout::{NodeName, UPLINK};

/// The way in which a site is connected to the rest of the lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum SiteKind {
    /// 1:1 NAT, as in a public cloud
    OneToOne,
    /// A home router, which keeps source ports and drops unsolicited packets
    Home,
    /// A router that picks a random source port for each destination and drops unsolicited packets
    RandomPorts,
    /// A network without IPv4
    Ipv6,
}

impl fmt::Display for SiteKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value()
            .map_or(Ok(()), |value| f.pad(value.get_name()))
    }
}

/// A separate network that contains one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub kind: SiteKind,
    /// The site's address on the lab's bridge. An IPv6 site uses the [`ipv6_address`] of this address instead.
    pub address: Ipv4Addr,
}

/// The addresses in the /24 subnet behind a site's router.
#[derive(Debug, Clone, Copy)]
pub struct PrivateNetwork {
    pub router: Ipv4Addr,
    pub node: Ipv4Addr,
}

impl SiteKind {
    /// Returns the network between `node` and its router, or `None` if this kind of site has no router.
    pub fn private_network(self, node: NodeName) -> Option<PrivateNetwork> {
        let (router, node) = match self {
            Self::OneToOne => ([172, 31, 0, 1], [172, 31, 0, node.address().octets()[3]]),
            Self::Home | Self::RandomPorts => ([192, 168, 1, 1], [192, 168, 1, 10]),
            Self::Ipv6 => return None,
        };
        Some(PrivateNetwork {
            router: router.into(),
            node: node.into(),
        })
    }
}

impl Site {
    /// Returns the source address that other machines see in the site's packets.
    pub fn public_address(self) -> IpAddr {
        if self.kind == SiteKind::Ipv6 {
            ipv6_address(self.address).into()
        } else {
            self.address.into()
        }
    }

    /// Returns the nftables script of the site's router. `private` is the address of the node behind the router.
    pub(crate) fn router_rules(self, private: Ipv4Addr) -> String {
        let public = self.address;
        let inbound = if self.kind == SiteKind::OneToOne {
            format!("type nat hook prerouting priority -100; ip daddr {public} dnat to {private}")
        } else {
            // A dropped packet leaves no conntrack entry, so it cannot occupy the port that the node is about to use.
            format!("type filter hook prerouting priority 0; iifname {UPLINK} ct state new,invalid drop")
        };
        let ports = if self.kind == SiteKind::RandomPorts {
            "fully-random"
        } else {
            ""
        };
        format!(
            "flush ruleset
            table ip router {{
                chain inbound {{ {inbound}; }}
                chain transit {{ type filter hook forward priority 0; ct state invalid drop; }}
                chain outbound {{
                    type nat hook postrouting priority 100; ip saddr {private} snat to {public} {ports}
                }}
            }}"
        )
    }
}

/// Returns the IPv6 address (RFC 3849) that belongs to an IPv4 address on the lab's bridge. Both end in the same digits,
/// such as `2001:db8::11` and `192.0.2.11`.
pub fn ipv6_address(address: Ipv4Addr) -> Ipv6Addr {
    let host = u16::from(address.octets()[3]);
    Ipv6Addr::new(
        0x2001,
        0xdb8,
        0,
        0,
        0,
        0,
        0,
        host / 100 * 0x100 + host / 10 % 10 * 0x10 + host % 10,
    )
}
