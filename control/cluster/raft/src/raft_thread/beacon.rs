//! What the raft thread says of itself to those who must not depend on it. While its disk hangs it says nothing, and that
//! is noticed here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;

use super::status::{Alarm, RaftRole, RaftStatus};
use crate::members::Members;

/// A process that was frozen gives its thread this long to go on before it is said to hang.
pub(super) const SECOND_LOOK: Duration = Duration::from_millis(200);

/// An only voter has nobody who could take its place: its disk may be this slow.
const ALONE: Duration = Duration::from_secs(5);

/// Written by the thread, read by everybody. Times are milliseconds since `begun`.
#[derive(Debug)]
pub(super) struct Beacon {
    begun: Instant,
    /// Turns of the thread's loop.
    turns: AtomicU64,
    /// When a quorum last confirmed that this manager leads.
    confirmed: AtomicU64,
    /// Who leads as others say; 0 is nobody.
    told_leader: AtomicU64,
}

impl Beacon {
    pub fn new() -> Self {
        let zero = || AtomicU64::new(0);
        Self { begun: Instant::now(), turns: zero(), confirmed: zero(), told_leader: zero() }
    }

    /// The loop has made a turn.
    pub fn turn(&self) {
        self.turns.fetch_add(1, Ordering::Relaxed);
    }

    /// A quorum has answered what was asked `at` that time.
    pub fn confirm(&self, at: Instant) {
        let millis = u64::try_from(at.saturating_duration_since(self.begun).as_millis()).unwrap_or(u64::MAX);
        self.confirmed.fetch_max(millis, Ordering::Relaxed);
    }

    /// Whether a quorum has confirmed this manager within `lifetime`.
    pub fn is_confirmed(&self, lifetime: Duration) -> bool {
        let confirmed = self.begun + Duration::from_millis(self.confirmed.load(Ordering::Relaxed));
        confirmed.elapsed() < lifetime
    }

    /// Others say that this manager leads; `None`: forgets what they said.
    pub fn tell_leader(&self, leader: Option<u64>) {
        self.told_leader.store(leader.unwrap_or(0), Ordering::Relaxed);
    }

    /// Who leads as others say.
    pub fn told_leader(&self) -> Option<u64> {
        Some(self.told_leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0)
    }
}

/// The status of a manager that cannot write: the only voter leads all the same, any other one knows a leader by hearsay
/// alone.
pub(super) fn unable(shown: &mut RaftStatus, alarm: Alarm, only_voter: bool, told_leader: Option<u64>) {
    shown.alarm = Some(alarm);
    if !only_voter {
        shown.role = if told_leader.is_some() { RaftRole::Follower } else { RaftRole::Candidate };
        shown.leader = told_leader;
    }
}

/// Raises the alarm when the thread makes no turn for as long as `patience`; the thread itself ends it when it goes on.
pub(super) async fn watch_thread(
    beacon: Arc<Beacon>,
    status: watch::Sender<RaftStatus>,
    members: watch::Receiver<Members>,
    id: u64,
    patience: Duration,
) {
    let mut shown = status.subscribe();
    while shown.borrow().role != RaftRole::Stopped {
        let only_voter = members.borrow().is_only_voter(id);
        let before = beacon.turns.load(Ordering::Relaxed);
        let hangs = || beacon.turns.load(Ordering::Relaxed) == before;
        sleep(if only_voter { ALONE } else { patience }).await;
        if !hangs() {
            continue;
        }
        sleep(SECOND_LOOK).await;
        let only_voter = members.borrow().is_only_voter(id);
        let is_raised = hangs()
            && status.send_if_modified(|shown| {
                let runs = shown.role != RaftRole::Stopped;
                if runs {
                    unable(shown, Alarm::Hangs, only_voter, beacon.told_leader());
                }
                runs
            });
        if !is_raised {
            continue;
        }
        tracing::error!("raft hangs: the disk of this manager does not answer");
        let goes_on = shown.wait_for(|shown| shown.alarm != Some(Alarm::Hangs));
        drop(goes_on.await);
        tracing::info!("raft goes on");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_counts_from_when_it_was_asked_for_and_grows_old() {
        let now = Instant::now();
        let ago = |seconds| now.checked_sub(Duration::from_secs(seconds)).unwrap();
        let beacon = Beacon { begun: ago(10), ..Beacon::new() };
        assert!(!beacon.is_confirmed(Duration::from_secs(5)));
        beacon.confirm(ago(3));
        beacon.confirm(ago(7));
        assert!(beacon.is_confirmed(Duration::from_secs(5)));
        assert!(!beacon.is_confirmed(Duration::from_secs(2)));
    }

    #[test]
    fn an_only_voter_leads_without_its_disk_and_another_one_knows_what_it_is_told() {
        let leads = RaftStatus { role: RaftRole::Leader, term: 3, leader: Some(1), alarm: None };
        let after = |only, told| {
            let mut shown = leads.clone();
            unable(&mut shown, Alarm::Hangs, only, told);
            (shown.role, shown.leader)
        };
        assert_eq!(after(true, None), (RaftRole::Leader, Some(1)));
        assert_eq!(after(false, None), (RaftRole::Candidate, None));
        assert_eq!(after(false, Some(2)), (RaftRole::Follower, Some(2)));
    }
}
