//! Decides how far a service or a stack is from its spec. Every command that waits displays this one status.

mod culprit;
mod replicas;
mod stack;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::leader::orchestrate::outdated::is_task_outdated;
use crate::status;

pub use self::culprit::Culprit;
pub use self::replicas::Replicas;
pub use self::stack::{MemberRollout, StackRollout};
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::label::Dependency;
use mesh_model::object::{
    CanaryStage, EndedRun, Retreat, ScheduleStatus, Service, Task, TaskCause, UpdateFailure, UpdateState,
    UpdateStatus,
};
use mesh_model::time::Timestamp;
use mesh_route::Route;

use super::condition::is_published;
use super::obstacle::Obstacle;
use super::route_fault::RouteFault;
use crate::features::gateway::GatewayFault;
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::succession::start_grace;
use crate::leader::orchestrate::task_facts::ended_by_itself;
use crate::leader::orchestrate::update_status::{config, is_paused, is_updating};
use crate::store::{Change, Delta, Store};

/// Number of failed starts of one replica after which its rollout has failed. Tasks may fail until their dependencies
/// are ready. With the default restart delay, this many failures take about a minute.
pub const FAILURES_MAX: u32 = 10;

/// Maximum number of killed tasks that an [`Observer`] remembers.
const KILLS_MAX: usize = 1000;

/// The status of one service.
#[derive(Debug, Clone, PartialEq)]
pub struct Rollout<'a> {
    pub state: State<'a>,
    pub replicas: Replicas<'a>,
    /// The dependency for which new tasks wait.
    pub awaited: Option<Dependency>,
    /// The update or rollback that the observed change has caused.
    pub update: Option<&'a UpdateStatus>,
    /// Whether a task has only just started, and nothing shows yet that its program works.
    pub has_unproven_task: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum State<'a> {
    InProgress,
    /// The state becomes `Held` or `Complete` if the new tasks last for the monitoring period.
    Monitoring,
    /// All replicas run, but some keep an old spec until the user promotes a canary or repeats an earlier update.
    Held,
    Complete(Completion),
    Failed(Failure<'a>),
}

