//! Counts the tasks that fail during a rolling update, and applies the configured failure action (pause, roll back or
//! continue) if too many fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{ServiceId, TaskId};
use mesh_model::label::UpdateSetting;
use mesh_model::object::{Service, Startup, Stay, Task, TaskState, UpdateFailure, UpdateState, UpdateStatus};
use mesh_model::spec::{FailureAction, RestartCondition, UpdateConfig, UpdateOrder};
use mesh_model::time::Timestamp;

use crate::features::data::ownership::may_have_migrated;
use crate::leader::draft::Draft;
use crate::leader::orchestrate::canary::old_version_slots;
use crate::leader::orchestrate::slot::Slot;
use crate::leader::orchestrate::spec_change::rolled_back;
use crate::leader::orchestrate::task_facts::{ended_at, ended_by_itself};
use crate::leader::orchestrate::update_status::{
    config, is_monitored_by_update, is_rollback, is_updating, monitor_period, with_note,
};
use crate::leader::orchestrate::work_queue::WorkQueue;
use crate::status::condition::is_published;
use crate::store::Store;

/// Records the tasks that failed during a rolling update. Only the services and replica slots in `queue` are examined.
/// If too many tasks failed, this function applies the update's failure action, such as a rollback.
///
/// Call this before the failed tasks are replaced. `takeover` is the time at which this manager became the leader.
pub(in crate::leader::orchestrate) fn count(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    takeover: Timestamp,
) {
    let mut failures: BTreeMap<ServiceId, BTreeSet<TaskId>> = BTreeMap::new();
    let mut note = |draft: &Draft<'_>, task: &Task| {
        let service = draft.store().service(task.service);
        if service.is_some_and(|service| counts(draft, service, task, takeover)) {
            failures.entry(task.service).or_default().insert(task.id);
        }
    };
    let updates = |id: &ServiceId| {
        draft
            .store()
            .service(*id)
            .is_some_and(|service| is_updating(service))
    };
    for service in queue.services.iter().filter(|service| updates(service)) {
        draft
            .store()
            .service_tasks(*service)
            .for_each(|task| note(draft, task));
    }
    for slot in queue.slots.iter().filter(|slot| updates(&slot.service)) {
        slot.tasks(draft.store())
            .iter()
            .for_each(|task| note(draft, task));
    }
    for (id, failed) in failures {
        if let Some(service) = draft.store().service(id).cloned() {
            let recorded = record_failures(draft, &service, &failed);
            if !differ_only_in_failures(&service, &recorded) {
                queue.services.insert(id);
            }
            draft.put_service(recorded);
        }
    }
}

/// Returns whether two versions of a service differ only in the update's set of failed tasks. Such a change needs no
/// reconciliation.
pub(in crate::leader::orchestrate) fn differ_only_in_failures(old: &Service, new: &Service) -> bool {
    let (Some(before), Some(after)) = (&old.update, &new.update) else {
        return false;
    };
    if before.failed.len() == after.failed.len() {
        return false;
    }
    let update = Some(UpdateStatus {
        failed: after.failed.clone(),
        ..before.clone()
    });
    Service {
        update,
        meta: new.meta,
        ..old.clone()
    } == *new
}

/// Returns whether the task counts as a failure of its service's update and has not been recorded as one yet.
fn counts(draft: &Draft<'_>, service: &Service, task: &Task, takeover: Timestamp) -> bool {
    let known = service
        .update
        .as_ref()
        .is_some_and(|update| update.failed.contains(&task.id));
    is_monitored_by_update(service, task)
        && !known
        && !was_retired_first(draft, task)
        && is_failure(draft, &config(service), task, takeover)
}

/// Returns whether the orchestrator requested the task's shutdown before the task ended. This happens, for example,
/// when the task's node is drained. Such a task does not count as a failure of the rolling update, even if its agent
/// later reports it as failed.
///
/// Either of these conditions shows that the shutdown was requested:
///
/// - The stored task is marked for shutdown and has not ended.
/// - A newer task with the same replica slot and spec version has `Task::monitored` set. Such a replacement inherits
///   the flag only if the orchestrator stopped the old task.
fn was_retired_first(draft: &Draft<'_>, task: &Task) -> bool {
    let retired = |known: &Arc<Task>| !known.should_run() && !known.status.state.is_final();
    let inherited_monitoring = |other: &Arc<Task>| {
        other.age() > task.age() && other.monitored && other.spec_version == task.spec_version
    };
    draft.base().task(task.id).is_some_and(retired)
        || Slot::of(task)
            .tasks(draft.store())
            .iter()
            .any(inherited_monitoring)
}

