//! Creates, replaces, retires and removes the tasks of a slot (one replica of a service). Retiring a task means setting
//! its desired state to `Shutdown` or `Remove`.
//!
//! [`replace`] starts the replacement of a running task. It is used for updates, node drains, constraint changes and
//! rebalancing. The slot reconciler (`slot_reconciler.rs`) then carries out the remaining steps, based on the state of
//! the store.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::{ServiceId, TaskId};
use mesh_model::object::{Service, Task, TaskDeparture, TaskState};
use mesh_model::spec::{MountSource, RestartCondition, ServiceMode, TaskSpec, UpdateOrder};

use super::restart_policy::carried_restarts;
use super::slot::Slot;
use super::task_facts::{
    bind_to_volumes, is_being_vacated, is_completion, is_lost, is_unknown, serving_rank,
};
use super::update_status::{is_monitored_by_update, order};
use super::{proven, succession};
use crate::leader::draft::{Draft, with_state};
use crate::leader::scheduler::needs_place_of;
use crate::store::Store;

/// Default time for connections to drain from a service's last running task.
///
/// This applies when a single-replica service stops its only running task, and when a service is scaled to zero. The
/// time is long enough for short requests to finish. It is kept short because the service accepts no new connections until
/// another task is running.
const LAST_TASK_DRAIN: Duration = Duration::from_secs(1);

/// Builds a task for the replica slot `slot` from the service's current spec. The task has no IP addresses yet. It is
/// assigned to a node only if the slot must run on a particular node.
pub(super) fn new_task(draft: &mut Draft<'_>, service: &Service, slot: Slot) -> Task {
    let (spec, id) = (task_spec(draft.store(), service), TaskId::new(draft.entropy()));
    let previous = service.spec.labels.parsed().reuse_anonymous_volumes.then(|| {
        let tasks = slot.tasks(draft.store()).into_iter();
        tasks.max_by_key(|it| {
            (
                it.desired_state != TaskState::Remove,
                it.may_be_running(),
                it.age(),
            )
        })
    });
    let inherited = previous.flatten().and_then(|previous| previous.bequest());
    let task = Task {
        node: slot.node,
        inherited,
        ..Task::new(id, service, spec, slot.number, draft.now())
    };
    bind_to_volumes(
        draft.store(),
        Task {
            succession: succession::of(draft, service, &task),
            ..task
        },
    )
}

/// Returns the spec for a new task of `service`.
///
/// Environment variables, the host name, mounts, secrets and configs can contain Go templates. If a template may refer
/// to the service's labels, the labels are copied into the spec.
fn task_spec(store: &Store, service: &Service) -> TaskSpec {
    let mut spec = service.spec.task.clone();
    // Under the default restart policy, a failing run would repeat for ever and never report its failure.
    if service.schedule.is_some()
        && (spec.restart.condition, spec.restart.max_attempts) == (RestartCondition::Any, 0)
    {
        spec.restart.condition = RestartCondition::None;
    }
    let container = &spec.container;
    let sources = container
        .options
        .mounts
        .iter()
        .filter_map(|mount| match &mount.source {
            MountSource::Bind { path, .. } => Some(path),
            MountSource::Volume { name, .. } => name.as_ref(),
            MountSource::Tmpfs { .. } => None,
        });
    let mut texts = container.env.iter().chain(&container.hostname).chain(sources);
    let secrets = container
        .secrets
        .iter()
        .filter_map(|it| Some(&store.secrets().get(it.secret)?.spec));
    let configs = container
        .configs
        .iter()
        .filter_map(|it| Some(&store.configs().get(it.config)?.spec));
    if texts.any(|text| text.contains("{{") && text.contains("Labels"))
        || secrets.chain(configs).any(|content| content.view().is_template)
    {
        spec.container.labels.extend(service.spec.template_labels());
    }
    spec
}

