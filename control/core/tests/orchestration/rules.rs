//! The invariants that the orchestration tests check after every event in the simulated cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::Store;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{NodeState, Service, Task, TaskState, UpdateState};
use mesh_model::spec::{ServiceMode, UpdateConfig, UpdateOrder};

/// The key of a slot, which is one replica of a service. The key is `(slot number, None)` for a replicated service and
/// `(0, node)` for a global service.
type SlotKey = (u32, Option<NodeId>);

/// The invariant checker, with its observations of the cluster so far.
#[derive(Debug, Default)]
pub struct Rules {
    /// Whether the test injects no task or node failures. Service availability is checked only if this is `true`.
    pub fault_free: bool,
    /// Whether to print every task state change.
    pub verbose: bool,
    /// Nodes that were disconnected at some point. The stored state of their tasks may be stale.
    pub ever_silent: BTreeSet<NodeId>,
    /// Services whose replicas were all running at some point, each with its replica count at that time.
    pub fully_available: BTreeSet<(ServiceId, u64)>,
    pub states: BTreeMap<TaskId, (TaskState, TaskState)>,
    /// Tasks that were running at some point, and so may have received traffic.
    pub served: BTreeSet<TaskId>,
    /// The Raft log index of the store when the invariants were last checked.
    pub index: u64,
}

impl Rules {
    pub fn new(fault_free: bool) -> Self {
        Self {
            fault_free,
            ..Self::default()
        }
    }

    /// Checks all invariants, unless the store is unchanged since the last call.
    pub fn check_invariants(&mut self, store: &Store) {
        if std::mem::replace(&mut self.index, store.index()) == store.index() {
            return;
        }
        for task in store.tasks() {
            self.moves_forward(store, task);
            if serves(task) {
                self.served.insert(task.id);
            }
            self.check_deregistered_before_stop(store, task);
        }
        self.states.retain(|id, _| store.task(*id).is_some());
        self.served.retain(|id| store.task(*id).is_some());
        for service in store.services() {
            let places = places(store, service.id);
            for (place, tasks) in &places {
                self.check_single_running_task(store, service, *place, tasks);
                history_is_short(store, service, *place, tasks);
            }
            if self.fault_free {
                self.check_availability(service, &places);
            }
        }
    }

    fn moves_forward(&mut self, store: &Store, task: &Task) {
        let now = (task.status.state, task.desired_state);
        let before = self.states.insert(task.id, now);
        if self.verbose && before != Some(now) {
            println!(
                "{:>6} {} v{} {now:?} {}",
                store.index(),
                task.name(),
                task.spec_version,
                task.status.err
            );
        }
        if let Some((state, desired)) = before {
            assert!(
                state <= now.0,
                "{} went from {state} back to {}",
                task.name(),
                now.0
            );
            assert!(
                desired <= now.1,
                "desired state of {} went from {desired} back to {}",
                task.name(),
                now.1
            );
        }
    }

    /// Asserts that `task` did not stop before it was deregistered from the load balancers. The check applies only if
    /// the task has served traffic. It is skipped if the task's node was ever disconnected or has been removed.
    fn check_deregistered_before_stop(&self, store: &Store, task: &Task) {
        let stopped = task.status.state == TaskState::Shutdown && self.served.contains(&task.id);
        let there = task
            .node
            .is_some_and(|node| store.node(node).is_some() && !self.ever_silent.contains(&node));
        let cleared = task.departure.is_some_and(|departure| departure.deregistered);
        assert!(
            !stopped || !there || cleared,
            "{} stopped before it was deregistered from the load balancers",
            task.name()
        );
    }

    /// Asserts that each replica has at most one running task, unless the service's update order is `start-first`.
    /// Tasks are not counted if their node is not ready or was ever disconnected.
    fn check_single_running_task(
        &self,
        store: &Store,
        service: &Service,
        place: SlotKey,
        tasks: &[Arc<Task>],
    ) {
        if service.spec.update.order == UpdateOrder::StartFirst {
            return;
        }
        let seen = |task: &&Arc<Task>| {
            let node = task.node.and_then(|node| store.node(node));
            node.is_some_and(|node| {
                node.status.state == NodeState::Ready && !self.ever_silent.contains(&node.id)
            })
        };
        let running = tasks
            .iter()
            .filter(|task| task.status.state == TaskState::Running)
            .filter(seen);
        let running: Vec<_> = running.map(|task| task.name()).collect();
        assert!(
            running.len() <= 1,
            "{} slot {place:?} has several running tasks: {running:?}",
            service.spec.name
        );
    }

