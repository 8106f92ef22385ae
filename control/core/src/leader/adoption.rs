//! Adopts the tasks that the nodes have started since the backup from which the cluster was restored.
//!
//! A node that [awaits adoption](mesh_model::object::NodeStatus::awaits_adoption) gets no assignments, because they would
//! stop its tasks and name backends that are long gone. The node keeps serving with the assignments that it has. Once all
//! such nodes have reported their tasks, the leader corrects the store, and makes the nodes open new sessions.
//!
//! The leader plans nothing else meanwhile, because a new task could take the address of a task that is yet to be
//! reported. A node that misses [`REPORT_TIMEOUT`] is handled in the same way when it connects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_model::assignment::HeldTask;
use mesh_model::id::NodeId;
use mesh_model::object::{EndpointId, Node, Service, Task, TaskEndpoint, TaskState};
use mesh_model::spec::{ContainerSpec, ServiceMode};
use mesh_model::time::Timestamp;

use super::reports::sanitize;
use crate::features::data::lookup::may_stay;
use crate::features::data::status::current_copies;
use crate::leader::allocate::task_networks;
use crate::leader::draft::{Draft, with_state};
use crate::leader::scheduler::is_claim_of;
use crate::store::{Change, Delta, Store};

/// Maximum time for which a leader waits for the nodes' reports. A node finds a manager at a new address within seconds.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// The reports of the nodes that await adoption.
#[derive(Debug)]
pub(super) struct Adoption {
    /// The tasks of each node that has connected.
    reports: BTreeMap<NodeId, Vec<HeldTask>>,
    /// The nodes that have time to connect until `until`.
    awaited: BTreeSet<NodeId>,
    until: Timestamp,
}

impl Adoption {
    pub(super) fn new(store: &Store, now: Timestamp) -> Self {
        let awaited = store
            .nodes()
            .filter(|it| it.status.awaits_adoption && !it.status.state.is_down_or_left());
        Self {
            reports: BTreeMap::new(),
            awaited: awaited.map(|it| it.id).collect(),
            until: now + REPORT_TIMEOUT,
        }
    }

    /// Records the tasks of `node`, which is about to open a session. Only the first report of a node that awaits
    /// adoption counts, so that no node can prolong the adoption.
    pub(super) fn report(&mut self, store: &Store, node: NodeId, tasks: Vec<HeldTask>) {
        if awaits_adoption(store, node) {
            self.reports.entry(node).or_insert(tasks);
        }
    }

    /// Records that `node` has a session, and returns whether its assignments have to wait.
    pub(super) fn defers(&mut self, store: &Store, node: NodeId) -> bool {
        self.awaited.remove(&node);
        let defers = awaits_adoption(store, node);
        if defers {
            self.reports.entry(node).or_default();
        }
        defers
    }

    /// Handles a committed change. Returns a node whose deferred session has to be replaced by a new one.
    pub(super) fn observe(&mut self, change: &Change) -> Option<NodeId> {
        let Change::Node(Delta { old: Some(old), new }) = change else {
            return None;
        };
        if new.as_ref().is_some_and(|new| new.status.awaits_adoption) {
            return None;
        }
        self.awaited.remove(&old.id);
        self.reports.remove(&old.id).map(|_| old.id)
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        if self.until <= now {
            self.awaited.clear();
        }
    }

    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.awaited.first().map(|_| self.until)
    }

    /// Returns whether the other planning stages have to wait.
    pub(super) fn is_active(&self) -> bool {
        !self.awaited.is_empty() || !self.reports.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        self.awaited.is_empty() && !self.reports.is_empty()
    }

    /// Replaces the tasks from the backup with the reported ones. Releases the nodes once all of that is committed.
    pub(super) fn plan(&self, draft: &mut Draft<'_>) {
        if forget_unplaced_tasks(draft, self.reports.values().flatten()) {
            return;
        }
        let mut has_changed = false;
        for (node, held) in &self.reports {
            has_changed |= end_missing_tasks(draft, *node, held);
        }
        let endpoints = draft.store().tasks().flat_map(|task| &task.endpoints);
        let mut taken: BTreeSet<_> = endpoints.map(|endpoint| endpoint.id).collect();
        for (node, held) in self
            .reports
            .iter()
            .flat_map(|(node, tasks)| tasks.iter().map(|held| (*node, held)))
        {
            let task = adopted(draft.store(), node, held, &taken).or_else(|| twin(draft.store(), node, held));
            if let Some(task) = task.filter(|_| !draft.is_full()) {
                taken.extend(task.endpoints.iter().map(|endpoint| endpoint.id));
                draft.put_task(Task {
                    running_at: Some(draft.now()),
                    ..task
                });
                has_changed = true;
            }
        }
        if has_changed || draft.is_full() {
            return;
        }
        for id in self.reports.keys() {
            if let Some(mut node) = draft.store().node(*id).map(|node| Node::clone(node)) {
                node.status.awaits_adoption = false;
                draft.put_node(node);
            }
        }
    }
}

fn awaits_adoption(store: &Store, node: NodeId) -> bool {
    store.node(node).is_some_and(|node| node.status.awaits_adoption)
}

/// Deletes the `held` tasks that had no node yet when the backup was taken, so that they are adopted like newer tasks and
/// not placed a second time. Returns whether there were any.
fn forget_unplaced_tasks<'h>(draft: &mut Draft<'_>, held: impl Iterator<Item = &'h HeldTask>) -> bool {
    let mut has_changed = false;
    for held in held {
        let stored = draft
            .store()
            .task(held.id)
            .filter(|it| it.status.state < TaskState::Assigned);
        if let Some(task) = stored.filter(|_| !draft.is_full()).cloned() {
            draft.delete_task(&task);
            has_changed = true;
        }
    }
    has_changed
}

