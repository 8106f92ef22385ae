//! Finds the local volumes of each replica (slot) of a service.
//!
//! Data in a local volume exists on only one node, so a slot's next task must start there. `leader/volumes.rs` moves
//! the data if the task must leave that node. The label `mesh.move-without-data` turns both behaviours off.

use std::sync::Arc;

use super::Store;
use crate::id::{NodeId, VolumeSetId};
use crate::object::{MovePhase, Node, NodeState, Task, VolumeSet};
use crate::spec::{Availability, TaskSpec};

const LAST_ID: VolumeSetId = VolumeSetId::from_bits(u128::MAX);

impl Store {
    pub fn volume_set(&self, id: VolumeSetId) -> Option<&Arc<VolumeSet>> {
        self.volume_sets.get(&id)
    }

    /// Returns all volume sets in ID order.
    pub fn volume_sets(&self) -> impl Iterator<Item = &Arc<VolumeSet>> {
        self.volume_sets.values()
    }

    /// Returns the volume sets that contain a volume called `name`. There can be several, because different nodes can
    /// have volumes of the same name.
    pub fn volume_sets_named(&self, name: &str) -> impl Iterator<Item = &Arc<VolumeSet>> + use<'_> {
        let range = (name.to_owned(), VolumeSetId::from_bits(0))..=(name.to_owned(), LAST_ID);
        self.volume_names.range(range).filter_map(|(_, id)| self.volume_set(*id))
    }

    /// Returns the volume sets that are on `node`, or that are moving to or from it.
    pub(crate) fn node_volume_sets(&self, node: NodeId) -> impl Iterator<Item = &Arc<VolumeSet>> {
        let range = (node, VolumeSetId::from_bits(0))..=(node, LAST_ID);
        self.volume_nodes.range(range).filter_map(|(_, id)| self.volume_set(*id))
    }

    pub(super) fn index_volume_set(&mut self, old: Option<&VolumeSet>, new: Option<&VolumeSet>) {
        if let Some(old) = old {
            for name in &old.names {
                self.volume_names.remove(&(name.clone(), old.id));
            }
            for node in old.nodes() {
                self.volume_nodes.remove(&(node, old.id));
            }
        }
        if let Some(new) = new {
            self.volume_names.extend(new.names.iter().map(|name| (name.clone(), new.id)));
            self.volume_nodes.extend(new.nodes().map(|node| (node, new.id)));
        }
    }

    /// Returns the node with this ID, unless it has left the cluster.
    pub(crate) fn member(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.node(id).filter(|node| node.status.state != NodeState::Disconnected)
    }

    /// Returns the volume set whose location determines the node on which `task` must run, if any. Always returns
    /// `None` for a task of a global service, because such a task is created for a specific node.
    pub fn volumes_of(&self, task: &Task) -> Option<&Arc<VolumeSet>> {
        let service = self.service(task.service).filter(|_| task.slot > 0 && !task.volumes.is_empty())?;
        if !service.spec.is_pinned_by_volumes(&task.spec) {
            return None;
        }
        let replica = (task.service_name.to_string(), task.slot);
        let own = self.candidates(task).filter(|(set, _)| set.users.contains(&replica));
        let own = own.max_by_key(|(set, _)| set.meta.created_version);
        let (set, node) = own.or_else(|| self.adoptable(task))?;
        (set.is_portable() || may_stay(node, &task.spec)).then_some(set)
    }

    /// Returns the volume sets that contain a volume name that `task` mounts, each paired with its node. A set occurs
    /// once for each matching name. Skips nodes that are no longer in the cluster.
    fn candidates<'s>(&'s self, task: &Task) -> impl Iterator<Item = (&'s Arc<VolumeSet>, &'s Arc<Node>)> {
        let sets = task.volumes.iter().flat_map(|name| self.volume_sets_named(name));
        sets.filter_map(|set| Some((set, self.member(set.node)?)))
    }

    /// Finds an unused volume set that `task` can take over, such as a restored backup. The set must contain one of the
    /// task's volume names and be on a node that satisfies the task's constraints. Returns `None` if several nodes have
    /// such a set.
    ///
    /// Only the first replica can take over a set, unless every volume name includes the slot number.
    fn adoptable(&self, task: &Task) -> Option<(&Arc<VolumeSet>, &Arc<Node>)> {
        if task.slot > 1 && !task.spec.node_volumes().all(|name| name.contains(".Slot")) {
            return None;
        }
        let mut unused = self
            .candidates(task)
            .filter(|(set, node)| self.is_unused(set) && task.spec.placement.admits(node));
        let first = unused.next()?;
        unused.all(|(other, _)| other.node == first.0.node).then_some(first)
    }

    /// Returns whether all services that have used `set` have been removed.
    pub fn is_unused(&self, set: &VolumeSet) -> bool {
        set.users.iter().all(|(service, _)| self.service_by_name(service).is_none())
    }

    /// Returns the tasks that mount a volume in `set` and have not ended. Includes only tasks on the node that stores
    /// the volumes.
    pub fn volume_users<'s>(&'s self, set: &'s VolumeSet) -> impl Iterator<Item = &'s Arc<Task>> {
        self.node_tasks(set.node).filter(|task| !task.status.state.is_final() && set.is_mounted_by(task))
    }

    /// Returns whether the task's node is drained or does not satisfy the service's constraints.
    pub fn must_leave_node(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.node(node));
        node.zip(self.service(task.service))
            .is_some_and(|(node, service)| !may_stay(node, &service.spec.task))
    }

    /// Returns an error message if the tasks that use `set` prevent it from moving. That is the case if several
    /// replicas share the volumes, or if their task would not move with them, such as a task of a global service.
    pub(crate) fn sharing_conflict(&self, set: &VolumeSet) -> Option<String> {
        let live: Vec<_> = self.volume_users(set).filter(|task| task.should_run()).collect();
        let first = live.first()?;
        if let Some(other) = live.iter().find(|task| (task.service, task.slot) != (first.service, first.slot))
        {
            return Some(format!("the tasks {} and {} share it", first.slot_name(), other.slot_name()));
        }
        let follows = self.volumes_of(first).is_some_and(|own| own.id == set.id);
        (!follows).then(|| format!("task {} uses it and cannot move with it", first.slot_name()))
    }

    /// Returns whether moving `set` to `node` would clash with another volume of the same name. Volumes that are moving
    /// to or from `node` count too.
    pub(crate) fn has_name_conflict(&self, set: &VolumeSet, node: NodeId) -> bool {
        let mut namesakes = set.names.iter().flat_map(|name| self.volume_sets_named(name));
        namesakes.any(|other| other.id != set.id && other.nodes().any(|used| used == node))
    }

    /// Returns a status text for the set's move, such as `moving to n2 (copying, 40%)`, or `None` if the set is not
    /// moving.
    pub fn describe_move(&self, set: &VolumeSet) -> Option<String> {
        let transfer = set.transfer.as_ref()?;
        let step = match transfer.phase {
            MovePhase::Copying => format!("copying, {}%", transfer.percent),
            MovePhase::Stopping => "stopping the task".to_owned(),
            MovePhase::Syncing => format!("copying the last changes, {}%", transfer.percent),
            MovePhase::Finishing if set.node == transfer.to => "finishing".to_owned(),
            MovePhase::Finishing => "cancelling".to_owned(),
        };
        Some(format!("moving to {} ({step})", self.hostname(transfer.to)))
    }

    /// Returns whether `task` must wait for its node to come back up instead of being replaced.
    ///
    /// A task on a down node waits if it has local volumes there, or if it represents a standalone container there.
    pub fn waits_for_node_recovery(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.node(node));
        let is_down = node.is_some_and(|node| node.status.state == NodeState::Down);
        let Some(service) = self.service(task.service).filter(|_| is_down) else { return false };
        let has_data_there = || match task.slot {
            0 => service.spec.is_pinned_by_volumes(&task.spec),
            _ => self.volumes_of(task).is_some_and(|set| Some(set.node) == task.node),
        };
        let is_bound = service.spec.is_attachment() || has_data_there();
        task.should_run() && !task.status.state.is_final() && is_bound
    }
}

/// Returns whether `node` is not drained and satisfies the placement constraints of `spec`.
fn may_stay(node: &Node, spec: &TaskSpec) -> bool {
    node.spec.availability != Availability::Drain && spec.placement.admits(node)
}