    /// Asserts that a replicated service stays available during updates. Checks nothing until the first time that every
    /// replica has a running task.
    ///
    /// At most `parallelism` replicas may be starting at once. With the update order `stop-first`, at most
    /// `parallelism` replicas may lack a running task. With `start-first`, every replica must have a running task.
    fn check_availability(&mut self, service: &Service, places: &BTreeMap<SlotKey, Vec<Arc<Task>>>) {
        let ServiceMode::Replicated { replicas } = service.spec.mode else {
            return;
        };
        let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
        let serving = places
            .values()
            .filter(|tasks| tasks.iter().any(|task| serves(task)))
            .count();
        let key = (service.id, u64::from(replicas));
        if serving >= wanted {
            self.fully_available.retain(|(id, _)| *id != service.id);
            self.fully_available.insert(key);
        }
        if !self.fully_available.contains(&key) {
            return;
        }
        let config = config(service);
        let may_miss = match (config.order, config.parallelism) {
            (UpdateOrder::StartFirst, _) => 0,
            (UpdateOrder::StopFirst, 0) => wanted,
            (UpdateOrder::StopFirst, parallelism) => usize::try_from(parallelism).unwrap_or(usize::MAX),
        };
        assert!(
            serving + may_miss >= wanted,
            "{} has {serving} of {wanted} replicas serving, but at most {may_miss} may be unavailable: {:?}",
            service.spec.name,
            service.update,
        );
        let coming = |task: &Arc<Task>| {
            task.desired_state <= TaskState::Running && task.status.state < TaskState::Running
        };
        let changing = places.values().filter(|tasks| tasks.iter().any(coming)).count();
        let parallelism = usize::try_from(config.parallelism).unwrap_or(usize::MAX);
        assert!(
            parallelism == 0 || changing <= parallelism,
            "{} is updating {changing} slots at once: {:?}",
            service.spec.name,
            service.update
        );
    }
}

/// Returns the rollback config if the latest update was a rollback, and the update config otherwise.
pub fn config(service: &Service) -> UpdateConfig {
    let back = [
        UpdateState::RollbackStarted,
        UpdateState::RollbackPaused,
        UpdateState::RollbackCompleted,
    ];
    match &service.update {
        Some(update) if back.contains(&update.state) => service.spec.rollback,
        _ => service.spec.update,
    }
}

/// Returns whether the task is running and meant to keep running.
pub fn serves(task: &Task) -> bool {
    task.status.state == TaskState::Running && task.desired_state == TaskState::Running
}

/// Groups the tasks of a service by slot.
pub fn places(store: &Store, service: ServiceId) -> BTreeMap<SlotKey, Vec<Arc<Task>>> {
    let mut places: BTreeMap<SlotKey, Vec<Arc<Task>>> = BTreeMap::new();
    for task in store.service_tasks(service) {
        let node = task.node.filter(|_| task.slot == 0);
        places.entry((task.slot, node)).or_default().push(task.clone());
    }
    places
}

fn history_is_short(store: &Store, service: &Service, place: SlotKey, tasks: &[Arc<Task>]) {
    let limit = store
        .cluster()
        .map_or(5, |cluster| cluster.spec.task_history_limit);
    let ended = tasks.iter().filter(|task| task.status.state.is_final()).count();
    let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(1);
    // Tolerate one more ended task than the task history limit allows. When a task ends, the leader does not delete the
    // replica's oldest task immediately, but in its next batch of writes.
    assert!(
        ended <= limit + 1,
        "{} {place:?} keeps {ended} ended tasks",
        service.spec.name
    );
}

/// Returns whether the service has no update or rollback in progress. Also returns `true` if the update or rollback is
/// paused.
pub fn is_terminal(service: &Service) -> bool {
    !matches!(
        service.update.as_ref().map(|update| update.state),
        Some(UpdateState::Updating | UpdateState::RollbackStarted)
    )
}

/// Upper bound on the virtual time that an update may take in these tests.
pub const LONG: Duration = Duration::from_mins(30);
