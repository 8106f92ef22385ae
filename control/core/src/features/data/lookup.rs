//! Finds the local volumes of tasks and services, and the volumes that must stay together.
//!
//! Data in a local volume exists on only one node, so a task must start there. For a volume with cluster scope, this
//! holds for every task. For a volume with node scope, it holds for the next task of a replica that has used the volume,
//! unless the service has the label `mesh.move-without-data`. `data/moves.rs` moves the data if the tasks must leave
//! their node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::data::INVENTORY_SINCE;
use mesh_model::id::{Entropy, NodeId, ServiceId, VolumeSetId};
use mesh_model::object::{
    CopyState, MovePhase, Node, Service, Task, TaskState, Volume, VolumeCopy, VolumeMove, VolumeSet,
};
use mesh_model::spec::{Availability, Role, TaskSpec};

use crate::store::Store;

/// Volumes that must be on the same node, because services mount several of them.
#[derive(Debug, Default)]
pub(crate) struct VolumeGroup {
    /// The volumes with cluster scope, and the other volumes that their tasks mount.
    pub names: BTreeSet<String>,
    pub services: BTreeMap<ServiceId, Arc<Service>>,
    /// The live tasks that mount the volumes with cluster scope.
    pub tasks: Vec<Arc<Task>>,
}

/// Returns the copies that may decide the scope of the volume `name`. A worker has no say if none of the volume's
/// services may run on it.
pub(crate) fn eligible_copies<'s>(store: &'s Store, name: &str) -> impl Iterator<Item = &'s VolumeCopy> {
    let mut copies = store.volume_copies(name);
    copies.retain(|(node, _)| may_have_volume(store, node, name));
    copies.into_iter().map(|(_, copy)| copy)
}

/// Returns whether `node` is a manager, or may run a service that mounts the volume `name`.
pub(crate) fn may_have_volume(store: &Store, node: &Node, name: &str) -> bool {
    node.spec.role == Role::Manager
        || store
            .volume_owners(name)
            .values()
            .any(|it| it.spec.task.placement.admits(node))
}

/// Returns the nodes on which tasks have used or are about to use the volume `name`. If there are none, returns the
/// nodes that report a current copy.
pub(crate) fn volume_hosts(store: &Store, name: &str) -> BTreeSet<NodeId> {
    let tasks = store
        .volume_tasks(name)
        .filter(|task| task.status.state >= TaskState::Assigned);
    let used = store
        .volume_sets_named(name)
        .map(|set| set.node)
        .chain(tasks.filter_map(|task| task.node));
    let mut hosts: BTreeSet<_> = used.filter(|node| store.member(*node).is_some()).collect();
    if hosts.is_empty() {
        let copies = store.volume_copies(name).into_iter();
        hosts.extend(
            copies
                .filter(|(_, copy)| copy.state == CopyState::Current)
                .map(|(node, _)| node.id),
        );
    }
    hosts
}

/// Returns the volumes, services and tasks that must be on the same node as the volumes `names`. Ignores the entries
/// of `names` that have node scope.
pub(crate) fn volume_group<'a>(store: &Store, names: impl IntoIterator<Item = &'a String>) -> VolumeGroup {
    let mut group = VolumeGroup::default();
    let mut tasks = BTreeMap::new();
    let mut open: Vec<_> = names
        .into_iter()
        .filter(|name| store.has_cluster_scope(name))
        .cloned()
        .collect();
    while let Some(name) = open.pop() {
        if !Volume::is_valid_name(&name)
            || !group.names.insert(name.clone())
            || !store.has_cluster_scope(&name)
        {
            continue;
        }
        for (id, service) in store.volume_owners(&name) {
            if group.services.insert(id, service.clone()).is_none() {
                open.extend(service.common_volumes().into_iter().map(|(name, _)| name));
            }
        }
        for task in store.volume_tasks(&name).filter(|task| task.should_run()) {
            if tasks.insert(task.id, task.clone()).is_none() {
                open.extend(task.volumes.iter().cloned());
            }
        }
    }
    VolumeGroup {
        tasks: tasks.into_values().collect(),
        ..group
    }
}

