//! A watchdog that detects when the Raft thread stalls, which usually means that it is blocked on disk I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;

use super::status::{Alarm, RaftRole, RaftStatus};
use crate::members::Members;

/// Extra time that the watchdog waits before it reports the Raft thread as stalled. If the whole process was suspended,
/// this gives the thread time to resume.
pub(super) const STALL_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// Stall timeout for a manager that is the only Raft voter. The Raft thread counts as stalled after this much time
/// without progress. The value is longer than the usual timeout because no other manager could take over.
const ONLY_VOTER_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Liveness state that the Raft thread shares with the watchdog task and the `Raft` handles.
#[derive(Debug)]
pub(super) struct Watchdog {
    started: Instant,
    /// Number of completed event loop iterations.
    iterations: AtomicU64,
    /// Time at which a quorum last confirmed this manager's leadership, in milliseconds since `started`.
    confirmed: AtomicU64,
    /// Raft ID of the leader as reported by other managers, or 0 if unknown.
    leader_hint: AtomicU64,
}

impl Watchdog {
    pub fn new() -> Self {
        let zero = || AtomicU64::new(0);
        Self {
            started: Instant::now(),
            iterations: zero(),
            confirmed: zero(),
            leader_hint: zero(),
        }
    }

    /// Records that the event loop has completed an iteration.
    pub fn record_iteration(&self) {
        self.iterations.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a quorum confirmed this manager's leadership in response to a request sent at `at`.
    pub fn confirm(&self, at: Instant) {
        let millis =
            u64::try_from(at.saturating_duration_since(self.started).as_millis()).unwrap_or(u64::MAX);
        self.confirmed.fetch_max(millis, Ordering::Relaxed);
    }

    /// Returns whether a quorum has recently confirmed this manager's leadership. `lifetime` is how long a confirmation
    /// stays valid.
    pub fn is_confirmed(&self, lifetime: Duration) -> bool {
        let confirmed = self.started + Duration::from_millis(self.confirmed.load(Ordering::Relaxed));
        confirmed.elapsed() < lifetime
    }

    /// Stores the leader's Raft ID according to the other managers. `None` means that the leader is unknown.
    pub fn set_leader_hint(&self, leader: Option<u64>) {
        self.leader_hint.store(leader.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the leader's Raft ID according to the other managers, or `None` if it is unknown.
    pub fn leader_hint(&self) -> Option<u64> {
        Some(self.leader_hint.load(Ordering::Relaxed)).filter(|leader| *leader != 0)
    }
}

/// Records `alarm` in `published`, which is this manager's Raft status. An alarm is a reason why the manager cannot
/// accept writes.
///
/// Also sets the role in that status to follower if `leader_hint` is `Some`, and to candidate otherwise. The role is
/// unchanged if this manager is the only Raft voter.
pub(super) fn apply_alarm(
    published: &mut RaftStatus,
    alarm: Alarm,
    only_voter: bool,
    leader_hint: Option<u64>,
) {
    published.alarm = Some(alarm);
    if !only_voter {
        published.role = if leader_hint.is_some() {
            RaftRole::Follower
        } else {
            RaftRole::Candidate
        };
        published.leader = leader_hint;
    }
}

/// Raises [`Alarm::Stalled`] if the event loop makes no progress for `stall_timeout` plus a grace period. If this
/// manager is the group's only voter, `ONLY_VOTER_STALL_TIMEOUT` replaces `stall_timeout`. The Raft thread clears the
/// alarm when it resumes.
pub(super) async fn watch_thread(
    watchdog: Arc<Watchdog>,
    status: watch::Sender<RaftStatus>,
    members: watch::Receiver<Members>,
    id: u64,
    stall_timeout: impl Fn() -> Duration,
) {
    let mut published = status.subscribe();
    while published.borrow().role != RaftRole::Stopped {
        let only_voter = members.borrow().is_only_voter(id);
        let before = watchdog.iterations.load(Ordering::Relaxed);
        let is_stalled = || watchdog.iterations.load(Ordering::Relaxed) == before;
        sleep(if only_voter {
            ONLY_VOTER_STALL_TIMEOUT
        } else {
            stall_timeout()
        })
        .await;
        if !is_stalled() {
            continue;
        }
        sleep(STALL_GRACE_PERIOD).await;
        let only_voter = members.borrow().is_only_voter(id);
        let is_raised = is_stalled()
            && status.send_if_modified(|published| {
                let runs = published.role != RaftRole::Stopped;
                if runs {
                    apply_alarm(published, Alarm::Stalled, only_voter, watchdog.leader_hint());
                }
                runs
            });
        if !is_raised {
            continue;
        }
        tracing::error!("Raft thread stalled; check the disk and the CPU load");
        let resumed = published.wait_for(|published| published.alarm != Some(Alarm::Stalled));
        drop(resumed.await);
        tracing::info!("Raft thread resumed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_quorum_confirmation_does_not_replace_newer_one() {
        let now = Instant::now();
        let ago = |seconds| now.checked_sub(Duration::from_secs(seconds)).unwrap();
        let watchdog = Watchdog {
            started: ago(10),
            ..Watchdog::new()
        };
        assert!(!watchdog.is_confirmed(Duration::from_secs(5)));
        watchdog.confirm(ago(3));
        watchdog.confirm(ago(7));
        assert!(watchdog.is_confirmed(Duration::from_secs(5)));
        assert!(!watchdog.is_confirmed(Duration::from_secs(2)));
    }

    #[test]
    fn stalled_leader_stops_reporting_leadership_unless_it_is_sole_voter() {
        let leads = RaftStatus {
            role: RaftRole::Leader,
            term: 3,
            leader: Some(1),
            alarm: None,
        };
        let after = |only, hint| {
            let mut published = leads.clone();
            apply_alarm(&mut published, Alarm::Stalled, only, hint);
            (published.role, published.leader)
        };
        assert_eq!(after(true, None), (RaftRole::Leader, Some(1)));
        assert_eq!(after(false, None), (RaftRole::Candidate, None));
        assert_eq!(after(false, Some(2)), (RaftRole::Follower, Some(2)));
    }
}
