//! Counts the replicas of a service that have reached its spec.

use std::collections::BTreeMap;

use crate::object::{NodeState, Service, Startup, Task, TaskState};
use crate::orchestrate::outdated::is_outdated;
use crate::orchestrate::slot::Slot;
use crate::orchestrate::succession::missing_port;
use crate::orchestrate::task_facts::{ended_by_itself, is_from_current_run, is_unschedulable};
use crate::orchestrate::update_status::is_updating;
use crate::spec::{RestartCondition, ServiceMode};
use crate::store::Store;
use crate::time::Timestamp;

/// The replicas of a service. A global service has one on each eligible node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Replicas<'a> {
    pub all: Vec<Replica<'a>>,
    /// Number of replicas that run, or have completed as they should.
    pub done: usize,
    /// Number of replicas that the service needs, or `None` while a global service has no task.
    pub total: Option<usize>,
    /// Number of old tasks that may still serve their open connections.
    pub stopping: usize,
    /// Whether a task is meant to run that the service no longer needs.
    has_surplus: bool,
}

/// The newest task of each kind in one slot.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Replica<'a> {
    /// A task that has the service's spec and is meant to run.
    pub current: Option<&'a Task>,
    /// A task that has the service's spec and has ended by itself.
    pub ended: Option<&'a Task>,
    /// A task that is stuck on its node, or waits for an address.
    pub waiting: Option<&'a Task>,
    /// A task with an older spec that is meant to run until it is replaced.
    outdated: Option<&'a Task>,
    /// Whether the last task that has ended had another spec, as before a rollback.
    has_run_other_spec: bool,
}

impl Replica<'_> {
    fn is_live(&self) -> bool {
        self.current.or(self.outdated).or(self.waiting).is_some()
    }

    pub fn is_complete(&self) -> bool {
        self.ended.is_some_and(|task| task.status.state == TaskState::Complete)
    }
}

impl<'a> Replicas<'a> {
    /// With `is_held`, the service's update has stopped, and so its outdated tasks count too.
    pub(super) fn of(store: &'a Store, service: &Service, is_held: bool) -> Self {
        let mut slots = slots(store, service);
        let live = slots.values().filter(|it| it.is_live()).count();
        let total = match service.spec.mode {
            ServiceMode::Replicated { replicas: count } => {
                slots.retain(|_, it| it.is_live() || (it.ended.is_some() && live < count as usize));
                Some(count as usize)
            }
            ServiceMode::ReplicatedJob { total_completions, .. } => Some(total_completions as usize),
            ServiceMode::Global | ServiceMode::GlobalJob => {
                let eligible = store.eligible_nodes(service);
                slots.retain(|slot, it| {
                    it.is_live()
                        || (service.spec.mode.is_job() && it.is_complete())
                        || slot.node.is_some_and(|node| eligible.contains(&node))
                });
                for node in eligible {
                    slots.entry(Slot::on_node(service.id, node)).or_default();
                }
                // Only an update is certain to replace a task that has ended.
                slots.retain(|_, it| {
                    it.is_live() || it.ended.is_some() || !it.has_run_other_spec || is_updating(service)
                });
                Some(slots.len()).filter(|count| *count > 0)
            }
        };
        let may_finish = service.restart_condition(&service.spec.task) != RestartCondition::Any;
        let is_done = |it: &Replica<'_>| {
            if service.spec.mode.is_job() {
                return it.is_complete();
            }
            let runs_again = it.is_live() || (is_updating(service) && it.has_run_other_spec);
            let serving = it.current.or(it.outdated.filter(|_| is_held));
            serving.is_some_and(|task| serves(store, task)) || (may_finish && !runs_again && it.is_complete())
        };
        let is_surplus = |it: &Replica<'_>| {
            (it.is_live() && !is_done(it)) || (!is_held && it.outdated.or(it.waiting).is_some())
        };
        Self {
            done: slots.values().filter(|it| is_done(it)).count(),
            total,
            stopping: store.service_tasks(service.id).filter(|task| store.is_stopping(task)).count(),
            has_surplus: !service.spec.mode.is_job() && slots.values().any(is_surplus),
            all: slots.into_values().collect(),
        }
    }

    pub(super) fn are_converged(&self) -> bool {
        self.total == Some(self.done) && !self.has_surplus && self.stopping == 0
    }

    /// Returns a task that counts as running, and a port on which it has yet to listen.
    pub fn missing_listener(&self, service: &Service) -> Option<(&'a Task, u16)> {
        self.all
            .iter()
            .filter_map(|it| it.current)
            .find_map(|task| Some((task, missing_port(service, task)?)))
    }

    pub(super) fn are_opening_ports(&self) -> bool {
        self.all.iter().filter_map(|it| it.current).any(|task| task.status.startup() == Startup::Opening)
    }

    pub(super) fn has_unschedulable_task(&self) -> bool {
        self.all.iter().filter_map(|it| it.current).any(is_unschedulable)
    }

    pub(super) fn have_finished(&self) -> bool {
        !self.all.is_empty() && !self.all.iter().any(Replica::is_live)
    }

    pub(super) fn last_start(&self) -> Option<Timestamp> {
        self.all.iter().filter_map(|it| it.current?.running_at).max()
    }
}

/// Returns whether the task is known to run and to be healthy.
fn serves(store: &Store, task: &Task) -> bool {
    let node = task.node.and_then(|node| store.node(node));
    task.accepts_connections() && node.is_some_and(|node| node.status.state != NodeState::Down)
}

fn slots<'a>(store: &'a Store, service: &Service) -> BTreeMap<Slot, Replica<'a>> {
    let mut tasks: Vec<_> =
        store.service_tasks(service.id).filter(|it| is_from_current_run(service, it)).collect();
    tasks.retain(|task| !store.is_absent_global_task(task));
    tasks.sort_by_key(|task| task.age());
    let mut slots = BTreeMap::<_, Replica<'_>>::new();
    for task in tasks {
        let replica = slots.entry(Slot::of(task)).or_default();
        let is_current = service.spec.mode.is_job() || !is_outdated(store, service, task);
        let lacks_address =
            task.accepts_connections() && (store.misses_ingress(task) || store.misses_gateway(task));
        let is_held_back = store.is_held_back(task) || store.describe_stale_wait(task).is_some();
        if store.waits_for_node_recovery(task) || is_held_back || lacks_address {
            replica.waiting = Some(task);
        } else if ended_by_itself(task) {
            replica.has_run_other_spec = !is_current;
            replica.ended = if is_current { Some(task) } else { replica.ended };
        } else if task.should_run() {
            *(if is_current { &mut replica.current } else { &mut replica.outdated }) = Some(task);
        }
    }
    slots
}
