//! Slots, the positions that a service fills with tasks. A replicated service has numbered slots, and a global service
//! has one slot per node.

use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::object::{Node, NodeState, Service, Task, VolumeSet};
use mesh_model::spec::Availability;

use crate::features::data::{self, task_obstacle};
use crate::leader::draft::Draft;
use crate::store::Store;

/// The position of one replica of a service. Successive tasks replace each other in the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub(crate) service: ServiceId,
    /// Replica number, starting at 1, or 0 for a global service.
    pub(super) number: u32,
    /// The slot's node, for a global service only.
    pub(crate) node: Option<NodeId>,
}

impl Slot {
    pub(crate) fn of(task: &Task) -> Self {
        Self {
            service: task.service,
            number: task.slot,
            node: task.node.filter(|_| task.slot == 0),
        }
    }

    pub(super) fn numbered(service: ServiceId, number: u32) -> Self {
        Self {
            service,
            number,
            node: None,
        }
    }

    pub(crate) fn on_node(service: ServiceId, node: NodeId) -> Self {
        Self {
            service,
            number: 0,
            node: Some(node),
        }
    }

    /// Returns all tasks of the slot, including ended ones, oldest first.
    pub(crate) fn tasks(self, store: &Store) -> Vec<Arc<Task>> {
        let mut tasks: Vec<_> = match self.node {
            Some(node) => store
                .node_tasks(node)
                .filter(|task| Self::of(task) == self)
                .cloned()
                .collect(),
            None => store.slot_tasks(self.service, self.number).cloned().collect(),
        };
        tasks.sort_by_key(|task| task.age());
        tasks
    }

    /// Returns whether this slot belongs to a global service and its node has been removed from the cluster.
    pub(super) fn is_gone(self, store: &Store) -> bool {
        self.node.is_some_and(|node| store.node(node).is_none())
    }

    /// Returns whether a global service may keep its existing task on this slot's node. Always returns `true` for a
    /// replicated service.
    ///
    /// If the node is down, this holds until the deadline `replace_at` in the node's status. After that, only a task that
    /// [awaits the node's return](super::outdated::awaits_return) is kept.
    ///
    /// A service that mounts a volume with cluster scope runs only on that volume's node, even if the node is drained.
    pub(super) fn may_keep_task(self, draft: &Draft<'_>, service: &Service) -> bool {
        let store = draft.store();
        let Some(id) = self.node else { return true };
        if service.spec.is_stopped() {
            return false;
        }
        let Some(node) = store
            .node(id)
            .filter(|node| !node.status.has_lost_tasks(draft.now()))
        else {
            return false;
        };
        let Some(task) = self.cluster_volume_sample(store, service) else {
            return may_host(node, service);
        };
        let is_live = || self.tasks(store).iter().any(|task| task.may_run());
        data::volumes_of(store, &task).is_some_and(|set| {
            (set.next_node() == id && service.spec.task.placement.admits(node))
                || (set.node == id && is_live())
        })
    }

    /// Returns whether a new task may be created in this slot.
    ///
    /// A slot is tied to one node if its service is global or its data is in a local volume. That node must be ready
    /// and active, and must satisfy the placement constraints. The volume must be usable and must not be moving. A
    /// drained node counts as active if the volume has failed to leave it.
    pub(crate) fn may_get_task(self, store: &Store, service: &Service) -> bool {
        if self.node.is_some() && service.spec.is_stopped() {
            return false;
        }
        let sample = self.cluster_volume_sample(store, service);
        let volumes = match &sample {
            Some(task) => store
                .cluster_volumes_of(task)
                .find_map(|name| store.volume_location(name)),
            None => self.volumes(store, service),
        };
        // A new volume gets its node only when a task needs it, but a global service's task needs a node from the start.
        let obstacle = sample.as_ref().and_then(|task| task_obstacle(store, task));
        let is_usable = obstacle.is_none_or(|(_, obstacle)| obstacle.name().is_none() && self.node.is_none());
        let is_stuck = volumes.is_some_and(|set| set.error.is_some());
        let may = |node: &Node| {
            let accepts = match node.spec.availability {
                Availability::Active => true,
                Availability::Pause => false,
                Availability::Drain => is_stuck,
            };
            accepts && node.status.state == NodeState::Ready && service.spec.task.placement.admits(node)
        };
        // A global service needs a task on the target before its volumes can switch to that node.
        let is_first = || self.node.is_some() && self.tasks(store).iter().all(|task| !task.should_run());
        let node = self.node.or(volumes.map(|set| set.node));
        is_usable
            && volumes
                .is_none_or(|set| (set.transfer.is_none() || is_first()) && Some(set.next_node()) == node)
            && node.is_none_or(|node| store.node(node).is_some_and(|node| may(node)))
    }

    /// Returns an example of this slot's next task if that task mounts a volume with cluster scope.
    fn cluster_volume_sample(self, store: &Store, service: &Service) -> Option<Task> {
        if service.kept_volumes.is_none() {
            service.spec.task.node_volumes().next()?;
        }
        Some(Task::sample(service, self.number)).filter(|task| store.has_cluster_volumes(task))
    }

    /// Returns the volume set that ties this slot to a node, if any. The set is taken from the slot's newest task that
    /// has a volume in common with the service's current spec.
    fn volumes<'s>(self, store: &'s Store, service: &Service) -> Option<&'s Arc<VolumeSet>> {
        let spec = &service.spec.task;
        if self.number == 0 || !service.spec.is_pinned_by_volumes(spec) {
            return None;
        }
        let is_shared = |volume: &str| spec.node_volumes().any(|other| other == volume);
        let tasks = store.slot_tasks(self.service, self.number);
        let tasks = tasks.filter(|task| task.spec.node_volumes().any(is_shared));
        data::volumes_of(store, tasks.max_by_key(|task| task.age())?)
    }
}

fn may_host(node: &Node, service: &Service) -> bool {
    node.spec.availability != Availability::Drain && service.spec.task.placement.admits(node)
}
