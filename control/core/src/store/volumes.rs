//! Finds the local volumes of tasks and services, and the volumes that must stay together.
//!
//! Data in a local volume exists on only one node, so a task must start there. For a volume with cluster scope, this
//! holds for every task. For a volume with node scope, it holds for the next task of a replica that has used the volume,
//! unless the service has the label `mesh.move-without-data`. `leader/volumes.rs` moves the data if the tasks must leave
//! their node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdSet;

use super::Store;
use crate::id::{Entropy, Id, NodeId, ServiceId, VolumeSetId};
use crate::label::VolumeScope;
use crate::object::{
    CopyState, MovePhase, Node, NodeState, Service, Task, TaskState, Volume, VolumeCopy, VolumeMove,
    VolumeSet,
};
use crate::spec::{Availability, Role, TaskSpec};

const LAST_ID: VolumeSetId = VolumeSetId::from_bits(u128::MAX);

/// Volumes that must be on the same node, because services mount several of them.
#[derive(Debug, Default)]
pub(crate) struct VolumeGroup {
    /// The volumes with cluster scope, and the other volumes that their tasks mount.
    pub names: BTreeSet<String>,
    pub services: BTreeMap<ServiceId, Arc<Service>>,
    /// The live tasks that mount the volumes with cluster scope.
    pub tasks: Vec<Arc<Task>>,
}

/// Returns the IDs that `index` has for the volume `name`.
fn ids<'s, K: Ord + Copy>(
    index: &'s OrdSet<(String, Id<K>)>,
    name: &str,
) -> impl Iterator<Item = Id<K>> + use<'s, K> {
    let range = (name.to_owned(), Id::from_bits(0))..=(name.to_owned(), Id::from_bits(u128::MAX));
    index.range(range).map(|(_, id)| *id)
}

/// Replaces the `old` entries of `index` with the `new` ones.
fn reindex<T: Ord + Clone>(
    index: &mut OrdSet<T>,
    old: impl IntoIterator<Item = T>,
    new: impl IntoIterator<Item = T>,
) {
    for entry in old {
        index.remove(&entry);
    }
    index.extend(new);
}

