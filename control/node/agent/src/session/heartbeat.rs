//! Decides when to send heartbeats and when a manager has timed out. The caller supplies the current time.

use std::time::Duration;

use mesh_model::id::Entropy;
use tokio::time::Instant;

/// Time within which a manager must reply to a heartbeat.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Divisor for the heartbeat jitter. A heartbeat is sent up to `interval / JITTER` early, so that nodes do not
/// synchronize.
const JITTER: u32 = 5;

/// The action that the session must take when the heartbeat timer fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeartbeatAction {
    /// Send a heartbeat with this sequence number.
    Send(u64),
    /// The manager has timed out. Connect to another manager.
    Silent,
}

/// The heartbeat schedule of one session.
#[derive(Debug)]
pub struct HeartbeatTimer {
    interval: Duration,
    next: Instant,
    number: u64,
    /// Time at which the oldest unanswered heartbeat was sent.
    unanswered: Option<Instant>,
}

impl HeartbeatTimer {
    /// Creates a timer whose first heartbeat is due at `now`.
    pub fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            next: now,
            number: 0,
            unanswered: None,
        }
    }

    /// Changes the heartbeat interval. The next heartbeat may move earlier, but never later.
    pub fn set_interval(&mut self, interval: Duration, now: Instant) {
        if self.interval != interval {
            self.interval = interval;
            self.next = self.next.min(now + interval);
        }
    }

    /// Records a message from the manager. Any message counts as a reply.
    pub fn record_reply(&mut self) {
        self.unanswered = None;
    }

    /// Returns the time at which [`Self::wake`] must be called next.
    pub fn wake_at(&self) -> Instant {
        self.unanswered
            .map_or(self.next, |since| self.next.min(since + HEARTBEAT_TIMEOUT))
    }

    /// Returns `Silent` if the manager has not replied within `HEARTBEAT_TIMEOUT`, or `Send` if a heartbeat is due.
    pub fn wake(&mut self, now: Instant, entropy: &mut dyn Entropy) -> Option<HeartbeatAction> {
        if self
            .unanswered
            .is_some_and(|since| now >= since + HEARTBEAT_TIMEOUT)
        {
            return Some(HeartbeatAction::Silent);
        }
        if now < self.next {
            return None;
        }
        let early = u64::try_from((self.interval / JITTER).as_nanos()).unwrap_or(u64::MAX);
        self.next = now + self.interval - Duration::from_nanos(entropy.below(early.saturating_add(1)));
        self.number += 1;
        self.unanswered.get_or_insert(now);
        Some(HeartbeatAction::Send(self.number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Drawn(u128);

    impl Entropy for Drawn {
        fn next_u128(&mut self) -> u128 {
            self.0
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn jitter_shortens_heartbeat_interval_by_at_most_one_fifth() {
        let begin = Instant::now();
        for (drawn, wait) in [(0, SECOND), (200_000_000, SECOND * 4 / 5)] {
            let mut heartbeat = HeartbeatTimer::new(SECOND, begin);
            assert_eq!(
                heartbeat.wake(begin, &mut Drawn(drawn)),
                Some(HeartbeatAction::Send(1))
            );
            heartbeat.record_reply();
            assert_eq!(heartbeat.wake_at(), begin + wait);
            assert_eq!(heartbeat.wake(begin + wait / 2, &mut Drawn(drawn)), None);
            assert_eq!(
                heartbeat.wake(begin + wait, &mut Drawn(drawn)),
                Some(HeartbeatAction::Send(2))
            );
        }
    }

    #[test]
    fn timeout_is_measured_from_first_unanswered_heartbeat() {
        let begin = Instant::now();
        let mut heartbeat = HeartbeatTimer::new(SECOND / 4, begin);
        let mut now = begin;
        while heartbeat.wake(now, &mut Drawn(0)) != Some(HeartbeatAction::Silent) {
            now = heartbeat.wake_at();
            assert!(now <= begin + HEARTBEAT_TIMEOUT);
        }
        assert_eq!(now, begin + HEARTBEAT_TIMEOUT);
    }

    #[test]
    fn heartbeat_timeout_is_reset_by_any_message_from_manager() {
        let begin = Instant::now();
        let mut heartbeat = HeartbeatTimer::new(SECOND / 2, begin);
        let mut now = begin;
        for number in 1..100 {
            assert_eq!(
                heartbeat.wake(now, &mut Drawn(0)),
                Some(HeartbeatAction::Send(number))
            );
            now = heartbeat.wake_at();
            heartbeat.record_reply();
        }
    }

    #[test]
    fn interval_change_never_delays_next_heartbeat() {
        let begin = Instant::now();
        let mut heartbeat = HeartbeatTimer::new(SECOND * 5, begin);
        heartbeat.wake(begin, &mut Drawn(0));
        heartbeat.record_reply();
        heartbeat.set_interval(SECOND, begin + SECOND);
        assert_eq!(heartbeat.wake_at(), begin + SECOND * 2);
        heartbeat.set_interval(SECOND * 9, begin + SECOND);
        assert_eq!(heartbeat.wake_at(), begin + SECOND * 2);
    }
}
