//! Tracks the tasks, reservations and host ports of each node incrementally, and keeps the nodes sorted by load.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{Node, NodeState, Task, TaskState};
use mesh_model::port::{Port, Protocol};
use mesh_model::spec::{Availability, ResourceAmount};

use super::generic::{GenericUsage, decrement};
use crate::store::Store;

/// The fixed-point value that represents 100% of a node's CPU or memory.
const FULL_SHARE: u32 = 1 << 16;

/// The tasks, reservations and host ports of one node.
#[derive(Debug, Default)]
pub(super) struct NodeLoad {
    /// The node, or `None` if it was removed from the cluster but still has tasks.
    node: Option<Arc<Node>>,
    /// Number of assigned tasks that have not ended, including those that are stopping.
    tasks: u32,
    /// Number of assigned tasks that are meant to keep running.
    pub active: u32,
    by_service: BTreeMap<ServiceId, u32>,
    /// CPU and memory reserved by all tasks that have not ended.
    pub reserved: ResourceAmount,
    /// Generic resources held by all tasks that have not ended.
    pub generic: GenericUsage,
    ports: BTreeMap<(Port, Protocol), u32>,
    /// This node's current sort keys in `NodeLoads::by_tasks` and `NodeLoads::by_share`. `None` while the node accepts
    /// no tasks.
    position: Option<Fullness>,
}

/// The load values by which nodes are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fullness {
    /// Number of assigned tasks that are meant to keep running.
    pub active: u32,
    /// The larger of two fractions: reserved CPU divided by the node's CPU, and reserved memory divided by the node's
    /// memory. The unit is 1/65536.
    pub share: u32,
}

/// The order in which nodes are considered for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SortBy {
    /// Fewest tasks first. Used for tasks without CPU or memory reservations.
    Tasks,
    /// Nodes with the smallest reserved fraction of CPU or memory come first. Used for tasks that reserve CPU or
    /// memory.
    Reserved,
}

/// The key for sorting nodes by load. The first two fields are the task count and the reserved share of CPU or memory.
/// `SortBy` selects which of them comes first. The node ID breaks ties.
pub(super) type Position = (u32, u32, NodeId);

/// The load of every node.
#[derive(Debug, Default)]
pub(super) struct NodeLoads {
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// The tasks that are assigned to a node and have not ended. Each value is a copy of the task as it was when it was
    /// last counted in its node's load.
    tasks: BTreeMap<TaskId, Arc<Task>>,
    /// For each service, the nodes that have a live task of it. A live task has not ended and is meant to keep running.
    hosts: BTreeMap<ServiceId, BTreeSet<NodeId>>,
    /// Nodes that accept tasks, sorted by task count and then by reserved share. A node's reserved share is the
    /// reserved fraction of its CPU or of its memory, whichever is larger.
    by_tasks: BTreeSet<Position>,
    /// Nodes that accept tasks, sorted by reserved share and then by task count. A node's reserved share is the
    /// reserved fraction of its CPU or of its memory, whichever is larger.
    by_share: BTreeSet<Position>,
    /// The nodes that have a zone.
    pub zoned: BTreeSet<NodeId>,
}

/// Returns whether the task is assigned to a node and has not ended.
fn holds_resources(task: &Task) -> bool {
    task.node.is_some() && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
}

/// Returns whether two versions of a task put the same load on the same node.
fn is_same_load(one: &Task, other: &Task) -> bool {
    one.node == other.node
        && one.should_run() == other.should_run()
        && one.spec == other.spec
        && one.host_ports == other.host_ports
        && one.generic == other.generic
}

impl NodeLoads {
    /// Returns the load of only the node `id`, as if the tasks `omitted` had ended.
    pub(super) fn of_node_without(store: &Store, id: NodeId, omitted: &[TaskId]) -> Self {
        let mut loads = Self::default();
        let mut gone = omitted.iter().filter_map(|task| store.task(*task));
        let frees_ports = gone.any(|task| task.may_be_running() && task.spec.container.options.host_network);
        if let Some(mut node) = store.node(id).cloned() {
            if frees_ports {
                // The node cannot tell the ports of a task in its own network from those of other programs.
                Arc::make_mut(&mut node).description.listening.clear();
            }
            loads.put_node(&node);
        }
        for task in store.node_tasks(id).filter(|task| !omitted.contains(&task.id)) {
            loads.set_task(task.id, Some(task));
        }
        loads
    }

