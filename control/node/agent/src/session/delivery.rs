//! Decides whether the node's task statuses reach a manager that stores them. The caller supplies the current time.
//!
//! A session counts only while it works. The node is in an *outage*, and restarts its own tasks
//! (`agent/local_restart.rs`), in each of these cases:
//!
//! | Case | Statuses |
//! |---|---|
//! | No session is open. | They wait for the next session. |
//! | The manager reports that it cannot store changes. | They wait, so that the manager cannot commit the end of a task that has been restarted since. |
//! | The manager has acknowledged nothing for [`ACKNOWLEDGEMENT_TIMEOUT`]. | They are sent, because the manager may only be slow. |

use std::time::Duration;

use tokio::time::Instant;

/// Time for which reports may wait without any acknowledgement before the session stops counting. It is shorter than the
/// default restart delay, so a task restarts as soon as it would without a manager.
pub const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of the node's status reports.
#[derive(Debug, Default)]
pub struct Delivery {
    /// Number of sessions and reports so far. A manager can learn of a task's end only when this number rises.
    disclosures: u64,
    is_session_open: bool,
    /// Whether the manager's last heartbeat reply in this session has reported that it cannot store changes.
    cannot_store: bool,
    /// Sequence number of the last report in this session.
    sent: u64,
    /// Sequence number of the last report that the manager has acknowledged. That report and all earlier ones are
    /// durable.
    acknowledged: u64,
    /// The time at which the manager's next acknowledgement is overdue, or `None` if it owes none.
    deadline: Option<Instant>,
}

impl Delivery {
    pub fn begin_session(&mut self) {
        *self = Self {
            disclosures: self.disclosures + 1,
            is_session_open: true,
            ..Self::default()
        };
    }

    /// Records that the session has ended, and returns whether one was open.
    pub fn end_session(&mut self) -> bool {
        std::mem::take(&mut self.is_session_open)
    }

    /// Records whether the manager reports that it cannot store changes. Returns whether that is news.
    pub fn set_cannot_store(&mut self, cannot_store: bool) -> bool {
        std::mem::replace(&mut self.cannot_store, cannot_store) != cannot_store
    }

    /// Returns whether the statuses must wait until the manager can store them.
    pub fn is_paused(&self) -> bool {
        self.cannot_store
    }

    /// Records that a report is sent at `now`, and returns its sequence number.
    pub fn send(&mut self, now: Instant) -> u64 {
        self.disclosures += 1;
        self.deadline.get_or_insert(now + ACKNOWLEDGEMENT_TIMEOUT);
        self.sent += 1;
        self.sent
    }

    /// Records that the reports up to `number` are durable. A manager that makes progress gets more time for the rest.
    pub fn acknowledge(&mut self, number: u64, now: Instant) {
        if number > self.acknowledged {
            self.acknowledged = number;
            self.deadline = (number < self.sent).then(|| now + ACKNOWLEDGEMENT_TIMEOUT);
        }
    }

    /// Returns the time at which the next acknowledgement is overdue, or `None` if all reports are acknowledged.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns a number that identifies the current outage, or `None` while the session works.
    ///
    /// The number changes with each report. If it is the same as when a task ended, no manager knows of that end, so
    /// none can ever start a replacement.
    pub fn outage(&self, now: Instant) -> Option<u64> {
        let is_overdue = self.deadline.is_some_and(|deadline| deadline <= now);
        (!self.is_session_open || self.cannot_store || is_overdue).then_some(self.disclosures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn in_session() -> Delivery {
        let mut delivery = Delivery::default();
        delivery.begin_session();
        delivery
    }

    #[test]
    fn unacknowledged_report_causes_outage_until_acknowledged() {
        let mut delivery = in_session();
        let start = Instant::now();
        assert_eq!(delivery.outage(start + SECOND * 999), None, "nothing is owed");
        delivery.send(start);
        let last = delivery.send(start + SECOND);
        let late = start + ACKNOWLEDGEMENT_TIMEOUT;
        assert_eq!(delivery.outage(late - SECOND), None);
        assert!(delivery.outage(late).is_some());
        delivery.acknowledge(last, late);
        assert_eq!(delivery.outage(late + SECOND * 999), None);
    }

    #[test]
    fn only_new_acknowledgement_extends_deadline() {
        let mut delivery = in_session();
        let start = Instant::now();
        let first = delivery.send(start);
        delivery.send(start);
        delivery.acknowledge(first, start + SECOND);
        delivery.acknowledge(first, start + SECOND * 2);
        assert_eq!(
            delivery.deadline(),
            Some(start + SECOND + ACKNOWLEDGEMENT_TIMEOUT)
        );
    }

    #[test]
    fn outage_changes_whenever_manager_may_have_learned_something() {
        let mut delivery = in_session();
        let start = Instant::now();
        let late = start + ACKNOWLEDGEMENT_TIMEOUT;
        delivery.send(start);
        let before_report = delivery.outage(late).unwrap();
        delivery.send(late);
        let after_report = delivery.outage(late).unwrap();
        assert_ne!(before_report, after_report);
        delivery.end_session();
        assert_eq!(delivery.outage(late), Some(after_report));
        delivery.begin_session();
        delivery.end_session();
        assert_ne!(delivery.outage(late).unwrap(), after_report);
    }
}
