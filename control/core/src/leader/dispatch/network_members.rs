//! Tracks which nodes belong to which networks by counting their tasks. The ingress and gateway networks are not
//! tracked, because every node belongs to them.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{NetworkId, NodeId};
use mesh_model::object::Task;

use super::node_view;
use crate::store::{Change, Store};

/// The number of tasks that each node has in each network.
#[derive(Debug, Default)]
pub(super) struct NetworkMembers {
    counts: BTreeMap<NodeId, BTreeMap<NetworkId, u32>>,
    nodes: BTreeMap<NetworkId, BTreeSet<NodeId>>,
    global: Vec<NetworkId>,
}

/// The networks that one node joined and left as a result of one Raft log entry.
#[derive(Debug, Default)]
pub(super) struct MembershipChange {
    /// Networks in which the node now has a task, but had none before.
    pub gained: BTreeSet<NetworkId>,
    /// Networks in which the node had a task before, but now has none.
    pub lost: BTreeSet<NetworkId>,
}

impl NetworkMembers {
    pub(super) fn new(store: &Store) -> Self {
        let mut members = Self {
            global: store.global_networks().collect(),
            ..Self::default()
        };
        store.tasks().for_each(|task| members.count(task, 1));
        members
    }

    /// Returns whether `node` has a task in `network`. Always `false` for the ingress network.
    pub(super) fn has(&self, node: NodeId, network: NetworkId) -> bool {
        self.counts
            .get(&node)
            .is_some_and(|networks| networks.contains_key(&network))
    }

    /// Returns the nodes that have a task in `network`. Returns no nodes for the ingress network.
    pub(super) fn nodes(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.nodes.get(&network).into_iter().flatten().copied()
    }

    /// Updates the task counts from `changes` and returns the networks that each node joined or left.
    pub(super) fn observe(&mut self, changes: &[Change]) -> BTreeMap<NodeId, MembershipChange> {
        let mut before: BTreeMap<(NodeId, NetworkId), bool> = BTreeMap::new();
        for change in changes {
            let Change::Task(delta) = change else { continue };
            let sides = [(delta.old.as_deref(), -1), (delta.new.as_deref(), 1)];
            for (task, step) in sides.into_iter().filter_map(|(task, step)| Some((task?, step))) {
                for key in self.memberships(task) {
                    let had = self.has(key.0, key.1);
                    before.entry(key).or_insert(had);
                }
                self.count(task, step);
            }
        }
        let mut membership: BTreeMap<NodeId, MembershipChange> = BTreeMap::new();
        for ((node, network), had) in before {
            match (had, self.has(node, network)) {
                (false, true) => membership.entry(node).or_default().gained.insert(network),
                (true, false) => membership.entry(node).or_default().lost.insert(network),
                _ => false,
            };
        }
        membership
    }

    fn count(&mut self, task: &Task, step: i32) {
        for (node, network) in self.memberships(task) {
            let networks = self.counts.entry(node).or_default();
            let count = networks.entry(network).or_default();
            *count = count.saturating_add_signed(step);
            let here = self.nodes.entry(network).or_default();
            if *count > 0 {
                here.insert(node);
                continue;
            }
            networks.remove(&network);
            if networks.is_empty() {
                self.counts.remove(&node);
            }
            here.remove(&node);
            if here.is_empty() {
                self.nodes.remove(&network);
            }
        }
    }

    fn memberships(&self, task: &Task) -> Vec<(NodeId, NetworkId)> {
        let networks = task.endpoints.iter().map(|endpoint| endpoint.network);
        let counted = networks.filter(|network| !self.global.contains(network));
        match task.node.filter(|_| node_view::is_assigned(task)) {
            Some(node) => counted.map(|network| (node, network)).collect(),
            None => Vec::new(),
        }
    }
}
