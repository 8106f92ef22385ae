//! An in-memory index of the task slots (replicas) that a rolling update has not finished updating.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::time::Timestamp;

use super::slot_progress::{SlotProgress, SlotStage};
use crate::leader::orchestrate::slot::Slot;

/// The progress of one service's rolling update. It tracks the slots (replicas) whose update is not finished.
#[derive(Debug, Default)]
pub(super) struct Rollout {
    /// The stage of each unfinished slot.
    stages: BTreeMap<Slot, SlotStage>,
    /// Slots (replicas) that the rolling update has not reached yet, in the order in which they will be updated. The
    /// `bool` is `true` if the slot has a running task. Slots without a running task are therefore updated first.
    pub(super) waiting: BTreeSet<(bool, Slot)>,
    /// Slots (replicas) whose task is being replaced. The timestamp is the time at which the slot stops counting
    /// against the update's parallelism limit.
    pub(super) changing: BTreeSet<(Timestamp, Slot)>,
    /// The time until which the update watches its new tasks for failures. This is when the last of their monitoring
    /// periods ends.
    pub(super) monitored_until: Timestamp,
}

impl Rollout {
    /// Records how far the rolling update has progressed for one task slot (replica).
    pub(super) fn set(&mut self, slot: Slot, progress: &SlotProgress) {
        match self.stages.remove(&slot) {
            Some(SlotStage::Waiting { runs }) => drop(self.waiting.remove(&(runs, slot))),
            Some(SlotStage::Changing { until }) => drop(self.changing.remove(&(until, slot))),
            Some(SlotStage::Done | SlotStage::HeldBack) | None => {}
        }
        match progress.stage {
            SlotStage::Waiting { runs } => drop(self.waiting.insert((runs, slot))),
            SlotStage::Changing { until } => drop(self.changing.insert((until, slot))),
            SlotStage::Done | SlotStage::HeldBack => {}
        }
        if progress.stage != SlotStage::Done {
            self.stages.insert(slot, progress.stage);
        }
        self.monitored_until = self.monitored_until.max(progress.monitored_until);
    }

    /// Returns whether any slot is unfinished.
    pub(super) fn is_open(&self) -> bool {
        !self.stages.is_empty()
    }

    /// Removes a slot (one replica) from `changing` once the slot's update delay has passed. The slot then no longer
    /// counts against the rolling update's parallelism limit.
    pub(super) fn release(&mut self, now: Timestamp) {
        while let Some(first) = self.changing.first().copied().filter(|(until, _)| *until <= now) {
            self.changing.remove(&first);
            self.stages.remove(&first.1);
        }
    }
}