    pub(super) fn new(store: &Store) -> Self {
        let mut loads = Self::default();
        store.nodes().for_each(|node| loads.put_node(node));
        store.tasks().for_each(|task| loads.set_task(task.id, Some(task)));
        loads
    }

    /// Returns the node and its load, or `None` if it is not in the cluster.
    pub(super) fn get(&self, node: NodeId) -> Option<(&Node, &NodeLoad)> {
        let load = self.nodes.get(&node)?;
        Some((load.node.as_deref()?, load))
    }

    /// Returns every node in the cluster with its load.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Node, &NodeLoad)> {
        self.nodes
            .values()
            .filter_map(|load| Some((load.node.as_deref()?, load)))
    }

    /// Returns the nodes with an active task of `service`. A task is active if it has not ended and is meant to keep
    /// running.
    pub(super) fn hosts(&self, service: ServiceId) -> impl Iterator<Item = NodeId> {
        self.hosts.get(&service).into_iter().flatten().copied()
    }

    /// Iterates over the nodes that accept tasks, and yields the sort key of each node. `order` selects the sort order.
    /// Starts after the key `position`, or at the beginning if `position` is `None`.
    pub(super) fn after(&self, order: SortBy, position: Option<Position>) -> impl Iterator<Item = Position> {
        let positions = match order {
            SortBy::Tasks => &self.by_tasks,
            SortBy::Reserved => &self.by_share,
        };
        let from = position.map_or(Bound::Unbounded, Bound::Excluded);
        positions.range((from, Bound::Unbounded)).copied()
    }

    pub(super) fn put_node(&mut self, node: &Arc<Node>) {
        self.nodes.entry(node.id).or_default().node = Some(node.clone());
        self.zoned.remove(&node.id);
        self.zoned
            .extend(node.spec.labels.parsed().zone.as_ref().map(|_| node.id));
        self.reposition(node.id);
    }

    pub(super) fn remove_node(&mut self, node: NodeId) {
        if let Some(load) = self.nodes.get_mut(&node) {
            load.node = None;
        }
        self.zoned.remove(&node);
        self.reposition(node);
    }

    /// Returns the copy of the task from which its share of the node's load was computed. Returns `None` if the task is
    /// unassigned or has ended.
    pub(super) fn task(&self, task: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&task)
    }

    /// Returns whether [`NodeLoads::set_task`] would change any node's load.
    pub(super) fn differs(&self, id: TaskId, task: Option<&Task>) -> bool {
        match (self.tasks.get(&id), task.filter(|task| holds_resources(task))) {
            (None, None) => false,
            (Some(old), Some(new)) => !is_same_load(old, new),
            _ => true,
        }
    }

    /// Updates the node loads after the task with the ID `id` has changed. `task` is the new version. If `task` is
    /// `None`, the task no longer counts towards any node's load. The call is idempotent.
    pub(super) fn set_task(&mut self, id: TaskId, task: Option<&Arc<Task>>) {
        let new = task.filter(|task| holds_resources(task));
        let differs = self.differs(id, new.map(|task| &**task));
        let old = match new {
            Some(new) => self.tasks.insert(id, new.clone()),
            None => self.tasks.remove(&id),
        };
        if differs {
            if let Some(old) = old {
                self.count(&old, false);
            }
            if let Some(new) = new {
                self.count(new, true);
            }
        }
    }

    fn count(&mut self, task: &Task, add: bool) {
        self.change(
            task,
            |load| if add { load.add(task) } else { load.subtract(task) },
        );
    }

    /// Temporarily subtracts a task from its node's task counts. The scheduler uses these counts to spread tasks and to
    /// limit replicas per node. The task's resources and ports stay reserved.
    pub(super) fn exclude(&mut self, task: &Task) {
        self.change(task, |load| load.remove_active(task));
    }

    /// Adds a task back to its node's task counts after [`NodeLoads::exclude`] subtracted it.
    pub(super) fn include(&mut self, task: &Task) {
        self.change(task, |load| load.add_active(task));
    }

    fn change(&mut self, task: &Task, change: impl FnOnce(&mut NodeLoad)) {
        let Some(id) = task.node else { return };
        let load = self.nodes.entry(id).or_default();
        let hosted = load.of_service(task.service) > 0;
        change(load);
        match (hosted, load.of_service(task.service) > 0) {
            (false, true) => drop(self.hosts.entry(task.service).or_default().insert(id)),
            (true, false) => {
                if let Some(hosts) = self.hosts.get_mut(&task.service) {
                    hosts.remove(&id);
                    if hosts.is_empty() {
                        self.hosts.remove(&task.service);
                    }
                }
            }
            _ => {}
        }
        self.reposition(id);
    }

    /// Updates the position of node `id` in `by_tasks` and `by_share`, the two sets that order nodes by load. If the
    /// node accepts no tasks, removes it from both sets.
    fn reposition(&mut self, id: NodeId) {
        let Some(load) = self.nodes.get_mut(&id) else {
            return;
        };
        let node = load.node.clone();
        let position = node
            .as_ref()
            .filter(|node| takes_tasks(node))
            .map(|node| load.fullness(node));
        let old = std::mem::replace(&mut load.position, position);
        let gone = node.is_none() && load.tasks == 0;
        if old != position {
            if let Some(Fullness { active, share }) = old {
                self.by_tasks.remove(&(active, share, id));
                self.by_share.remove(&(share, active, id));
            }
            if let Some(Fullness { active, share }) = position {
                self.by_tasks.insert((active, share, id));
                self.by_share.insert((share, active, id));
            }
        }
        if gone {
            self.nodes.remove(&id);
        }
    }
}

