//! Rolling updates: replaces a service's outdated tasks a few slots at a time. A slot is the position of one replica,
//! and outlives the tasks that fill it.
//!
//! A slot needs updating until it has a task of the current spec version. The updater creates that task and marks it as
//! `monitored`. The slot then counts as changing until the task has started or failed and the update delay has passed.
//! At most `parallelism` slots change at once, where 0 means no limit.
//!
//! A monitored task that ends on its own within the monitoring period counts as a failure. Each slot fails at most
//! once, because tasks created by the restart policy after a failure are not monitored.
//!
//! All progress is derived from the store, so a new leader continues where the old one stopped. The updater itself only
//! keeps an index of the unfinished slots.

pub(super) mod failures;
mod rollout;
mod slot_progress;

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::ServiceId;
use mesh_model::object::{Service, Task};
use mesh_model::time::Timestamp;

use super::outdated::{is_stopping, is_task_outdated};
use super::slot::Slot;
use super::slot_operations::{new_task, replace};
use super::slot_reconciler::REPLICA_RETRY;
use super::stale_nodes::stale_backend;
use super::update_status::{complete, config, is_paused, is_updating, order, state, was_never_updated};
use super::{canary, dependencies};
use crate::leader::draft::Draft;
use rollout::Rollout;
use slot_progress::{SlotProgress, SlotStage};

/// The component that carries out rolling updates and rollbacks. For each service, it tracks in memory which slots
/// (replicas) are not fully updated yet.
#[derive(Debug, Default)]
pub(super) struct Updater {
    /// The time at which this manager became the leader. The monitoring period of newly updated tasks restarts at this
    /// time, because failures just before the leader change may not have been reported yet.
    pub(super) takeover: Timestamp,
    rollouts: BTreeMap<ServiceId, Rollout>,
    /// Services whose rolling update must be checked again, because it may be ready for its next step.
    touched: BTreeSet<ServiceId>,
    /// The time at which each waiting update is checked again.
    timers: BTreeMap<ServiceId, Timestamp>,
}

impl Updater {
    pub(super) fn new(takeover: Timestamp) -> Self {
        Self {
            takeover,
            ..Self::default()
        }
    }

    /// Returns the earliest time at which an update delay or monitoring period ends.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.timers.values().min().copied()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Recomputes the update progress of all slots of a service. Called whenever the whole service is reconciled.
    pub(super) fn refresh_service(&mut self, draft: &Draft<'_>, service: &Service) {
        self.forget(service.id);
        if was_never_updated(service) {
            return;
        }
        let tasks = draft.store().service_tasks(service.id);
        let slots: BTreeSet<_> = tasks.map(|task| Slot::of(task)).collect();
        for slot in slots {
            self.refresh_slot(draft, service, slot);
        }
        if is_updating(service) {
            self.touched.insert(service.id);
        }
    }

    /// Recomputes the update progress of one slot.
    pub(super) fn refresh_slot(&mut self, draft: &Draft<'_>, service: &Service, slot: Slot) {
        if was_never_updated(service) {
            return;
        }
        let progress = SlotProgress::of(draft, service, slot, self.takeover);
        let known = self.rollouts.contains_key(&service.id);
        if known || progress.stage != SlotStage::Done || is_updating(service) {
            self.rollouts.entry(service.id).or_default().set(slot, &progress);
            self.touched.insert(service.id);
        }
    }

    /// Drops all state for the service.
    pub(super) fn forget(&mut self, service: ServiceId) {
        self.rollouts.remove(&service);
        self.touched.remove(&service);
        self.timers.remove(&service);
    }

