//! Computes the digest of a node's assignments (the cluster state that a manager sends to the node) without building
//! the whole set.
//!
//! Nodes in the same networks share most of their assignments. The digest of the shared part is cached, which keeps the
//! cost low when many nodes reconnect at once.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{NetworkId, NodeId};

use super::node_view::{self, NodeDirectory};
use crate::store::Store;

/// A cache that speeds up hashing a node's assignments (the cluster state that a manager sends to the node).
///
/// Nodes that are in the same networks share part of their assignments. The cache maps each set of networks to the
/// digest of that shared part. It is cleared when the store's Raft log index changes.
#[derive(Debug, Default)]
pub(super) struct DigestCache {
    index: u64,
    common: BTreeMap<BTreeSet<NetworkId>, [u8; 32]>,
}

impl DigestCache {
    /// Returns the [`mesh_model::assignment::AssignmentSet::digest`] of the node's current assignments.
    pub(super) fn of(&mut self, store: &Store, node: NodeId, directory: &NodeDirectory) -> [u8; 32] {
        if self.index != store.index() {
            *self = Self {
                index: store.index(),
                ..Self::default()
            };
        }
        let networks = node_view::visible_networks(store, node);
        let made =
            |networks: &BTreeSet<NetworkId>| node_view::network_assignments(store, networks).common_digest();
        let common = *self.common.entry(networks).or_insert_with_key(made);
        node_view::node_assignments(store, node, directory).digest_over(common, directory.digest)
    }
}
