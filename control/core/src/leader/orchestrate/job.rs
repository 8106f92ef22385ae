//! Orchestrates jobs, whose tasks run to completion.
//!
//! A replicated job has one slot for each of its `total_completions`, and runs up to `max_concurrent` tasks at once. A
//! global job runs once on each matching node, including nodes that join later.
//!
//! Each task belongs to one run (iteration) of its job. Unfinished tasks of earlier runs are removed. Finished tasks of
//! earlier runs remain as history and do not count as completions.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::object::{Service, Task, TaskState};
use mesh_model::spec::ServiceMode;

use super::outdated::awaits_return;
use super::slot::Slot;
use super::slot_operations::{clean_up, empty, fill, remove, retire};
use super::slot_reconciler::{each_slot, reconcile};
use super::task_facts::{has_stand_in, is_completion, is_from_current_run};
use super::work_queue::WorkQueue;
use super::{dependencies, restart_policy};
use crate::leader::draft::Draft;

/// The progress of one slot of a job in the job's current run. A slot is a position for one task and its replacements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobProgress {
    /// The slot has no task that belongs to the job's current run.
    None,
    /// The job's slot has a task that is running, is starting or will be restarted.
    InProgress,
    /// A task completed successfully.
    Complete,
    /// The last task failed and the restart policy allows no replacement.
    GivenUp,
}

/// Reconciles every slot of a replicated job. Returns `false` if it stopped early because `draft`, the leader's batch
/// of uncommitted changes, reached its size limit.
pub(super) fn plan(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service) -> bool {
    let visit = |draft: &mut Draft<'_>, slot| {
        reconcile_run(queue, draft, service, slot);
    };
    each_slot(draft, service, visit) && start_completions(draft, service)
}

/// Reconciles one replica slot of a replicated job. If the slot has no task in progress, adds the job to
/// `queue.jobs_with_capacity`, because the job may be able to start another task.
pub(super) fn plan_slot(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service, slot: Slot) {
    if reconcile_run(queue, draft, service, slot) != JobProgress::InProgress {
        queue.jobs_with_capacity.insert(service.id);
    }
}

/// Reconciles a global job on one node. Pass `true` for `may_start` if the job's dependencies are ready.
pub(super) fn plan_on_node(
    queue: &mut WorkQueue,
    draft: &mut Draft<'_>,
    service: &Service,
    slot: Slot,
    may_start: bool,
) {
    let may_get_task = slot.may_get_task(draft.store(), service);
    let must_finish = |task: &Arc<Task>| {
        (task.runs_at_most_once() && task.status.state == TaskState::Running)
            || awaits_return(draft.store(), service, task)
    };
    if slot.is_gone(draft.store()) {
        empty(draft, slot);
    } else if !slot.may_keep_task(draft, service) && !slot.tasks(draft.store()).iter().any(must_finish) {
        end_run(draft, service, slot);
    } else if reconcile_run(queue, draft, service, slot) == JobProgress::None && may_get_task && may_start {
        fill(draft, service, slot);
    }
}

/// Starts new tasks for the jobs in `queue.jobs_with_capacity`. Stops early if `draft`, the leader's batch of
/// uncommitted changes, reaches its size limit.
pub(super) fn start_queued_jobs(queue: &mut WorkQueue, draft: &mut Draft<'_>) {
    while let Some(id) = queue
        .jobs_with_capacity
        .first()
        .copied()
        .filter(|_| !draft.is_full())
    {
        let service = draft.store().service(id).filter(|it| !it.is_idle()).cloned();
        if service.is_none_or(|service| start_completions(draft, &service)) {
            queue.jobs_with_capacity.remove(&id);
        }
    }
}

/// Keeps a task running in one replica slot of a job, and returns the slot's progress. A failed task is replaced as
/// long as the restart policy allows it. Unfinished tasks from earlier runs of the job are removed.
fn reconcile_run(queue: &mut WorkQueue, draft: &mut Draft<'_>, service: &Service, slot: Slot) -> JobProgress {
    let tasks = slot.tasks(draft.store());
    let earlier = tasks.iter().filter(|task| !is_from_current_run(service, task));
    for task in earlier.filter(|task| !task.status.state.is_final()) {
        remove(draft, task);
    }
    let progress = progress(draft, service, slot, &tasks.iter().collect::<Vec<_>>());
    match progress {
        JobProgress::InProgress => reconcile(queue, draft, service, slot),
        JobProgress::None => clean_up(draft, slot),
        JobProgress::Complete | JobProgress::GivenUp => end_run(draft, service, slot),
    }
    progress
}