/// Regroups the sets on the node of `set`, so that one set has exactly the volumes of `group` that are on the node.
/// Returns that set, which has the ID of `set`, and the other sets that change. Leaves moving sets unchanged.
pub(crate) fn regrouped(
    store: &Store,
    set: &VolumeSet,
    group: &VolumeGroup,
    entropy: &mut dyn Entropy,
) -> (VolumeSet, Vec<VolumeSet>) {
    let mut merged = set.clone();
    if group.names.is_empty() {
        return (merged, Vec::new());
    }
    let others = group.names.iter().flat_map(|name| store.volume_sets_named(name));
    let others = others.filter(|it| it.node == set.node && it.id != set.id && it.transfer.is_none());
    let mut changed: Vec<_> = others
        .map(|it| (it.id, VolumeSet::clone(it)))
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .collect();
    for other in &mut changed {
        merged
            .names
            .extend(other.names.extract_if(.., |name| group.names.contains(name)));
        merged.users.extend(other.users.iter().cloned());
    }
    let names: BTreeSet<_> = merged
        .names
        .extract_if(.., |name| !group.names.contains(name))
        .collect();
    if !names.is_empty() {
        let rest = VolumeSet::new(VolumeSetId::new(entropy), set.node);
        changed.push(VolumeSet {
            names,
            users: set.users.clone(),
            ..rest
        });
    }
    (merged, changed)
}

/// Returns the sets that change if the volume `name` is recorded on `node` only, or on no node.
pub(crate) fn relocated(
    store: &Store,
    name: &str,
    node: Option<NodeId>,
    entropy: &mut dyn Entropy,
) -> Vec<VolumeSet> {
    let stays = |set: &VolumeSet| Some(set.node) == node && set.transfer.is_none();
    let mut sets: Vec<_> = store
        .volume_sets_named(name)
        .filter(|set| !stays(set))
        .map(|set| set.without(name))
        .collect();
    if let Some(node) = node
        && !store.volume_sets_named(name).any(|set| stays(set))
    {
        sets.push(VolumeSet {
            names: [name.to_owned()].into(),
            ..VolumeSet::new(VolumeSetId::new(entropy), node)
        });
    }
    sets
}

/// Returns a copy of `set` in which a move to the node `to` has started.
pub(crate) fn begin_move(store: &Store, set: &VolumeSet, to: NodeId, is_requested: bool) -> VolumeSet {
    let healthy = store
        .volume_users(set)
        .filter(|it| it.accepts_connections() && it.job_iteration.is_none());
    let transfer = VolumeMove {
        started: store.index(),
        from: set.node,
        to,
        phase: MovePhase::Copying,
        is_requested,
        percent: 0,
        healthy: healthy.map(|task| (task.service, task.slot)).collect(),
        is_return: false,
    };
    VolumeSet {
        transfer: Some(transfer),
        error: None,
        ..set.clone()
    }
}

/// Returns the volume set whose location determines the node on which `task` must run, if any.
///
/// Returns `None` for a task with cluster-scoped volumes unless they are all on one node. Such a task must wait.
/// Volumes with node scope never determine the node of a global service's task.
pub fn volumes_of<'s>(store: &'s Store, task: &Task) -> Option<&'s Arc<VolumeSet>> {
    if store.has_cluster_volumes(task) {
        let sets = store
            .cluster_volumes_of(task)
            .map(|name| store.volume_location(name));
        let sets = sets.collect::<Option<Vec<_>>>()?;
        let set = *sets.iter().max_by_key(|set| set.transfer.is_some())?;
        return sets.iter().all(|other| other.node == set.node).then_some(set);
    }
    let service = store
        .service(task.service)
        .filter(|_| task.slot > 0 && !task.volumes.is_empty())?;
    if !service.spec.is_pinned_by_volumes(&task.spec) {
        return None;
    }
    let replica = (task.service_name.to_string(), task.slot);
    let own = candidate_sets(store, task).filter(|(set, _)| set.users.contains(&replica));
    let own = own.max_by_key(|(set, _)| set.meta.created_version);
    let (set, node) = own.or_else(|| adoptable(store, task))?;
    (set.is_portable() || may_stay(node, &task.spec)).then_some(set)
}

