//! Decides which traffic this node encrypts, and computes the tunnels that it needs from the managers' assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use mesh_dataplane::Withdrawals;
use mesh_dataplane::desired::Encryption;
use mesh_encryption::{PeerSettings, PublicKey, Settings};
use mesh_model::assignment::{AssignmentSet, EndpointView, PeerView};
use mesh_model::encryption::Stage;
use mesh_model::id::{NetworkId, NodeId};
use mesh_model::object::GATEWAY_NETWORK;

use crate::network::facts::{LocalTask, NodeFacts};

fn is_encrypted(set: &AssignmentSet, network: NetworkId) -> bool {
    set.networks.get(&network).is_some_and(|view| view.encrypted)
}

/// Returns whether an endpoint's traffic must be encrypted even while the cluster's encryption is off.
pub(crate) fn is_protected(set: &AssignmentSet, view: &EndpointView) -> bool {
    view.is_encrypted || is_encrypted(set, view.network)
}

/// Returns [`is_protected`] for a local task's endpoint in `network`, which the managers may no longer list.
pub(crate) fn is_protected_here(set: &AssignmentSet, task: &LocalTask, network: NetworkId) -> bool {
    if network == GATEWAY_NETWORK {
        return set.networks.values().any(|view| view.ingress && view.encrypted)
            || task.endpoints.iter().any(|it| is_encrypted(set, it.network));
    }
    let is_published = set.networks.get(&network).is_some_and(|view| view.ingress);
    task.endpoints
        .iter()
        .any(|it| (is_published || it.network == network) && is_encrypted(set, it.network))
}

/// Returns the extent to which this node's dataplane encrypts.
pub(crate) fn level(set: &AssignmentSet) -> Encryption {
    let is_needed =
        || set.networks.values().any(|it| it.encrypted) || set.endpoints.values().any(|it| it.is_encrypted);
    match set.settings.encryption {
        stage if stage.refuses_plaintext() => Encryption::Required,
        stage if stage.encrypts() => Encryption::Sent,
        Stage::Off if !is_needed() => Encryption::Unused,
        _ => Encryption::Selective,
    }
}

/// The tunnels of a node that encrypts some of its traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredEncryption {
    /// The encryption server's settings, without this node's keys.
    pub settings: Settings,
    /// This node's public keys, as the managers currently distribute them.
    pub distributed_keys: Vec<PublicKey>,
    pub stage: Stage,
    /// The peers that must reply over the next stage's path before this node has completed `stage`.
    pub awaited: BTreeSet<Ipv4Addr>,
}

impl DesiredEncryption {
    /// Returns the settings for `node`, or `None` if it encrypts nothing.
    pub fn of(set: &AssignmentSet, node: &NodeFacts, withdrawals: &Withdrawals) -> Option<Self> {
        if level(set) == Encryption::Unused {
            return None;
        }
        let (stage, peers) = (set.settings.encryption, peers(set, node));
        let is_relay = |id: &NodeId| stage != Stage::Off && set.managers.contains_key(id);
        let peer_settings = |(id, peer): &(NodeId, &PeerView)| {
            let own = if peer.candidates.is_empty() {
                &[peer.address]
            } else {
                &peer.candidates[..]
            };
            PeerSettings {
                keys: keys(peer),
                mtu: node.path_mtu,
                candidates: own
                    .iter()
                    .chain(node.manager_addresses.iter().filter(|_| is_relay(id)))
                    .copied()
                    .collect(),
            }
        };
        let settings = Settings {
            keys: Vec::new(),
            peers: peers
                .iter()
                .map(|(number, peer)| (*number, peer_settings(peer)))
                .collect(),
            relays: peers
                .iter()
                .filter(|(_, (id, _))| is_relay(id))
                .map(|(number, _)| *number)
                .collect(),
            is_relay: is_relay(&node.id),
            source: (stage == Stage::Off).then_some(node.data_path_addr),
            withdrawals: withdrawals.encode(),
        };
        let awaited = peers
            .iter()
            .filter(|(_, (_, peer))| stage.tests_paths() && !peer.is_away);
        let distributed_keys = set.peers.get(&node.id).map_or_default(keys);
        Some(Self {
            settings,
            distributed_keys,
            stage,
            awaited: awaited.map(|(number, _)| *number).collect(),
        })
    }
}

/// Returns the nodes with which `node` may exchange encrypted traffic, by number.
fn peers<'a>(set: &'a AssignmentSet, node: &NodeFacts) -> BTreeMap<Ipv4Addr, (NodeId, &'a PeerView)> {
    let protected = set.endpoints.values().filter(|view| is_protected(set, view));
    // Every node forwards published ports.
    let needs_all = set.settings.encryption != Stage::Off
        || set
            .endpoints
            .values()
            .any(|view| view.is_encrypted && view.node == node.id);
    let mut is_away: BTreeMap<_, _> = set
        .peers
        .iter()
        .filter(|_| needs_all)
        .map(|(id, peer)| (*id, peer.is_away))
        .collect();
    is_away.extend(protected.map(|view| (view.node, view.node_is_away)));
    // Two nodes can have the same number if a machine rejoins with a new node ID. The live node must come last.
    let nodes: BTreeSet<_> = is_away.into_iter().map(|(id, is_away)| (!is_away, id)).collect();
    let views = nodes
        .into_iter()
        .filter_map(|(_, id)| Some((id, set.peers.get(&id)?)));
    let numbered = views.filter_map(|(id, peer)| match peer.address {
        IpAddr::V4(number) if id != node.id && number != node.number(set) => Some((number, (id, peer))),
        _ => None,
    });
    numbered.collect()
}

fn keys(peer: &PeerView) -> Vec<PublicKey> {
    peer.public_keys
        .iter()
        .filter_map(|text| PublicKey::parse(text))
        .collect()
}