/// Returns whether the node is ready and active, and so accepts new tasks.
pub(crate) fn takes_tasks(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
}

impl NodeLoad {
    /// Returns the number of tasks of `service` on this node that have not ended and are meant to keep running.
    pub(super) fn of_service(&self, service: ServiceId) -> u32 {
        self.by_service.get(&service).copied().unwrap_or(0)
    }

    /// Returns whether a task that has not ended holds the host port.
    pub(super) fn holds_port(&self, port: (Port, Protocol)) -> bool {
        self.ports.contains_key(&port)
    }

    pub(super) fn fullness(&self, node: &Node) -> Fullness {
        let has = node.description.resources;
        let cpus = share(self.reserved.nano_cpus, has.nano_cpus);
        let memory = share(self.reserved.memory_bytes, has.memory_bytes);
        Fullness {
            active: self.active,
            share: cpus.max(memory),
        }
    }

    fn add_active(&mut self, task: &Task) {
        if task.should_run() {
            self.active += 1;
            *self.by_service.entry(task.service).or_default() += 1;
        }
    }

    fn remove_active(&mut self, task: &Task) {
        if task.should_run() {
            self.active = self.active.saturating_sub(1);
            decrement(&mut self.by_service, task.service);
        }
    }

    fn add(&mut self, task: &Task) {
        self.tasks += 1;
        self.add_active(task);
        let reserved = task.spec.resources.reservations;
        self.reserved.nano_cpus = self.reserved.nano_cpus.saturating_add(reserved.nano_cpus);
        self.reserved.memory_bytes = self.reserved.memory_bytes.saturating_add(reserved.memory_bytes);
        self.generic.add(&task.generic);
        for port in &task.host_ports {
            *self.ports.entry((port.published, port.protocol)).or_default() += 1;
        }
    }

    fn subtract(&mut self, task: &Task) {
        self.tasks = self.tasks.saturating_sub(1);
        self.remove_active(task);
        let reserved = task.spec.resources.reservations;
        self.reserved.nano_cpus = self.reserved.nano_cpus.saturating_sub(reserved.nano_cpus);
        self.reserved.memory_bytes = self.reserved.memory_bytes.saturating_sub(reserved.memory_bytes);
        self.generic.subtract(&task.generic);
        for port in &task.host_ports {
            decrement(&mut self.ports, (port.published, port.protocol));
        }
    }
}

/// Returns the fraction of a resource that is in use, in units of 1/65536. `used` is the amount in use, and `has` is
/// the capacity.
fn share(used: u64, has: u64) -> u32 {
    let whole = u128::from(FULL_SHARE);
    match has {
        0 if used == 0 => 0,
        0 => FULL_SHARE,
        _ => u32::try_from(u128::from(used) * whole / u128::from(has)).unwrap_or(u32::MAX),
    }
}