/// Returns the volume sets that contain a volume name that `task` mounts, each paired with its node. A set occurs
/// once for each matching name. Skips nodes that are no longer in the cluster.
fn candidate_sets<'s>(
    store: &'s Store,
    task: &Task,
) -> impl Iterator<Item = (&'s Arc<VolumeSet>, &'s Arc<Node>)> {
    let sets = task.volumes.iter().flat_map(|name| store.volume_sets_named(name));
    sets.filter_map(|set| Some((set, store.member(set.node)?)))
}

/// Finds an unused volume set that `task` can take over, such as a restored backup. The set must contain one of the
/// task's volume names and be on a node that satisfies the task's constraints. Returns `None` if several nodes have
/// such a set.
///
/// Only the first replica can take over a set, unless every volume name includes the slot number.
fn adoptable<'s>(store: &'s Store, task: &Task) -> Option<(&'s Arc<VolumeSet>, &'s Arc<Node>)> {
    if task.slot > 1 && !task.spec.node_volumes().all(|name| name.contains(".Slot")) {
        return None;
    }
    let mut unused = candidate_sets(store, task)
        .filter(|(set, node)| store.is_unused(set) && task.spec.placement.admits(node));
    let first = unused.next()?;
    unused
        .all(|(other, _)| other.node == first.0.node)
        .then_some(first)
}

/// Returns whether the task's node is drained or does not satisfy the service's constraints.
pub fn must_leave_node(store: &Store, task: &Task) -> bool {
    let node = task.node.and_then(|node| store.node(node));
    node.zip(store.service(task.service))
        .is_some_and(|(node, service)| !may_stay(node, &service.spec.task))
}

/// Returns whether moving `set` to `node` would clash with another volume of the same name. Volumes that are moving
/// to or from `node` count too.
pub(crate) fn has_name_conflict(store: &Store, set: &VolumeSet, node: NodeId) -> bool {
    let mut namesakes = set.names.iter().flat_map(|name| store.volume_sets_named(name));
    let is_in_the_way = |name: &String| {
        let stamp = store.cluster_volume(name)?.stamp?;
        let copy = store.node(node)?.volume_copy(name)?;
        Some(match copy.state {
            CopyState::Current | CopyState::External => true,
            CopyState::Moving | CopyState::Stale => copy.stamp.is_some_and(|other| other.id != stamp.id),
            CopyState::Removed => false,
        })
    };
    namesakes.any(|other| other.id != set.id && other.nodes().any(|used| used == node))
        || set.names.iter().any(|name| is_in_the_way(name) == Some(true))
}

/// Returns the tasks that keep the volumes in `set` from switching to the target of their move: running jobs, and
/// running tasks whose replacement is not prepared yet.
pub(crate) fn unprepared_tasks<'s>(
    store: &'s Store,
    set: &'s VolumeSet,
) -> impl Iterator<Item = &'s Arc<Task>> {
    let has_successor = |task: &Task| {
        store.slot_tasks(task.service, task.slot).any(|next| {
            next.node == Some(set.next_node())
                && next.should_run()
                && (TaskState::Ready..=TaskState::Running).contains(&next.status.state)
        })
    };
    store.volume_users(set).filter(move |task| {
        task.is_job_in_progress()
            || (task.should_run() && task.status.state == TaskState::Running && !has_successor(task))
    })
}

/// Returns whether `node` is not drained and satisfies the placement constraints of `spec`.
pub(crate) fn may_stay(node: &Node, spec: &TaskSpec) -> bool {
    node.spec.availability != Availability::Drain && spec.placement.admits(node)
}

/// Returns whether the cluster's version allows for surveys and kept anonymous volumes.
pub fn has_inventory(store: &Store) -> bool {
    store.cluster_version() >= INVENTORY_SINCE
}