    /// Advances the rolling updates that are due. Adds the resulting writes to `draft`, the leader's next transaction,
    /// until the transaction is full.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        let now = draft.now();
        let due = self
            .timers
            .extract_if(.., |_, at| *at <= now)
            .map(|(service, _)| service);
        self.touched.extend(due);
        while let Some(id) = self.touched.first().copied().filter(|_| !draft.is_full()) {
            self.touched.remove(&id);
            self.timers.remove(&id);
            let service = draft.store().service(id).cloned();
            let rollout = self.rollouts.remove(&id);
            if let Some((service, rollout)) = service.map(|service| (service, rollout.unwrap_or_default())) {
                self.advance(draft, &service, rollout);
            }
        }
    }

    /// Starts replacing the service's outdated tasks, up to the parallelism limit. Marks the update as completed once
    /// no work remains.
    ///
    /// A canary update replaces only a percentage of the tasks. When that percentage is reached, this function marks
    /// the update as waiting for the user or for the automatic canary analysis.
    fn advance(&mut self, draft: &mut Draft<'_>, service: &Service, mut rollout: Rollout) {
        rollout.release(draft.now());
        let max_changing = match config(service).parallelism {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let spared = canary::old_version_slots(service);
        let may_proceed = !is_paused(service) && dependencies::are_ready(draft.store(), service);
        let mut retry_at = None;
        while rollout.changing.len() < max_changing && may_proceed && !draft.is_full() {
            let Some((_, slot)) = rollout
                .waiting
                .first()
                .copied()
                .filter(|_| rollout.waiting.len() > spared)
            else {
                break;
            };
            if slot
                .tasks(draft.store())
                .iter()
                .any(|task| stale_backend(draft.store(), task).is_some())
            {
                retry_at = Some(draft.now().next_multiple_of(REPLICA_RETRY));
                break;
            }
            let task = new_task(draft, service, slot);
            replace(
                draft,
                slot,
                order(service),
                Task {
                    monitored: true,
                    ..task
                },
            );
            rollout.set(slot, &SlotProgress::of(draft, service, slot, self.takeover));
        }
        let open = rollout.is_open();
        // Do not complete the service update until its start has been committed to the Raft log. Otherwise, a rollback
        // with no tasks to replace would start and complete in the same log entry. API clients would then never see the
        // status that explains the rollback.
        let committed = draft.base().service(service.id).map(|base| state(base));
        let begun = is_updating(service) && committed == Some(state(service));
        let has_ended = begun && !open && rollout.monitored_until <= draft.now();
        // Old tasks serve their open connections until they have stopped. The end of each task resumes the update.
        let store = draft.store();
        let lingers = |task: &Task| {
            is_stopping(store, task)
                || (is_task_outdated(store, task) && stale_backend(store, task).is_some())
        };
        if has_ended && store.service_tasks(service.id).any(|task| lingers(task)) {
            self.rollouts.insert(service.id, rollout);
            return;
        } else if has_ended {
            complete(draft, service);
            return;
        }
        if begun && rollout.changing.is_empty() && (1..=spared).contains(&rollout.waiting.len()) {
            hold(draft, service);
        }
        if open || is_updating(service) {
            self.wait(service, rollout, retry_at);
        }
    }

    /// Saves the progress of an unfinished update. Also sets a timer for the update's next step, if the time of that
    /// step is known. `retry_at` is set if the update waits for a stale node.
    fn wait(&mut self, service: &Service, rollout: Rollout, retry_at: Option<Timestamp>) {
        let next = match rollout.changing.first() {
            Some((until, _)) => Some(*until).filter(|until| *until < SlotProgress::OPEN_END),
            None => (!rollout.is_open() && is_updating(service)).then_some(rollout.monitored_until),
        };
        self.timers
            .extend(next.into_iter().chain(retry_at).min().map(|at| (service.id, at)));
        self.rollouts.insert(service.id, rollout);
    }
}

/// Records in the update status that a canary update is waiting for the user or for the automatic analysis. Called once
/// the configured percentage of tasks has been replaced.
fn hold(draft: &mut Draft<'_>, service: &Service) {
    let is_canary = |task: &Task| task.spec_version == service.spec_version && task.should_run();
    let has_canaries = draft
        .store()
        .service_tasks(service.id)
        .any(|task| is_canary(task));
    if let Some(held) = canary::with_held_message(service, has_canaries, draft.store(), draft.now()) {
        draft.put_service(held);
    }
}