/// Returns whether the task ended on its own before the update's monitoring period (`--update-monitor`) was over.
/// Returns `false` for a task whose graceful shutdown had already begun.
fn is_failure(draft: &Draft<'_>, config: &UpdateConfig, task: &Task, takeover: Timestamp) -> bool {
    let monitored = |at: Timestamp| ended_at(draft, task) <= at.max(takeover) + monitor_period(config);
    let early = task.running_at.is_none_or(monitored);
    // In a start-first update, a task that exits at once leaves the old task running.
    let has_finished = task.status.state == TaskState::Complete
        && config.order == UpdateOrder::StopFirst
        && task.spec.restart.condition != RestartCondition::Any
        && task.spec.container.label_values().until_exit
        && draft
            .store()
            .service(task.service)
            .is_some_and(|it| !is_published(it))
        && !replaces_server(draft, task);
    ended_by_itself(task) && task.departure.is_none() && early && !has_finished
}

/// Returns whether the previous version of `task` was running until it was stopped.
fn replaces_server(draft: &Draft<'_>, task: &Task) -> bool {
    let previous = Slot::of(task)
        .tasks(draft.store())
        .into_iter()
        .rfind(|it| it.spec_version < task.spec_version);
    previous.is_some_and(|it| it.running_at.is_some() && !ended_by_itself(&it))
}

/// Returns a copy of `service` with the tasks in `failures` added to its update status. Also applies the update's
/// failure action if the share of failed tasks exceeds `max_failure_ratio`.
fn record_failures(draft: &Draft<'_>, service: &Service, failures: &BTreeSet<TaskId>) -> Service {
    let Some(mut update) = service.update.clone() else {
        return service.clone();
    };
    for task in failures {
        update.failed.insert(*task);
        if exceeds_failure_ratio(&update, service) {
            let service = Service {
                update: Some(update),
                ..service.clone()
            };
            return apply_failure_action(draft, service, *task);
        }
    }
    Service {
        update: Some(update),
        ..service.clone()
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a service has at most 100,000 tasks; f32 is exact up to 2^24"
)]
fn exceeds_failure_ratio(update: &UpdateStatus, service: &Service) -> bool {
    let tried = (update.slots as usize).saturating_sub(old_version_slots(service));
    update.failed.len() as f32 / tried.max(1) as f32 > config(service).max_failure_ratio
}

/// Returns `service` with its update paused, rolled back or unchanged, according to the configured failure action.
/// `task` is the task whose failure exceeded `max_failure_ratio`. Pauses instead of rolling back if the update is
/// itself a rollback, or if the previous spec is missing or cannot be restored.
fn apply_failure_action(draft: &Draft<'_>, service: Service, task: TaskId) -> Service {
    let reason = match draft.store().task(task).map(|it| it.status.startup()) {
        Some(Startup::Overdue(port)) => UpdateFailure::NotListening(task, port),
        _ => UpdateFailure::TaskEnded(task),
    };
    let paused = format!("update paused {reason}");
    let message = match config(&service).failure_action {
        FailureAction::Continue => return service,
        FailureAction::Pause => paused,
        FailureAction::Rollback if is_rollback(&service) => format!("rollback paused {reason}"),
        FailureAction::Rollback if must_keep_version(draft.store(), &service) => {
            format!("{paused}; no rollback, because {}", Stay::Data)
        }
        FailureAction::Rollback => {
            match rolled_back(draft.store(), &service, Some(reason.clone()), draft.now()) {
                Ok(restored) => return restored,
                Err(refusal) => format!("{paused}; no rollback: {refusal}"),
            }
        }
    };
    let state = if is_rollback(&service) {
        UpdateState::RollbackPaused
    } else {
        UpdateState::Paused
    };
    let update = service.update.map(|update| UpdateStatus {
        state,
        message: with_note(&message, update.kept_policy),
        failure: Some(reason),
        index: draft.store().index() + 1,
        ..update
    });
    Service { update, ..service }
}

/// Returns whether the rollback of `service` is only a default, which gives way to data that may have been migrated.
fn must_keep_version(store: &Store, service: &Service) -> bool {
    let defaults = &service.spec.labels.parsed().if_stateless;
    let previous = service.previous_spec.as_deref();
    defaults.contains(&UpdateSetting::FailureAction)
        && previous.is_some_and(|spec| may_have_migrated(store, service, &spec.task))
}
