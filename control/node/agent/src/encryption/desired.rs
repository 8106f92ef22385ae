//! Computes this node's settings for encrypted overlay networks from the assignments that the managers send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use mesh_core::assignment::{AssignmentSet, PeerView};
use mesh_core::version::ClusterVersion;
use mesh_encryption::PublicKey;

use crate::facts::NodeFacts;

const FRAMING_VERSION: ClusterVersion = 3;

/// The encryption settings of a node that has an encrypted network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredEncryption {
    /// This node's data path address.
    pub address: Ipv4Addr,
    /// This node's underlay MTU (`NodeFacts::path_mtu`), in bytes. It is used for peers whose path MTU is unknown.
    pub mtu: u16,
    /// This node's public keys, as the managers currently distribute them.
    pub distributed_keys: Vec<PublicKey>,
    /// Public keys of the peers that have tasks in this node's encrypted networks, by data path address.
    pub peers: BTreeMap<Ipv4Addr, Vec<PublicKey>>,
    /// Whether a node may be too old for probes through the tunnel, and for the other messages of cluster version 3.
    pub is_legacy: bool,
}

impl DesiredEncryption {
    /// Returns the settings for `node`, or `None` if it has no encrypted network or its data path address is not IPv4.
    pub fn of(set: &AssignmentSet, node: &NodeFacts) -> Option<Self> {
        let IpAddr::V4(address) = node.data_path_addr else { return None };
        set.networks.values().find(|network| network.encrypted)?;
        let endpoints = set
            .endpoints
            .values()
            .filter(|view| set.networks.get(&view.network).is_some_and(|it| it.encrypted));
        // Two nodes can have the same address if a machine leaves the cluster and rejoins with a new node ID. Sort live
        // nodes last, so that a live node's keys overwrite the other node's keys in `peers`.
        let nodes: BTreeSet<_> = endpoints.map(|view| (!view.node_is_away, view.node)).collect();
        let peers =
            nodes.iter().filter_map(|(_, id)| set.peers.get(id)).filter_map(|peer| match peer.address {
                IpAddr::V4(at) if at != address => Some((at, keys(peer))),
                _ => None,
            });
        let distributed_keys = set.peers.get(&node.id).map(keys).unwrap_or_default();
        let is_legacy = set.role_spec.cluster_version < FRAMING_VERSION;
        Some(Self { address, mtu: node.path_mtu, distributed_keys, peers: peers.collect(), is_legacy })
    }
}

fn keys(peer: &PeerView) -> Vec<PublicKey> {
    peer.public_keys.iter().filter_map(|text| PublicKey::parse(text)).collect()
}
