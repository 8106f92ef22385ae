//! The tasks that are waiting for a node, grouped by spec.
//!
//! When a node changes, the scheduler checks only that node again, and does so once per group instead of once per task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{AllocatedPort, Task};

use super::filter::{Explanation, Filter, failed_filter};
use super::load::NodeLoads;

/// The key by which the scheduler groups pending tasks. All tasks in a group have the same service, spec version and
/// host ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupKey {
    service: ServiceId,
    spec_version: u64,
    ports: Vec<AllocatedPort>,
}

/// A group of pending tasks that the scheduler treats as interchangeable. Each task is stored as a pair of its slot
/// number and its ID.
#[derive(Debug)]
pub(super) struct Group {
    /// The first task added to the group. The scheduler runs its filters on this task and uses the result for the whole
    /// group.
    example: Arc<Task>,
    /// Tasks whose status has not yet been updated with the current reason why they cannot be scheduled.
    unexplained: BTreeSet<(u32, TaskId)>,
    /// Tasks whose status already shows the current reason why they cannot be scheduled.
    explained: BTreeSet<(u32, TaskId)>,
    /// The reason why the group's tasks cannot be scheduled, as last written to their status.
    last_reason: String,
    /// The reason why no node is suitable for this group's tasks. It is updated when nodes change. `None` means that
    /// the scheduler should try to place the tasks.
    explanation: Option<Explanation>,
}

/// All tasks that are waiting for a node.
#[derive(Debug, Default)]
pub(super) struct PendingTasks {
    groups: BTreeMap<GroupKey, Group>,
    /// Groups of pending tasks that need a scheduling attempt or a status update.
    due: BTreeSet<GroupKey>,
    keys: BTreeMap<TaskId, (u32, GroupKey)>,
    /// Groups of unschedulable tasks that are waiting for a resource reservation or a host port. Such a group may
    /// become schedulable when a task of another service frees the resource or port.
    by_load: BTreeSet<GroupKey>,
    preassigned: Preassigned,
}

/// Pending tasks that are already bound to one node, for example because their service is global or their local volume
/// is on that node.
#[derive(Debug, Default)]
struct Preassigned {
    by_node: BTreeMap<NodeId, BTreeSet<TaskId>>,
    nodes: BTreeMap<TaskId, NodeId>,
    /// Tasks that need a scheduling attempt.
    due: BTreeSet<TaskId>,
}

/// The result of checking one node against the scheduling filters for a group of pending tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fit {
    /// The node that was checked is not in the cluster.
    NoNode,
    /// The node passes all filters.
    Fits,
    /// The node fails this filter.
    Fails(Filter),
}

/// A record of which unschedulable tasks fit on one node, taken before the node or its tasks change. It holds the
/// result of the scheduling filters for each group of tasks that the change may affect.
pub(super) struct FitBefore(Vec<(GroupKey, Fit)>);

impl GroupKey {
    pub(super) fn of(task: &Task) -> Self {
        Self {
            service: task.service,
            spec_version: task.spec_version,
            ports: task.host_ports.clone(),
        }
    }
}

impl PendingTasks {
    /// Adds a pending task and queues it for a scheduling attempt.
    pub(super) fn add(&mut self, task: &Arc<Task>) {
        if let Some(node) = task.node {
            self.preassigned.add(task.id, node);
            return;
        }
        let key = GroupKey::of(task);
        let member = (task.slot, task.id);
        let group = self
            .groups
            .entry(key.clone())
            .or_insert_with(|| Group::new(task.clone()));
        group.explained.remove(&member);
        group.unexplained.insert(member);
        // The new task may be replacing an old task, which then no longer counts towards the service's limit on
        // replicas per node. The old task's node may now accept another replica. So if the service has such a limit,
        // retry all pending tasks in the group.
        if group.has_replica_limit() {
            group.explanation = None;
            self.by_load.remove(&key);
        }
        self.due.insert(key.clone());
        self.keys.insert(task.id, (task.slot, key));
    }

    /// Returns whether the task is pending.
    pub(super) fn has(&self, task: TaskId) -> bool {
        self.keys.contains_key(&task) || self.preassigned.nodes.contains_key(&task)
    }

