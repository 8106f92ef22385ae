//! Names the peers in the network paths that a node reports. The node knows its peers only by their numbers.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::mesh::{PathRoute, PeerPath};
use mesh_core::store::Store;
use mesh_model::object::{Node, NodeState};

/// The cluster's nodes, keyed by their numbers.
pub struct Directory<'a>(BTreeMap<String, &'a Node>);

impl<'a> Directory<'a> {
    pub fn of(store: &'a Store) -> Self {
        let mut nodes: Vec<_> = store
            .nodes()
            .filter(|node| node.status.state != NodeState::Disconnected)
            .collect();
        // A machine that has rejoined the cluster appears as two nodes with the same number. The live node must win.
        nodes.sort_by_key(|node| !node.status.state.is_down_or_left());
        Self(
            nodes
                .into_iter()
                .map(|node| (node.status.number().to_string(), &**node))
                .collect(),
        )
    }

    /// Fills in the names of the peer and the relay of `path`, and returns the peer. Marks encryption as unknown if the
    /// peer is down and unreachable, because it may have missed a switch.
    pub fn name(&self, path: &mut PeerPath) -> Option<&'a Node> {
        if let Some(relay) = self.0.get(&path.relay) {
            path.relay.clone_from(&relay.description.hostname);
        }
        let peer = self.0.get(&path.address)?;
        (path.peer, path.peer_id) = (peer.description.hostname.clone(), peer.id.to_string());
        if path.route == PathRoute::Unreachable && peer.status.state.is_down_or_left() {
            path.encrypts_all = None;
        }
        Some(peer)
    }
}

/// Names the peers in the `paths` that `node` has reported, and adds the missing paths as unknown.
pub fn name_peers(store: &Store, node: &Node, paths: &mut Vec<PeerPath>) {
    let directory = Directory::of(store);
    let mut unreported: BTreeSet<_> = directory
        .0
        .iter()
        .filter(|(_, peer)| peer.id != node.id)
        .map(|it| it.0)
        .collect();
    paths.retain(|path| unreported.remove(&path.address));
    paths.extend(unreported.into_iter().map(|number| PeerPath {
        address: number.clone(),
        ..PeerPath::default()
    }));
    for path in paths {
        directory.name(path);
    }
}