/// Creates a task for a replica that has no task that should be running.
///
/// If the replica's previous task is still stopping, the new task gets the desired state `Ready` and waits until the
/// previous task has stopped. The new task does not wait if the service's update order is start-first.
pub(super) fn fill(draft: &mut Draft<'_>, service: &Service, slot: Slot) {
    let mut task = new_task(draft, service, slot);
    let start_first = !service.spec.mode.is_job() && order(service) == UpdateOrder::StartFirst;
    if !start_first && is_being_vacated(draft.store(), slot, task.node) {
        task.desired_state = TaskState::Ready;
    }
    draft.put_task(task);
}

/// Replaces the live tasks of the replica slot `slot` with `task`.
///
/// One running task stays for now, and `slot_tasks.rs` stops it later. With [`UpdateOrder::StartFirst`], that is when
/// `task` runs. Otherwise it is when `task` is prepared, and `task` then starts once the old tasks have ended. A task
/// that fits only in the place of the old task waits in the same way.
pub(super) fn replace(draft: &mut Draft<'_>, slot: Slot, order: UpdateOrder, mut task: Task) {
    let mut live = slot.tasks(draft.store());
    live.retain(|task| task.should_run() && !is_lost(draft, task) && !is_unknown(draft, task));
    let serving = live.iter().filter(|task| serving_rank(task) > 0);
    let stays = serving.max_by_key(|task| (serving_rank(task), task.age()));
    for task in live.iter().filter(|task| stays.is_none_or(|it| it.id != task.id)) {
        match draft.base().task(task.id) {
            Some(_) => retire(draft, task, TaskState::Shutdown),
            None => draft.delete_task(task),
        }
    }
    if let Some(last) = live.last() {
        task.restarts = carried_restarts(draft.store(), &task, last, draft.now());
    }
    let waits = match stays {
        Some(old) => order == UpdateOrder::StopFirst || needs_place_of(draft.store(), &task, old),
        None => is_being_vacated(draft.store(), slot, task.node),
    };
    if waits {
        task.desired_state = TaskState::Ready;
    }
    draft.put_task(task);
}

/// Stops a task by advancing its desired state to `desired`, which is `Shutdown` or `Remove`.
///
/// A running task is first taken out of load balancing, and its connections are drained (see
/// `leader/departure_tracker.rs`). These steps are skipped if the task's service was removed.
pub(super) fn retire(draft: &mut Draft<'_>, task: &Arc<Task>, desired: TaskState) {
    let departure = departure(draft.store(), task);
    let cancels_drain = departure.is_none() && task.departure.is_some();
    if task.desired_state < desired || cancels_drain {
        let desired_state = desired.max(task.desired_state);
        draft.put_task(Task {
            desired_state,
            departure,
            ..Task::clone(task)
        });
    }
}

/// Returns the settings for deregistering a task and draining its connections before it stops. Returns `None` if the
/// task is not running or its service was removed. Such a task is stopped immediately.
fn departure(store: &Store, task: &Task) -> Option<TaskDeparture> {
    let service = store
        .service(task.service)
        .filter(|_| task.status.state == TaskState::Running)?;
    let by_default = || {
        if is_last_serving_task(store, service, task) {
            LAST_TASK_DRAIN
        } else {
            task.spec.container.stop_grace()
        }
    };
    // Do not drain a canary task that has failed its analysis. It would keep failing requests on its open connections.
    // A proxy only finishes the requests that it has already sent.
    let is_rejected = !service.spec.uses_gateway()
        && !service.spec.uses_request_proxy()
        && service
            .rejected_canary()
            .is_some_and(|canary| canary.spec_version == task.spec_version);
    let begun = || TaskDeparture {
        drain: if is_rejected {
            Duration::ZERO
        } else {
            service.spec.labels.parsed().drain.unwrap_or_else(by_default)
        },
        deregistered: task.endpoints.is_empty(),
    };
    Some(task.departure.unwrap_or_else(begun))
}

