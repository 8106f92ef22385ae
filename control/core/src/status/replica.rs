//! Groups the tasks of a service into replicas, and counts them. Every count that users see comes from here.

use std::collections::BTreeMap;

use mesh_model::object::{Service, Task, TaskState};
use mesh_model::spec::ServiceMode;

use super::condition::{Assessment, Condition, End, Wait};
use super::obstacle::{finished_replicas, vacant_nodes};
use crate::leader::orchestrate::outdated::{is_absent_global_task, is_outdated};
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::succession::missing_port;
use crate::leader::orchestrate::task_facts::{ended_by_itself, is_from_current_run};
use crate::store::Store;

/// The tasks of one slot. For a job, only the current run counts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Replica<'a> {
    /// The tasks that are not being removed, oldest first.
    pub tasks: Vec<Assessment<'a>>,
    /// The newest task that has the service's spec and is meant to run.
    pub current: Option<&'a Task>,
    /// The newest task that has the service's spec and has ended by itself.
    pub ended: Option<&'a Task>,
    /// The newest task that is stuck on its node, or waits for an address.
    pub waiting: Option<&'a Task>,
    /// The newest task with an older spec that is meant to run until it is replaced.
    pub(super) outdated: Option<&'a Task>,
    /// Whether the last task that has ended had another spec, as before a rollback.
    pub(super) has_run_other_spec: bool,
}

impl<'a> Replica<'a> {
    /// Returns the replicas of `service` that have tasks.
    pub fn all(store: &'a Store, service: &Service) -> Vec<Self> {
        Self::by_slot(store, service).into_values().collect()
    }

    pub(super) fn by_slot(store: &'a Store, service: &Service) -> BTreeMap<Slot, Self> {
        let mut tasks: Vec<_> = store
            .service_tasks(service.id)
            .filter(|task| task.desired_state != TaskState::Remove && is_from_current_run(service, task))
            .filter(|task| !is_absent_global_task(store, task))
            .collect();
        tasks.sort_by_key(|task| task.age());
        let mut slots = BTreeMap::<_, Self>::new();
        for task in tasks {
            slots.entry(Slot::of(task)).or_default().add(store, service, task);
        }
        slots
    }

    /// Adds a task that is newer than all others.
    fn add(&mut self, store: &'a Store, service: &Service, task: &'a Task) {
        let assessment = Assessment::of(store, task);
        let is_current = service.spec.mode.is_job() || !is_outdated(store, service, task);
        if assessment.waits.iter().any(Wait::holds_up_rollout) {
            self.waiting = Some(task);
        } else if ended_by_itself(task) {
            self.has_run_other_spec = !is_current;
            self.ended = if is_current { Some(task) } else { self.ended };
        } else if task.should_run() && is_current {
            self.current = Some(task);
        } else if task.should_run() {
            self.outdated = Some(task);
        }
        self.tasks.push(assessment);
    }

    /// Returns the assessment of `task`, or `None` if the task belongs to another replica.
    pub fn assessment(&self, task: &Task) -> Option<&Assessment<'a>> {
        self.tasks.iter().rfind(|it| it.task.id == task.id)
    }

    pub fn serves(&self) -> bool {
        self.tasks.iter().any(|it| it.condition == Condition::Serving)
    }

    /// Returns whether a task of the replica [probably serves](Condition::probably_serves).
    pub fn probably_serves(&self) -> bool {
        self.tasks.iter().any(|it| it.condition.probably_serves())
    }

    /// Returns the current task if it counts as running without a port on which its predecessor listened, and that port.
    pub fn missing_listener(&self, service: &Service) -> Option<(&'a Task, u16)> {
        let task = self.current?;
        Some((task, missing_port(service, task)?))
    }

    /// Returns whether a task of the replica is meant to run.
    pub fn is_live(&self) -> bool {
        self.current.or(self.outdated).or(self.waiting).is_some()
    }

    /// Returns whether a task with the service's spec has [done its work](End::Finished).
    pub fn has_finished(&self) -> bool {
        self.end() == Some(End::Finished)
    }

    /// Returns the end of the task [`Self::ended`].
    pub fn end(&self) -> Option<End> {
        match self.assessment(self.ended?)?.condition {
            Condition::Ended(end) => Some(end),
            _ => None,
        }
    }
}

/// The numbers of a service's replicas, whichever spec their tasks have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of replicas with a task that serves.
    pub serving: u64,
    /// Number of further replicas that probably serve, on a node that has only lost its meshd.
    pub unconfirmed: u64,
    /// Number of replicas that should run. As in Docker, this is `max_concurrent` for a replicated job, and excludes
    /// the completed tasks of a global job. Unlike in Docker, eligible nodes that lack a task count too.
    pub desired: u64,
    /// Number of a job's tasks that have succeeded, or of a service's [finished replicas](finished_replicas).
    pub completed: u64,
}

impl Counts {
    /// Counts the `replicas` of `service`, which [`Replica::all`] has returned.
    pub fn of<'a>(store: &Store, service: &Service, replicas: &[Replica<'a>]) -> Self {
        let count =
            |is_counted: fn(&Replica<'a>) -> bool| replicas.iter().filter(|it| is_counted(it)).count();
        let serving = count(Replica::serves) as u64;
        let desired = match service.spec.mode {
            ServiceMode::Replicated { replicas } => replicas.into(),
            ServiceMode::ReplicatedJob { max_concurrent, .. } => max_concurrent.into(),
            ServiceMode::Global | ServiceMode::GlobalJob => {
                let occupied = count(|it| it.tasks.iter().any(needs_its_node));
                (occupied + vacant_nodes(store, service)) as u64
            }
        };
        let completed = match service.spec.mode {
            ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
                let tasks = replicas.iter().flat_map(|it| &it.tasks);
                tasks
                    .filter(|it| it.condition == Condition::Ended(End::Finished))
                    .count()
            }
            ServiceMode::Replicated { .. } if serving < desired => finished_replicas(store, service),
            ServiceMode::Replicated { .. } | ServiceMode::Global => 0,
        };
        Self {
            serving,
            unconfirmed: count(|it| it.probably_serves() && !it.serves()) as u64,
            desired,
            completed: completed as u64,
        }
    }
}

/// Returns whether the task of a global service or job is meant to run, and has work left.
fn needs_its_node(it: &Assessment<'_>) -> bool {
    it.task.should_run() && it.condition != Condition::Ended(End::Finished)
}