impl Store {
    /// Returns the record of the volume `name`.
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(&Volume::key_of(name))
    }

    /// Returns the records of all volumes, in no meaningful order.
    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
    }

    /// Returns the record of the volume `name` if its scope is `cluster`.
    pub fn cluster_volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volume(name).filter(|volume| volume.scope == VolumeScope::Cluster)
    }

    /// Returns whether the volume `name` has cluster scope, or may get it when the leader creates its record.
    pub(crate) fn has_cluster_scope(&self, name: &str) -> bool {
        Volume::is_valid_name(name)
            && self.volume(name).is_none_or(|volume| volume.scope == VolumeScope::Cluster)
    }

    /// Returns the names of the task's volumes that have cluster scope.
    pub(crate) fn cluster_volumes_of<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a String> {
        task.volumes.iter().filter(|name| self.has_cluster_scope(name))
    }

    /// Returns whether the task mounts a volume with cluster scope.
    pub fn has_cluster_volumes(&self, task: &Task) -> bool {
        self.cluster_volumes_of(task).next().is_some()
    }

    /// Returns the set that records the node of `name`, a volume with cluster scope.
    pub fn volume_location(&self, name: &str) -> Option<&Arc<VolumeSet>> {
        self.volume_sets_named(name).find(|set| self.member(set.node).is_some())
    }

    /// Returns the services whose tasks all mount the volume `name`.
    pub(crate) fn volume_services(&self, name: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        ids(&self.volume_services, name).filter_map(|id| self.service(id))
    }

    /// Returns the tasks on all nodes that mount the volume `name` and have not ended.
    pub(crate) fn volume_tasks(&self, name: &str) -> impl Iterator<Item = &Arc<Task>> + use<'_> {
        ids(&self.volume_tasks, name).filter_map(|id| self.task(id))
    }

    /// Returns the services that mount the volume `name` in their spec or in a live task.
    pub(crate) fn volume_owners(&self, name: &str) -> BTreeMap<ServiceId, &Arc<Service>> {
        let live = self.volume_tasks(name).filter(|task| task.should_run());
        let services = self.volume_services(name).chain(live.filter_map(|task| self.service(task.service)));
        services.map(|service| (service.id, service)).collect()
    }

    /// Returns the copies of the volume `name` that the cluster's members report, including removed copies.
    pub(crate) fn volume_copies(&self, name: &str) -> Vec<(&Arc<Node>, &VolumeCopy)> {
        let nodes = ids(&self.volume_copies, name).filter_map(|id| self.member(id));
        nodes.filter_map(|node| Some((node, node.volume_copy(name)?))).collect()
    }

    /// Returns the copies that may decide the scope of the volume `name`. A worker has no say if none of the volume's
    /// services may run on it.
    pub(crate) fn eligible_copies(&self, name: &str) -> impl Iterator<Item = &VolumeCopy> {
        let mut copies = self.volume_copies(name);
        copies.retain(|(node, _)| self.may_have_volume(node, name));
        copies.into_iter().map(|(_, copy)| copy)
    }

    /// Returns whether `node` is a manager, or may run a service that mounts the volume `name`.
    pub(crate) fn may_have_volume(&self, node: &Node, name: &str) -> bool {
        node.spec.role == Role::Manager
            || self.volume_owners(name).values().any(|it| it.spec.task.placement.admits(node))
    }

    /// Returns the nodes on which tasks have used or are about to use the volume `name`. If there are none, returns the
    /// nodes that report a current copy.
    pub(crate) fn volume_hosts(&self, name: &str) -> BTreeSet<NodeId> {
        let tasks = self.volume_tasks(name).filter(|task| task.status.state >= TaskState::Assigned);
        let used = self.volume_sets_named(name).map(|set| set.node).chain(tasks.filter_map(|task| task.node));
        let mut hosts: BTreeSet<_> = used.filter(|node| self.member(*node).is_some()).collect();
        if hosts.is_empty() {
            let copies = self.volume_copies(name).into_iter();
            hosts
                .extend(copies.filter(|(_, copy)| copy.state == CopyState::Current).map(|(node, _)| node.id));
        }
        hosts
    }

    /// Returns the volumes, services and tasks that must be on the same node as the volumes `names`. Ignores the entries
    /// of `names` that have node scope.
    pub(crate) fn volume_group<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> VolumeGroup {
        let (mut group, mut tasks) = (VolumeGroup::default(), BTreeMap::new());
        let mut open: Vec<_> =
            names.into_iter().filter(|name| self.has_cluster_scope(name)).cloned().collect();
        while let Some(name) = open.pop() {
            if !Volume::is_valid_name(&name)
                || !group.names.insert(name.clone())
                || !self.has_cluster_scope(&name)
            {
                continue;
            }
            for (id, service) in self.volume_owners(&name) {
                if group.services.insert(id, service.clone()).is_none() {
                    open.extend(service.common_volumes().into_iter().map(|(name, _)| name));
                }
            }
            for task in self.volume_tasks(&name).filter(|task| task.should_run()) {
                if tasks.insert(task.id, task.clone()).is_none() {
                    open.extend(task.volumes.iter().cloned());
                }
            }
        }
        VolumeGroup { tasks: tasks.into_values().collect(), ..group }
    }

    /// Regroups the sets on the node of `set`, so that one set has exactly the volumes of `group` that are on the node.
    /// Returns that set, which has the ID of `set`, and the other sets that change. Leaves moving sets unchanged.
    pub(crate) fn regrouped(
        &self,
        set: &VolumeSet,
        group: &VolumeGroup,
        entropy: &mut dyn Entropy,
    ) -> (VolumeSet, Vec<VolumeSet>) {
        let mut merged = set.clone();
        if group.names.is_empty() {
            return (merged, Vec::new());
        }
        let others = group.names.iter().flat_map(|name| self.volume_sets_named(name));
        let others = others.filter(|it| it.node == set.node && it.id != set.id && it.transfer.is_none());
        let mut changed: Vec<_> = others
            .map(|it| (it.id, VolumeSet::clone(it)))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect();
        for other in &mut changed {
            merged.names.extend(other.names.extract_if(.., |name| group.names.contains(name)));
            merged.users.extend(other.users.iter().cloned());
        }
        let names: BTreeSet<_> = merged.names.extract_if(.., |name| !group.names.contains(name)).collect();
        if !names.is_empty() {
            let rest = VolumeSet::new(VolumeSetId::new(entropy), set.node);
            changed.push(VolumeSet { names, users: set.users.clone(), ..rest });
        }
        (merged, changed)
    }

    /// Returns the sets that change if the volume `name` is recorded on `node` only, or on no node.
    pub(crate) fn relocated(
        &self,
        name: &str,
        node: Option<NodeId>,
        entropy: &mut dyn Entropy,
    ) -> Vec<VolumeSet> {
        let stays = |set: &VolumeSet| Some(set.node) == node && set.transfer.is_none();
        let mut sets: Vec<_> =
            self.volume_sets_named(name).filter(|set| !stays(set)).map(|set| set.without(name)).collect();
        if let Some(node) = node.filter(|_| !self.volume_sets_named(name).any(|set| stays(set))) {
            sets.push(VolumeSet {
                names: [name.to_owned()].into(),
                ..VolumeSet::new(VolumeSetId::new(entropy), node)
            });
        }
        sets
    }

    /// Returns a copy of `set` in which a move to the node `to` has started.
    pub(crate) fn begin_move(&self, set: &VolumeSet, to: NodeId, is_requested: bool) -> VolumeSet {
        let healthy =
            self.volume_users(set).filter(|it| it.accepts_connections() && it.job_iteration.is_none());
        let transfer = VolumeMove {
            started: self.index(),
            from: set.node,
            to,
            phase: MovePhase::Copying,
            is_requested,
            percent: 0,
            healthy: healthy.map(|task| (task.service, task.slot)).collect(),
            is_return: false,
        };
        VolumeSet { transfer: Some(transfer), error: None, ..set.clone() }
    }

    pub(super) fn index_service_volumes(&mut self, old: Option<&Service>, new: Option<&Service>) {
        if old.map(|it| (&it.spec.task, &it.spec.labels)) != new.map(|it| (&it.spec.task, &it.spec.labels)) {
            let entries = |it: &Service| {
                let id = it.id;
                it.common_volumes().into_iter().map(move |(name, _)| (name, id))
            };
            reindex(
                &mut self.volume_services,
                old.into_iter().flat_map(entries),
                new.into_iter().flat_map(entries),
            );
        }
    }

    pub(super) fn index_task_volumes(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let [old, new] = [old, new].map(|task| task.filter(|task| !task.status.state.is_final()));
        if old.is_some() != new.is_some() {
            let [old, new] = [old, new].map(|task| {
                task.into_iter().flat_map(|task| task.volumes.iter().map(|name| (name.clone(), task.id)))
            });
            reindex(&mut self.volume_tasks, old, new);
        }
    }

    pub(super) fn index_volume_report(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let [before, after] = [old, new].map(|node| node.and_then(|node| node.description.volumes.as_ref()));
        if before == after {
            return;
        }
        let [removed, added] = [old, new].map(|node| {
            node.into_iter().flat_map(|node| node.volume_copies().map(|(name, _)| (name.clone(), node.id)))
        });
        reindex(&mut self.volume_copies, removed, added);
        let outdated = new.filter(|_| after.is_some_and(|report| report.is_outdated));
        reindex(&mut self.outdated_reports, old.map(|node| node.id), outdated.map(|node| node.id));
    }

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
        ids(&self.volume_names, name).filter_map(|id| self.volume_set(id))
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

    /// Returns the volume set whose location determines the node on which `task` must run, if any.
    ///
    /// Returns `None` for a task with cluster-scoped volumes unless they are all on one node. Such a task must wait.
    /// Volumes with node scope never determine the node of a global service's task.
    pub fn volumes_of(&self, task: &Task) -> Option<&Arc<VolumeSet>> {
        if self.has_cluster_volumes(task) {
            let sets = self.cluster_volumes_of(task).map(|name| self.volume_location(name));
            let sets = sets.collect::<Option<Vec<_>>>()?;
            let set = *sets.iter().max_by_key(|set| set.transfer.is_some())?;
            return sets.iter().all(|other| other.node == set.node).then_some(set);
        }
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

    /// Returns the reason why `set` cannot move to any node: one of its volumes has no usable current copy, several
    /// replicas share volumes with node scope, a task would not move with the volumes, or a node is stale.
    pub(crate) fn move_blocker(&self, set: &VolumeSet) -> Option<String> {
        let mut volumes = set.names.iter().filter_map(|name| self.volume(name));
        if let Some((volume, obstacle)) = volumes.find_map(|it| Some((it, self.volume_obstacle(it)?))) {
            return Some(self.describe_obstacle(&volume.name, obstacle));
        }
        let live: Vec<_> = self.volume_users(set).filter(|task| task.should_run()).collect();
        if let Some(reason) = live.iter().find_map(|task| self.describe_stale_backend(task)) {
            return Some(reason);
        }
        let first = live.first()?;
        let has_cluster_scope = set.names.iter().any(|name| self.cluster_volume(name).is_some());
        let other = live.iter().find(|task| (task.service, task.slot) != (first.service, first.slot));
        if let Some(other) = other.filter(|_| !has_cluster_scope) {
            return Some(format!(
                "the tasks {} and {} share it; stop all but one of them",
                first.slot_name(),
                other.slot_name()
            ));
        }
        let follows = |task: &Task| {
            self.has_cluster_volumes(task) == has_cluster_scope
                && (has_cluster_scope || self.volumes_of(task).is_some_and(|own| own.id == set.id))
        };
        let stays = live.iter().find(|task| !follows(task))?;
        Some(format!("task {} uses it and cannot move with it", stays.slot_name()))
    }

    /// Returns whether moving `set` to `node` would clash with another volume of the same name. Volumes that are moving
    /// to or from `node` count too.
    pub(crate) fn has_name_conflict(&self, set: &VolumeSet, node: NodeId) -> bool {
        let mut namesakes = set.names.iter().flat_map(|name| self.volume_sets_named(name));
        let is_in_the_way = |name: &String| {
            let stamp = self.cluster_volume(name)?.stamp?;
            let copy = self.node(node)?.volume_copy(name)?;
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
    pub(crate) fn unprepared_tasks<'s>(&'s self, set: &'s VolumeSet) -> impl Iterator<Item = &'s Arc<Task>> {
        let has_successor = |task: &Task| {
            self.slot_tasks(task.service, task.slot).any(|next| {
                next.node == Some(set.next_node())
                    && next.should_run()
                    && (TaskState::Ready..=TaskState::Running).contains(&next.status.state)
            })
        };
        self.volume_users(set).filter(move |task| {
            task.is_job_in_progress()
                || (task.should_run() && task.status.state == TaskState::Running && !has_successor(task))
        })
    }

    /// Returns a status text for the set's move, such as `moving to n2 (copying, 40%)`, or `None` if the set is not
    /// moving.
    pub fn describe_move(&self, set: &VolumeSet) -> Option<String> {
        let transfer = set.transfer.as_ref()?;
        let step = match transfer.phase {
            MovePhase::Copying => format!("copying, {}%", transfer.percent),
            MovePhase::Stopping => match self.unprepared_tasks(set).find(|task| task.job_iteration.is_some())
            {
                Some(job) => format!("waiting for job {} to end", job.service_name),
                None => "stopping the task".to_owned(),
            },
            MovePhase::Syncing => format!("copying the last changes, {}%", transfer.percent),
            MovePhase::Finishing if set.node == transfer.to => "finishing".to_owned(),
            MovePhase::Verifying if set.node == transfer.to => "waiting until the task is healthy".to_owned(),
            MovePhase::Finishing | MovePhase::Verifying => "cancelling".to_owned(),
        };
        let direction = if transfer.is_return { "back to" } else { "to" };
        Some(format!("moving {direction} {} ({step})", self.hostname(transfer.to)))
    }

    /// Returns whether `task` must wait for its node to come back up instead of being replaced.
    ///
    /// A task on a down node waits if it has local volumes there, if it represents a standalone container there, or if
    /// it must not run a second time.
    pub fn waits_for_node_recovery(&self, task: &Task) -> bool {
        let is_down = self.down_node(task).is_some();
        let Some(service) = self.service(task.service).filter(|_| is_down) else { return false };
        let has_data_there = || match task.slot {
            0 => service.spec.is_pinned_by_volumes(&task.spec),
            _ => self.volumes_of(task).is_some_and(|set| Some(set.node) == task.node),
        };
        let must_not_repeat = task.runs_at_most_once() || service.spec.labels.parsed().at_most_once;
        let is_bound = service.spec.is_attachment()
            || (must_not_repeat && task.status.state >= TaskState::Assigned)
            || has_data_there()
            || self.pinned_node(task) == task.node;
        task.may_run() && is_bound
    }

    /// Returns the other tasks that may be running as the replica of `task`, or `None` unless the service has the label
    /// [`AT_MOST_ONCE`](crate::label::AT_MOST_ONCE). That includes the tasks of a removed service that it succeeds.
    pub(crate) fn possible_twins<'s>(&'s self, task: &Task) -> Option<impl Iterator<Item = &'s Arc<Task>>> {
        let service =
            self.service(task.service).filter(|it| task.slot > 0 && it.spec.labels.parsed().at_most_once)?;
        let (id, slot) = (task.id, task.slot);
        let services = self.removed_services.iter().copied().chain([service.id]);
        Some(services.flat_map(move |it| self.slot_tasks(it, slot)).filter(move |other| {
            other.id != id
                && other.is_on_node()
                && (other.service == service.id
                    || other.service_name == service.spec.name
                    || service.release.predecessors.contains(&other.service))
        }))
    }

    /// Returns a silent node that may run another task of the replica of `task`, if the service has the label
    /// [`AT_MOST_ONCE`](crate::label::AT_MOST_ONCE). After a cluster restore, that is any node that has not reported.
    pub fn possible_twin_node(&self, task: &Task) -> Option<&Arc<Node>> {
        let down = self.possible_twins(task)?.find_map(|other| self.down_node(other));
        down.or_else(|| {
            self.nodes().find(|node| node.status.awaits_adoption && self.member(node.id).is_some())
        })
    }
}

/// Returns whether `node` is not drained and satisfies the placement constraints of `spec`.
pub(crate) fn may_stay(node: &Node, spec: &TaskSpec) -> bool {
    node.spec.availability != Availability::Drain && spec.placement.admits(node)
}
