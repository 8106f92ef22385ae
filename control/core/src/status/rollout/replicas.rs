//! Counts the replicas of a service that have reached its spec.

use mesh_model::object::{Service, Startup, Task};
use mesh_model::spec::ServiceMode;
use mesh_model::time::Timestamp;

use crate::leader::orchestrate::outdated::is_stopping;
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::succession::{PROOF_TIME, declared, is_silent};
use crate::leader::orchestrate::task_facts::is_unschedulable;
use crate::leader::orchestrate::update_status::is_updating;
use crate::status::condition::serves;
use crate::status::{Replica, eligible_nodes};
use crate::store::Store;

/// The replicas of a service. A global service has one on each eligible node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Replicas<'a> {
    pub all: Vec<Replica<'a>>,
    /// Number of replicas that serve, or have finished as they should.
    pub done: usize,
    /// Number of replicas that the service needs, or `None` while a global service has no task.
    pub total: Option<usize>,
    /// Number of old tasks that may still serve their open connections.
    pub stopping: usize,
    /// Whether a task is meant to run that the service no longer needs.
    has_surplus: bool,
}

impl<'a> Replicas<'a> {
    /// With `is_held`, the service's update has stopped, and so its outdated tasks count too.
    pub(super) fn of(store: &'a Store, service: &Service, is_held: bool) -> Self {
        let mut slots = Replica::by_slot(store, service);
        let live = slots.values().filter(|it| it.is_live()).count();
        let total = match service.spec.mode {
            ServiceMode::Replicated { replicas: count } => {
                slots.retain(|_, it| it.is_live() || (it.ended.is_some() && live < count as usize));
                Some(count as usize)
            }
            ServiceMode::ReplicatedJob {
                total_completions, ..
            } => Some(total_completions as usize),
            ServiceMode::Global | ServiceMode::GlobalJob => {
                let eligible = eligible_nodes(store, service);
                slots.retain(|slot, it| {
                    it.is_live()
                        || (service.spec.mode.is_job() && it.has_finished())
                        || slot.node.is_some_and(|node| eligible.contains(&node))
                });
                for node in eligible {
                    slots.entry(Slot::on_node(service.id, node)).or_default();
                }
                // Only an update is certain to replace a task that has ended.
                slots.retain(|_, it| {
                    it.is_live() || it.ended.is_some() || !it.has_run_other_spec || is_updating(service)
                });
                Some(slots.len()).filter(|count| *count > 0 || service.spec.is_stopped())
            }
        };
        let is_done = |it: &Replica<'_>| {
            if service.spec.mode.is_job() {
                return it.has_finished();
            }
            let runs_again = it.is_live() || (is_updating(service) && it.has_run_other_spec);
            let serving = it.current.or(it.outdated.filter(|_| is_held));
            serving.is_some_and(|task| serves(store, task)) || (!runs_again && it.has_finished())
        };
        let is_surplus = |it: &Replica<'_>| {
            (it.is_live() && !is_done(it)) || (!is_held && it.outdated.or(it.waiting).is_some())
        };
        Self {
            done: slots.values().filter(|it| is_done(it)).count(),
            total,
            stopping: store
                .service_tasks(service.id)
                .filter(|task| is_stopping(store, task))
                .count(),
            has_surplus: !service.spec.mode.is_job() && slots.values().any(is_surplus),
            all: slots.into_values().collect(),
        }
    }

    pub(super) fn are_converged(&self) -> bool {
        self.total == Some(self.done) && !self.has_surplus && self.stopping == 0
    }

    /// Returns a task that counts as running, and a port on which it has yet to listen.
    pub fn missing_listener(&self, service: &Service) -> Option<(&'a Task, u16)> {
        self.all.iter().find_map(|it| it.missing_listener(service))
    }

    pub(super) fn are_opening_ports(&self) -> bool {
        self.all
            .iter()
            .filter_map(|it| it.current)
            .any(|task| task.status.startup() == Startup::Opening)
    }

    /// Returns whether a task has neither passed a health check nor begun to listen. Without a declared TCP port,
    /// [`PROOF_TIME`] is proof too.
    pub(super) fn has_unproven_task(&self, service: &Service, now: Timestamp) -> bool {
        let is_young = |task: &Task| task.running_at.is_some_and(|at| now < at + PROOF_TIME);
        self.silent_tasks().any(is_young) || self.silent_server(service).is_some()
    }

    /// Returns a task that listens on no port although `service` declares one, and that port.
    pub fn silent_server(&self, service: &Service) -> Option<(&'a Task, u16)> {
        // The node does not see the ports of a task on the host network.
        let task = self.silent_tasks().find(|task| !task.endpoints.is_empty())?;
        Some((task, declared(&service.spec).pop_first()?))
    }

    fn silent_tasks(&self) -> impl Iterator<Item = &'a Task> {
        self.all
            .iter()
            .filter_map(|it| it.current)
            .filter(|task| is_silent(task))
    }

    pub(super) fn has_unschedulable_task(&self) -> bool {
        self.all.iter().filter_map(|it| it.current).any(is_unschedulable)
    }

    pub(super) fn have_finished(&self) -> bool {
        !self.all.is_empty() && !self.all.iter().any(Replica::is_live)
    }

    pub(crate) fn last_start(&self) -> Option<Timestamp> {
        self.all.iter().filter_map(|it| it.current?.running_at).max()
    }
}