    /// Removes a task, and its group if that is then empty.
    pub(super) fn remove(&mut self, task: TaskId) {
        self.preassigned.remove(task);
        let Some((slot, key)) = self.keys.remove(&task) else {
            return;
        };
        let Some(group) = self.groups.get_mut(&key) else {
            return;
        };
        group.unexplained.remove(&(slot, task));
        group.explained.remove(&(slot, task));
        if group.next().is_none() {
            self.groups.remove(&key);
            self.due.remove(&key);
            self.by_load.remove(&key);
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty() || !self.preassigned.due.is_empty()
    }

    /// Returns the key of the next task group that needs a scheduling attempt or a status update.
    pub(super) fn next_due(&self) -> Option<GroupKey> {
        self.due.first().cloned()
    }

    pub(super) fn group(&mut self, key: &GroupKey) -> Option<&mut Group> {
        self.groups.get_mut(key)
    }

    /// Removes a group from the queue of groups that need a scheduling attempt or a status update.
    pub(super) fn done(&mut self, key: &GroupKey) {
        self.due.remove(key);
    }

    /// Dequeues the next pending task that is already bound to a node. If the task stays pending, a change to that node
    /// queues it again.
    pub(super) fn next_preassigned(&mut self) -> Option<TaskId> {
        self.preassigned.due.pop_first()
    }

    /// Records that no node is suitable for a group of pending tasks. `explanation` gives the reason.
    pub(super) fn mark_unschedulable(&mut self, key: &GroupKey, explanation: Explanation) {
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        if group.depends_on_load() {
            self.by_load.insert(key.clone());
        }
        group.explanation = Some(explanation);
    }

    /// Checks whether each group of unschedulable tasks fits on `node`, and returns the results. Call this before
    /// changing the node or one of its tasks. After the change, pass the results to `requeue_changed`.
    ///
    /// If a task is about to change, `service` is that task's service. If the node itself is about to change, `service`
    /// is `None`.
    pub(super) fn fit_before(
        &self,
        loads: &NodeLoads,
        node: NodeId,
        service: Option<ServiceId>,
    ) -> FitBefore {
        let concerned: Vec<&GroupKey> = match service {
            None => self.groups.keys().collect(),
            Some(service) => {
                let own = self.of_service(service).filter(|key| !self.by_load.contains(key));
                self.by_load.iter().chain(own).collect()
            }
        };
        let refused = |key: &&GroupKey| {
            self.groups
                .get(key)
                .is_some_and(|group| group.explanation.is_some())
        };
        let concerned = concerned.into_iter().filter(refused);
        FitBefore(
            concerned
                .map(|key| (key.clone(), self.fit(loads, node, key)))
                .collect(),
        )
    }

    /// Runs the filters on `node` again after a change, and compares the results with `before`.
    ///
    /// A group of tasks that now fits on the node is queued for scheduling. A group that now fails a different filter
    /// gets an updated error message. Pending tasks that are bound to the node are queued too.
    pub(super) fn requeue_changed(&mut self, loads: &NodeLoads, node: NodeId, before: FitBefore) {
        for (key, old) in before.0 {
            let new = self.fit(loads, node, &key);
            let Some(group) = self.groups.get_mut(&key).filter(|_| old != new) else {
                continue;
            };
            // Schedule this group of tasks again if it now fits on the node. Also schedule it again if the node is at
            // its replica limit (`MaxReplicas`), because that result may be too strict. The `fit` call above counts
            // tasks that are being replaced, but the scheduler does not.
            if new == Fit::Fits || new == Fit::Fails(Filter::MaxReplicas) {
                group.explanation = None;
                self.by_load.remove(&key);
            } else if let Some(explanation) = &mut group.explanation {
                explanation.change(old.filter(), new.filter());
            }
            self.due.insert(key);
        }
        self.preassigned.requeue(node);
    }

    /// Queues another scheduling attempt for the pending tasks that can run only on `node`.
    pub(super) fn requeue_bound(&mut self, node: NodeId) {
        self.preassigned.requeue(node);
    }

    fn of_service(&self, service: ServiceId) -> impl Iterator<Item = &GroupKey> {
        let first = GroupKey {
            service,
            spec_version: 0,
            ports: Vec::new(),
        };
        self.groups
            .range(first..)
            .map(|(key, _)| key)
            .take_while(move |key| key.service == service)
    }

    fn fit(&self, loads: &NodeLoads, node: NodeId, key: &GroupKey) -> Fit {
        match (loads.get(node), self.groups.get(key)) {
            (Some((node, load)), Some(group)) => {
                failed_filter(node, load, &group.example).map_or(Fit::Fits, Fit::Fails)
            }
            _ => Fit::NoNode,
        }
    }
}

impl Fit {
    fn filter(self) -> Option<Filter> {
        match self {
            Self::Fails(filter) => Some(filter),
            Self::NoNode | Self::Fits => None,
        }
    }
}

impl Group {
    fn new(example: Arc<Task>) -> Self {
        let (unexplained, explained) = (BTreeSet::new(), BTreeSet::new());
        Self {
            example,
            unexplained,
            explained,
            last_reason: String::new(),
            explanation: None,
        }
    }

    pub(super) fn example(&self) -> Arc<Task> {
        self.example.clone()
    }

    /// Returns whether the last scheduling attempt found no suitable node for this group of tasks. Returns `false`
    /// before the first attempt, and after a cluster change that may have made a node suitable.
    pub(super) fn is_unschedulable(&self) -> bool {
        self.explanation.is_some()
    }

    /// Returns the next task to schedule, which is the one with the lowest slot number.
    pub(super) fn next(&self) -> Option<TaskId> {
        let first = [self.unexplained.first(), self.explained.first()]
            .into_iter()
            .flatten()
            .min();
        first.map(|(_, task)| *task)
    }

    /// Returns the next task whose status is out of date, and the current reason why the task cannot be scheduled. The
    /// caller must write that reason to the task's status.
    pub(super) fn next_unexplained(&mut self) -> Option<(TaskId, &str)> {
        let now = self.explanation.as_ref().map(ToString::to_string)?;
        if now != self.last_reason {
            self.last_reason = now;
            self.unexplained.append(&mut self.explained);
        }
        let next = self.unexplained.pop_first()?;
        self.explained.insert(next);
        Some((next.1, &self.last_reason))
    }

    fn has_replica_limit(&self) -> bool {
        self.example.spec.placement.max_replicas_per_node > 0
    }

    fn depends_on_load(&self) -> bool {
        self.example.spec.resources.reserves_any() || !self.example.host_ports.is_empty()
    }
}

impl Preassigned {
    fn add(&mut self, task: TaskId, node: NodeId) {
        self.nodes.insert(task, node);
        self.by_node.entry(node).or_default().insert(task);
        self.due.insert(task);
    }

    fn remove(&mut self, task: TaskId) {
        let Some(node) = self.nodes.remove(&task) else {
            return;
        };
        self.due.remove(&task);
        if let Some(others) = self.by_node.get_mut(&node) {
            others.remove(&task);
            if others.is_empty() {
                self.by_node.remove(&node);
            }
        }
    }

    fn requeue(&mut self, node: NodeId) {
        self.due.extend(self.by_node.get(&node).into_iter().flatten());
    }
}
