//! Whom this node encrypts for. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use mesh_core::assignment::{AssignmentSet, PeerView};
use mesh_encryption::PublicKey;

use crate::facts::NodeFacts;

/// What a node needs that has an encrypted network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredEncryption {
    /// Address that its tunnels end at.
    pub address: Ipv4Addr,
    /// Largest IP packet of its uplinks.
    pub mtu: u16,
    /// Its own keys, as the managers tell them to all.
    pub told: Vec<PublicKey>,
    /// The keys of the nodes that have tasks in such networks of its own.
    pub peers: BTreeMap<Ipv4Addr, Vec<PublicKey>>,
}

impl DesiredEncryption {
    /// `None` without such a network.
    pub fn of(set: &AssignmentSet, node: &NodeFacts) -> Option<Self> {
        let IpAddr::V4(address) = node.data_path_addr else { return None };
        set.networks.values().find(|network| network.encrypted)?;
        let endpoints = set
            .endpoints
            .values()
            .filter(|view| set.networks.get(&view.network).is_some_and(|it| it.encrypted));
        // Of a machine that has joined again, the node that is there comes last, and counts.
        let nodes: BTreeSet<_> = endpoints.map(|view| (!view.node_is_away, view.node)).collect();
        let peers =
            nodes.iter().filter_map(|(_, id)| set.peers.get(id)).filter_map(|peer| match peer.address {
                IpAddr::V4(at) if at != address => Some((at, keys(peer))),
                _ => None,
            });
        let told = set.peers.get(&node.id).map(keys).unwrap_or_default();
        Some(Self { address, mtu: node.path_mtu, told, peers: peers.collect() })
    }
}

fn keys(peer: &PeerView) -> Vec<PublicKey> {
    peer.public_keys.iter().filter_map(|text| PublicKey::parse(text)).collect()
}