/// Returns the progress of one replica slot in the job's current run. `tasks` are the slot's tasks, in any order.
pub(super) fn progress(
    draft: &Draft<'_>,
    service: &Service,
    slot: Slot,
    tasks: &[&Arc<Task>],
) -> JobProgress {
    let present = || {
        let tasks = tasks
            .iter()
            .filter(|task| task.desired_state != TaskState::Remove);
        tasks.filter(|task| is_from_current_run(service, task))
    };
    let Some(last) = present().max_by_key(|task| task.age()) else {
        return JobProgress::None;
    };
    let follows = || !last.status.state.is_final() || restart_policy::allows(draft, service, slot, last);
    if present().any(|task| is_completion(service, task)) {
        JobProgress::Complete
    } else if present().any(|task| task.may_run() && !has_stand_in(draft.store(), task)) || follows() {
        JobProgress::InProgress
    } else {
        JobProgress::GivenUp
    }
}

/// Returns the state of each job slot that has tasks, by slot number.
fn progress_by_slot(draft: &Draft<'_>, service: &Service) -> BTreeMap<u32, JobProgress> {
    let tasks: Vec<_> = draft.store().service_tasks(service.id).collect();
    let slots = tasks.chunk_by(|one, other| one.slot == other.slot);
    let slots = slots.filter_map(|tasks| Some((tasks.first()?.slot, tasks)));
    let progress_of = |number, tasks| progress(draft, service, Slot::numbered(service.id, number), tasks);
    slots
        .map(|(number, tasks)| (number, progress_of(number, tasks)))
        .collect()
}

/// Creates tasks in the free slots of a replicated job, within the limits `max_concurrent` and `total_completions`.
/// Returns `false` if it stopped early because `draft`, the leader's batch of uncommitted changes, reached its size
/// limit.
fn start_completions(draft: &mut Draft<'_>, service: &Service) -> bool {
    let ServiceMode::ReplicatedJob {
        max_concurrent,
        total_completions,
    } = service.spec.mode
    else {
        return true;
    };
    let (max_running, total) = (to_usize(max_concurrent), to_usize(total_completions));
    let mut slots = progress_by_slot(draft, service);
    remove_surplus(draft, service, &mut slots, total);
    if !dependencies::are_ready(draft.store(), service) {
        return true;
    }
    let in_progress = slots
        .values()
        .filter(|progress| **progress == JobProgress::InProgress)
        .count();
    let fresh = max_running
        .saturating_sub(in_progress)
        .min(total.saturating_sub(slots.len()));
    let free = (1..=u32::MAX).filter(|number| !slots.contains_key(number));
    for number in free.take(fresh) {
        if draft.is_full() {
            return false;
        }
        fill(draft, service, Slot::numbered(service.id, number));
    }
    true
}

/// Shuts down the remaining tasks in one slot of a job, and does not replace them. Tasks that completed in the job's
/// current run are left unchanged.
pub(super) fn end_run(draft: &mut Draft<'_>, service: &Service, slot: Slot) {
    for task in slot.tasks(draft.store()) {
        if task.should_run() && !is_completion(service, &task) {
            retire(draft, &task, TaskState::Shutdown);
        }
    }
    clean_up(draft, slot);
}

/// Removes a job's surplus tasks if the job has more than `total` slots. Each slot stands for one completion that the
/// job requires.
///
/// Tasks are removed from unfinished slots, starting with the highest slot number. Completed slots keep their tasks. If
/// a slot's number is above `total` and all of its tasks are from earlier runs of the job, those tasks are removed too.
///
/// On return, `slots` contains only the remaining slots of the current run.
fn remove_surplus(
    draft: &mut Draft<'_>,
    service: &Service,
    slots: &mut BTreeMap<u32, JobProgress>,
    total: usize,
) {
    let left: Vec<u32> = slots
        .extract_if(.., |_, progress| *progress == JobProgress::None)
        .map(|(slot, _)| slot)
        .collect();
    let open = slots
        .iter()
        .rev()
        .filter(|(_, progress)| **progress != JobProgress::Complete);
    let surplus: Vec<u32> = open
        .map(|(slot, _)| *slot)
        .take(slots.len().saturating_sub(total))
        .collect();
    for slot in &surplus {
        slots.remove(slot);
    }
    for slot in left
        .into_iter()
        .filter(|slot| to_usize(*slot) > total)
        .chain(surplus)
    {
        empty(draft, Slot::numbered(service.id, slot));
    }
}

fn to_usize(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
