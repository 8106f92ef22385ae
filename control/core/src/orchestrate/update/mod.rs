//! The updater: replaces a service's tasks by what the service wants now, some slots at a time.
//!
//! All that it has done is in the store. A slot is outdated when what runs there is not what the service wants; it
//! has had its turn when there is a task of the service's present version. The task that an update puts there is
//! marked as monitored: while it is not running yet, and for the update's delay after that, the slot is in change,
//! and no more than `parallelism` slots are at once. Its failure before it ran for the monitoring period counts,
//! once for each slot, since what takes its place by the restart policy is not monitored. So a new leader knows how
//! far each slot is, and when the next one may follow.
//!
//! What is kept here is an index over the slots of those services that are not up to date, and can be made from the
//! store at any time.

pub(super) mod failures;
mod rollout;
mod slot_progress;

use std::collections::{BTreeMap, BTreeSet};

use super::canary;
use super::slot::Slot;
use super::slot_operations::{new_task, replace};
use super::update_status::{complete, config, is_paused, is_updating, order, state, was_never_updated};
use crate::draft::Draft;
use crate::id::ServiceId;
use crate::object::{Service, Task};
use crate::time::Timestamp;
use rollout::Rollout;
use slot_progress::{SlotProgress, SlotStage};

/// The updates of all services, as far as they are not done.
#[derive(Debug, Default)]
pub(super) struct Updater {
    /// When this leader took over. What ended shortly before it may not have heard yet, so no task is monitored
    /// for less than the whole time under it.
    pub(super) takeover: Timestamp,
    rollouts: BTreeMap<ServiceId, Rollout>,
    /// Those that may go a step further.
    touched: BTreeSet<ServiceId>,
    /// When the others may.
    timers: BTreeMap<ServiceId, Timestamp>,
}

impl Updater {
    pub(super) fn new(takeover: Timestamp) -> Self {
        Self { takeover, ..Self::default() }
    }

    /// When a slot may have its turn, or an update is done, without anything else happening.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.timers.values().min().copied()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Looks at every slot of a service, because what it wants has changed.
    pub(super) fn look_at_service(&mut self, draft: &Draft<'_>, service: &Service) {
        self.forget(service.id);
        if was_never_updated(service) {
            return;
        }
        let tasks = draft.store().service_tasks(service.id);
        let slots: BTreeSet<_> = tasks.map(|task| Slot::of(task)).collect();
        for slot in slots {
            self.look_at_slot(draft, service, slot);
        }
        if is_updating(service) {
            self.touched.insert(service.id);
        }
    }

    /// Looks at one slot of a service.
    pub(super) fn look_at_slot(&mut self, draft: &Draft<'_>, service: &Service, slot: Slot) {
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

    /// Forgets a service that is gone, or is looked at anew.
    pub(super) fn forget(&mut self, service: ServiceId) {
        self.rollouts.remove(&service);
        self.touched.remove(&service);
        self.timers.remove(&service);
    }

    /// Lets updates go on, until the batch is full.
    pub(super) fn plan(&mut self, draft: &mut Draft<'_>) {
        let now = draft.now();
        let due = self.timers.extract_if(.., |_, at| *at <= now).map(|(service, _)| service);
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

    /// Gives as many slots their turn as may be in change at once.
    fn advance(&mut self, draft: &mut Draft<'_>, service: &Service, mut rollout: Rollout) {
        rollout.release(draft.now());
        let at_once = match config(service).parallelism {
            0 => usize::MAX,
            most => usize::try_from(most).unwrap_or(usize::MAX),
        };
        let spared = canary::spared_slots(service);
        while rollout.changing.len() < at_once && !is_paused(service) && !draft.is_full() {
            let Some((_, slot)) = rollout.waiting.first().copied().filter(|_| rollout.waiting.len() > spared)
            else {
                break;
            };
            let task = new_task(draft, service, slot);
            replace(draft, slot, order(service), Task { monitored: true, ..task });
            rollout.set(slot, &SlotProgress::of(draft, service, slot, self.takeover));
        }
        let open = !rollout.waiting.is_empty() || !rollout.changing.is_empty();
        // Whoever follows the service sees each state, and so the reason of a rollback that has nothing to do.
        let committed = draft.base().service(service.id).map(|base| state(base));
        let begun = is_updating(service) && committed == Some(state(service));
        if begun && !open && rollout.monitored_until <= draft.now() {
            complete(draft, service);
            return;
        }
        if begun && rollout.changing.is_empty() && (1..=spared).contains(&rollout.waiting.len()) {
            hold(draft, service);
        }
        if open || is_updating(service) {
            self.wait(service, rollout);
        }
    }

    /// Keeps what is not done, and when to look at it again.
    fn wait(&mut self, service: &Service, rollout: Rollout) {
        let next = match rollout.changing.first() {
            Some((until, _)) => Some(*until).filter(|until| *until < SlotProgress::OPEN_END),
            None => {
                Some(rollout.monitored_until).filter(|_| rollout.waiting.is_empty() && is_updating(service))
            }
        };
        self.timers.extend(next.map(|at| (service.id, at)));
        self.rollouts.insert(service.id, rollout);
    }
}

/// Says of an update that it holds.
fn hold(draft: &mut Draft<'_>, service: &Service) {
    let is_canary = |task: &Task| task.spec_version == service.spec_version && task.should_run();
    let has_canaries = draft.store().service_tasks(service.id).any(|task| is_canary(task));
    if let Some(held) = canary::held(service, has_canaries) {
        draft.put_service(held);
    }
}