impl State<'_> {
    /// Returns whether all replicas serve or have finished, even if they are still monitored or keep an old spec.
    pub fn is_ready(&self) -> bool {
        matches!(self, Self::Monitoring | Self::Held | Self::Complete(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    Running,
    /// All tasks have [finished](super::condition::End::Finished), and are not restarted.
    Finished,
    JobComplete,
    /// The job waits for its next scheduled time.
    Scheduled,
    /// The service is global and has no published port or route, and no node can run its tasks.
    NoEligibleNode,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Failure<'a> {
    /// The update or its rollback is paused, or the canary's analysis cannot decide.
    Paused(&'a UpdateStatus),
    /// The update has failed, and the previous spec runs again.
    RolledBack(&'a UpdateFailure),
    /// The task has failed, and is not restarted.
    Task(&'a Task),
    /// The task has not listened on this port within its start grace. It keeps running, because it may be migrating data.
    NotListening(&'a Task, u16),
    /// A replica has failed [`FAILURES_MAX`] times.
    KeepsFailing,
    /// The service is global and has a published port or a route, but no node can run its tasks.
    NoEligibleNode,
    /// The tasks run, but this route does not serve. The service has the route, or is its authentication service.
    Route(&'a Route, RouteFault<'a>),
    /// The tasks run, but no gateway serves the service's routes.
    Gateway(GatewayFault),
    Dependency(Dependency),
    Run(&'a EndedRun),
    /// Another change has replaced the awaited spec or run, or has removed the service.
    Superseded,
    /// The revision has failed in this service, and the stack has returned to its earlier specs.
    Retreated(&'a Retreat),
}

/// The view of a client that waits for its change. It also remembers the events that the store does not keep.
#[derive(Debug, Default)]
pub struct Observer {
    /// A log index from before the change. Earlier failures are not those of the change.
    since: u64,
    /// The iteration of a scheduled job that the client has started.
    pub run: Option<u64>,
    /// Whether the client waits for the end of a rebalance.
    pub awaits_rebalance: bool,
    /// Number of tasks that a rebalance has moved.
    pub moved: Option<u32>,
    /// The failed tasks of each replica, up to [`FAILURES_MAX`].
    failures: BTreeMap<Slot, BTreeSet<TaskId>>,
    killed: BTreeMap<TaskId, Arc<Task>>,
}

impl Observer {
    pub fn new(since: u64) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    /// Takes note of a committed change to an observed service or one of its tasks.
    pub fn observe(&mut self, store: &Store, change: &Change) {
        match change {
            Change::Task(Delta { old, new: Some(task) }) if task.meta.version > self.since => {
                if task.status.cause == Some(TaskCause::Killed) && self.killed.len() < KILLS_MAX {
                    self.killed.insert(task.id, task.clone());
                }
                if ended_by_itself(task)
                    && !old.as_deref().is_some_and(ended_by_itself)
                    && !is_task_outdated(store, task)
                {
                    let failed = self.failures.entry(Slot::of(task)).or_default();
                    if failed.len() < FAILURES_MAX as usize {
                        failed.insert(task.id);
                    }
                }
            }
            Change::Service(Delta { old, new }) if self.awaits_rebalance => {
                let moved = new
                    .iter()
                    .chain(old)
                    .find_map(|it| Some(it.rebalance.as_ref()?.moved));
                self.moved = moved.or(self.moved);
            }
            _ => {}
        }
    }

    /// Returns the tasks of `service` that have been killed since the change.
    pub fn killed(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.killed.values().filter(move |task| task.service == service)
    }

    /// Returns the status of `service`. Takes time in proportion to the tasks of the service and its dependencies.
    pub fn rollout<'a>(&self, store: &'a Store, service: &'a Service, now: Timestamp) -> Rollout<'a> {
        self.of_update(
            store,
            service,
            service.update.as_ref().filter(|it| it.index > self.since),
            now,
        )
    }

    /// Returns the status of `service`, where `update` is the one whose failure counts.
    fn of_update<'a>(
        &self,
        store: &'a Store,
        service: &'a Service,
        update: Option<&'a UpdateStatus>,
        now: Timestamp,
    ) -> Rollout<'a> {
        let is_held = is_paused(service) || service.update.as_ref().is_some_and(UpdateStatus::is_held);
        let replicas = Replicas::of(store, service, is_held);
        let obstacle = status::obstacle(store, service);
        let awaited = match &obstacle {
            Some(Obstacle::Waiting(it) | Obstacle::DependencyFailed(it)) => Some(it.clone()),
            _ => None,
        };
        let stopped = update
            .filter(|it| is_paused(service) || (it.is_held() && it.canary == Some(CanaryStage::Undecided)));
        let is_converged =
            replicas.are_converged() && !(self.awaits_rebalance && service.rebalance.is_some());
        let is_monitored = replicas
            .last_start()
            .is_some_and(|at| now < at + config(service).monitor)
            || replicas.are_opening_ports();
        let keeps_failing = self
            .failures
            .iter()
            .any(|(slot, failed)| slot.service == service.id && failed.len() >= FAILURES_MAX as usize);
        let missing_listener = replicas.missing_listener(service);
        let overdue_listener = missing_listener
            .filter(|(task, _)| task.running_at.is_some_and(|at| now >= at + start_grace(task)));
        let state = match obstacle {
            _ if let Some(schedule) = &service.schedule => self.of_schedule(schedule),
            _ if let Some(update) = stopped => State::Failed(Failure::Paused(update)),
            Some(Obstacle::TaskFailed(task)) => State::Failed(Failure::Task(task)),
            Some(Obstacle::NoEligibleNode) if is_published(service) && !service.spec.mode.is_job() => {
                State::Failed(Failure::NoEligibleNode)
            }
            Some(Obstacle::NoEligibleNode) => State::Complete(Completion::NoEligibleNode),
            Some(Obstacle::DependencyFailed(it)) if !is_converged => State::Failed(Failure::Dependency(it)),
            _ if let Some((task, port)) = overdue_listener => {
                State::Failed(Failure::NotListening(task, port))
            }
            _ if !is_converged && keeps_failing => State::Failed(Failure::KeepsFailing),
            _ if !is_converged => State::InProgress,
            _ if let Some(failure) = update.and_then(|it| it.failure.as_ref()) => {
                State::Failed(Failure::RolledBack(failure))
            }
            _ if missing_listener.is_some() => State::InProgress,
            _ if service.spec.mode.is_job() => State::Complete(Completion::JobComplete),
            _ if let Some(failure) = route_failure(store, service) => State::Failed(failure),
            _ if is_held && !is_monitored => State::Held,
            _ if is_monitored || is_updating(service) => State::Monitoring,
            _ if replicas.have_finished() => State::Complete(Completion::Finished),
            _ => State::Complete(Completion::Running),
        };
        Rollout {
            has_unproven_task: state == State::Monitoring && replicas.has_unproven_task(service, now),
            state,
            replicas,
            awaited,
            update,
        }
    }

    fn of_schedule<'a>(&self, status: &'a ScheduleStatus) -> State<'a> {
        let Some(run) = self.run else {
            return State::Complete(Completion::Scheduled);
        };
        match status.last_run.as_ref().filter(|last| last.iteration >= run) {
            None => State::InProgress,
            Some(last) if last.iteration > run => State::Failed(Failure::Superseded),
            Some(last) if last.error.is_some() => State::Failed(Failure::Run(last)),
            Some(_) => State::Complete(Completion::JobComplete),
        }
    }
}

/// Returns the reason why requests fail although all tasks of `service` serve.
fn route_failure<'a>(store: &'a Store, service: &'a Service) -> Option<Failure<'a>> {
    if service.spec.uses_gateway()
        && !service.spec.is_stopped()
        && let Some(fault) = GatewayFault::of(store)
    {
        return Some(Failure::Gateway(fault));
    }
    RouteFault::of_service(store, service).map(|(route, fault)| Failure::Route(route, fault))
}

impl Rollout<'_> {
    pub fn is_rollback(&self) -> bool {
        self.update.is_some_and(|it| {
            matches!(
                it.state,
                UpdateState::RollbackStarted | UpdateState::RollbackCompleted
            )
        })
    }

    /// Returns the task whose output explains the failure.
    pub fn failed_task(&self) -> Option<TaskId> {
        let State::Failed(failure) = &self.state else {
            return None;
        };
        match failure {
            Failure::Paused(update) => update.failure.as_ref()?.task(),
            Failure::RolledBack(failure) => failure.task(),
            Failure::Task(task) | Failure::NotListening(task, _) => Some(task.id),
            Failure::Run(run) => run.task,
            Failure::Retreated(retreat) => retreat.task,
            Failure::KeepsFailing => Some(
                self.replicas
                    .all
                    .iter()
                    .filter_map(|it| it.ended)
                    .max_by_key(|it| it.age())?
                    .id,
            ),
            Failure::NoEligibleNode
            | Failure::Route(..)
            | Failure::Gateway(_)
            | Failure::Dependency(_)
            | Failure::Superseded => None,
        }
    }
}