/// Ends the tasks that the backup has on `node`, but that are not among those `held` there. Returns whether there were any.
///
/// That includes tasks that had not started when the backup was taken. Starting them now could repeat a job, or make an
/// old copy of a volume current.
fn end_missing_tasks(draft: &mut Draft<'_>, node: NodeId, held: &[HeldTask]) -> bool {
    let held = held
        .iter()
        .filter(|it| !it.is_stopping || at_most_once(draft.store(), it).is_some());
    let held: BTreeSet<_> = held.map(|task| task.id).collect();
    let tasks = draft.store().node_tasks(node).filter(|task| task.is_on_node());
    let missing: Vec<_> = tasks.filter(|task| !held.contains(&task.id)).cloned().collect();
    for task in &missing {
        let err = "the task ended after the cluster backup was taken";
        draft.put_task(with_state(
            task,
            TaskState::Orphaned,
            "orphaned",
            err,
            draft.now(),
        ));
    }
    !missing.is_empty()
}

/// Returns the task to store for `held`, or `None` unless the scheduler could have put an equal task on `node`. A worker
/// therefore gains no secrets by inventing a task. `taken` has the IDs of all endpoints in the store.
fn adopted(store: &Store, node: NodeId, held: &HeldTask, taken: &BTreeSet<EndpointId>) -> Option<Task> {
    let is_new =
        held.status.state == TaskState::Running && !held.is_stopping && store.task(held.id).is_none();
    let service = store
        .service(held.service)
        .filter(|service| is_new && held.runs(&service.spec.task))?;
    let mut task = Task {
        id: held.id,
        node: Some(node),
        status: held.status.clone(),
        endpoints: held.endpoints.clone(),
        generic: held.generic.clone(),
        inherited: held.inherited,
        ..Task::sample(service, held.slot)
    };
    sanitize(&mut task.status);
    for name in store.cluster_volumes_of(&task.clone()) {
        let copies = current_copies(store, store.volume(name)?);
        let [(holder, copy)] = copies[..] else { return None };
        let stamp = copy
            .stamp
            .filter(|stamp| holder.id == node && held.stamps.get(name) == Some(stamp))?;
        task.stamps.insert(name.clone(), stamp);
    }
    let node = store.node(node)?;
    let fits = may_stay(node, &task.spec)
        && is_claim_of(node, &task)
        && task.host_ports == held.host_ports
        && has_free_slot(store, service, &task)
        && has_free_endpoints(store, &task, taken);
    fits.then_some(task)
}

/// Returns the service of `held` if its replicas must not run twice.
fn at_most_once<'s>(store: &'s Store, held: &HeldTask) -> Option<&'s Arc<Service>> {
    store
        .service(held.service)
        .filter(|service| service.spec.labels.parsed().at_most_once)
}

/// Returns a retired task that stands for `held`, which cannot be adopted, so that its replica waits for it to stop. It
/// has only the image of the service's spec, because the node's report may be spoofed.
fn twin(store: &Store, node: NodeId, held: &HeldTask) -> Option<Task> {
    let service = at_most_once(store, held)?;
    let ServiceMode::Replicated { replicas } = service.spec.mode else {
        return None;
    };
    let is_known = |other: &Arc<Task>| other.node == Some(node) && !other.status.state.is_final();
    if held.status.state.is_final()
        || !(1..=replicas).contains(&held.slot)
        || store.task(held.id).is_some()
        || store.slot_tasks(service.id, held.slot).any(is_known)
    {
        return None;
    }
    let mut spec = service.spec.task.clone();
    spec.container = ContainerSpec {
        image: spec.container.image,
        ..ContainerSpec::default()
    };
    spec.networks.clear();
    let mut task = Task {
        id: held.id,
        node: Some(node),
        desired_state: TaskState::Shutdown,
        spec: Arc::new(spec),
        host_ports: Vec::new(),
        volumes: Vec::new(),
        ..Task::sample(service, held.slot)
    };
    task.status.state = TaskState::Running;
    Some(task)
}

/// Returns whether the task's slot suits its service, and its node has fewer tasks than the service has replicas.
fn has_free_slot(store: &Store, service: &Service, task: &Task) -> bool {
    let limit = match service.spec.mode {
        ServiceMode::Replicated { replicas } if task.slot > 0 => replicas as usize,
        ServiceMode::Global => 1,
        _ => 0,
    };
    let here = store
        .service_tasks(service.id)
        .filter(|other| other.node == task.node && other.may_be_running());
    here.count() < limit
}

/// Returns whether the task has one unused endpoint in each of its networks, and in no others.
fn has_free_endpoints(store: &Store, task: &Task, taken: &BTreeSet<EndpointId>) -> bool {
    let is_free = |endpoint: &TaskEndpoint| {
        endpoint.id < store.next_endpoint()
            && !taken.contains(&endpoint.id)
            && store
                .network(endpoint.network)
                .is_some_and(|it| it.subnet.contains(&endpoint.address))
            && store.address_owner(endpoint.network, endpoint.address).is_none()
    };
    let ids: BTreeSet<_> = task.endpoints.iter().map(|endpoint| endpoint.id).collect();
    let networks: BTreeSet<_> = task.endpoints.iter().map(|endpoint| endpoint.network).collect();
    let needed: BTreeSet<_> = task_networks(store, task).into_iter().collect();
    // A task keeps its endpoint after the service has lost its last port or route.
    let mut surplus = networks.difference(&needed);
    [ids.len(), networks.len()] == [task.endpoints.len(); 2]
        && needed.is_subset(&networks)
        && surplus.all(|network| store.global_networks().any(|global| global == *network))
        && task.endpoints.iter().all(is_free)
}