/// Returns whether `task` is the service's last task that accepts connections. The result is `true` in two cases:
///
/// - The service is scaled to zero.
/// - The service has one replica and no other running task.
fn is_last_serving_task(store: &Store, service: &Service, task: &Task) -> bool {
    let serves = |other: &Arc<Task>| other.id != task.id && other.should_run() && serving_rank(other) > 0;
    match service.spec.mode {
        ServiceMode::Replicated { replicas: 0 } => true,
        ServiceMode::Replicated { replicas: 1 } => !store.service_tasks(service.id).any(serves),
        _ => false,
    }
}

/// Removes a task. A task that is unassigned or has ended is deleted at once. Any other task gets desired state
/// `Remove`, so that its agent stops it first.
pub(super) fn remove(draft: &mut Draft<'_>, task: &Arc<Task>) {
    // Commit the error of a forced kill before deleting the task, so that events and waiting clients report it.
    let is_unreported = task.status.state == TaskState::Shutdown
        && !task.status.err.is_empty()
        && draft
            .base()
            .task(task.id)
            .is_some_and(|stored| stored.status.state == TaskState::Running);
    if (task.status.state.is_final() && !is_unreported) || task.status.state < TaskState::Assigned {
        draft.delete_task(task);
    } else {
        retire(draft, task, TaskState::Remove);
    }
}

/// Removes all tasks of `slot` (one replica of a service).
pub(super) fn empty(draft: &mut Draft<'_>, slot: Slot) {
    for task in slot.tasks(draft.store()) {
        remove(draft, &task);
    }
}

/// Removes every task of a deleted service. Stops early and returns `false` if `draft`, the transaction being built,
/// reaches its size limit.
pub(super) fn remove_all(draft: &mut Draft<'_>, service: ServiceId) -> bool {
    let tasks: Vec<_> = draft.store().service_tasks(service).cloned().collect();
    for task in tasks {
        if draft.is_full() {
            return false;
        }
        remove(draft, &task);
    }
    true
}

/// Cleans up the old tasks of `slot` (one replica of a service). Removes tasks with desired state `Remove`, and prunes
/// the task history.
///
/// Also sets the state `Shutdown` on tasks that were stopped before being assigned to a node. No agent would report a
/// state for those tasks.
pub(super) fn clean_up(draft: &mut Draft<'_>, slot: Slot) {
    for task in slot.tasks(draft.store()) {
        let is_unassigned = task.status.state < TaskState::Assigned;
        match task.desired_state {
            TaskState::Remove => remove(draft, &task),
            TaskState::Shutdown if is_unassigned => {
                let message = "task was shut down before being assigned to a node";
                draft.put_task(with_state(&task, TaskState::Shutdown, message, "", draft.now()));
            }
            _ => {}
        }
    }
    trim_history(draft, slot);
}

fn trim_history(draft: &mut Draft<'_>, slot: Slot) {
    let tasks = slot.tasks(draft.store());
    let surplus = tasks.len().saturating_sub(history_limit(draft.store()));
    let service = draft.store().service(slot.service).cloned();
    let witness = service
        .as_deref()
        .filter(|_| surplus > 0)
        .and_then(|service| proven::witness(draft.store(), service, &tasks));
    let needed = |task: &Task| {
        witness.is_some_and(|it| it.id == task.id)
            || service
                .as_deref()
                .is_some_and(|service| is_monitored_by_update(service, task) || is_completion(service, task))
    };
    let ended = tasks
        .iter()
        .filter(|task| task.status.state.is_final() && !task.should_run() && !needed(task));
    // Never prune the replica's newest task, even if it has ended. Users need that task to see why the replica failed,
    // and the restart policy needs it as a record of the failure. Without it, the replica would also appear to have no
    // task.
    let spare = usize::from(tasks.last().is_some_and(|task| !task.should_run()));
    let prunable = ended.clone().count().saturating_sub(spare);
    let gone: Vec<_> = ended.take(surplus.min(prunable)).collect();
    for task in gone {
        draft.delete_task(task);
    }
}

/// Returns the maximum number of tasks in each replica's task history, including the current task.
fn history_limit(store: &Store) -> usize {
    let limit = store
        .cluster()
        .map_or(5, |cluster| cluster.spec.task_history_limit);
    usize::try_from(limit).unwrap_or(usize::MAX)
}
