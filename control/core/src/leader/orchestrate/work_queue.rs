//! The orchestrator's work queue. Each slot (one replica of a service) is queued individually. When a task ends, the
//! orchestrator therefore examines only that task's slot instead of the whole service.

use std::collections::BTreeSet;

use mesh_model::id::ServiceId;
use mesh_model::time::Timestamp;

use super::slot::Slot;

/// The services and slots that need to be reconciled.
#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    pub services: BTreeSet<ServiceId>,
    pub slots: BTreeSet<Slot>,
    /// Replicated jobs in which a replica has finished. Each of these jobs may now have capacity to start another task.
    pub jobs_with_capacity: BTreeSet<ServiceId>,
    /// Scheduled jobs, which are always reconciled as a whole.
    pub scheduled_jobs: BTreeSet<ServiceId>,
    timers: BTreeSet<(Timestamp, Slot)>,
}

impl WorkQueue {
    pub(super) fn of(services: BTreeSet<ServiceId>) -> Self {
        Self {
            services,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty()
            && self.slots.is_empty()
            && self.jobs_with_capacity.is_empty()
            && self.scheduled_jobs.is_empty()
    }

    /// Schedules `slot` to be reconciled at time `at`.
    pub(super) fn wait_until(&mut self, at: Timestamp, slot: Slot) {
        self.timers.insert((at, slot));
    }

    /// Returns the earliest time at which a slot is scheduled to be reconciled.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Moves the slots whose timer has expired into the queue.
    pub(super) fn take_due(&mut self, now: Timestamp) {
        while let Some((_, slot)) = self.timers.first().filter(|(at, _)| *at <= now).copied() {
            self.timers.pop_first();
            self.slots.insert(slot);
        }
    }
}
