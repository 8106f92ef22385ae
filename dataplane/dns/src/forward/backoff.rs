//! Slows down a task that overloads the upstream resolvers while other tasks need them.
//!
//! A resolver with a rate limit drops the queries of all tasks alike. A dropped query looks like a name that is slow to
//! resolve, but the proportions differ. Few names are slow, whereas retransmissions add to an overload until a large
//! share of the queries is late.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::FORWARD_TIMEOUT;
use super::upstream::RETRANSMIT_INTERVAL;

/// Percentage of one second's queries that must be late for a task to be slowed down.
const LATE_PERCENT: usize = 25;
/// Number of queries per second that are always forwarded for a task.
const GUARANTEED_RATE: usize = 200;
/// Number of queries per second that the slowed tasks share. The resolvers of cloud providers accept about 1,000 from
/// one machine.
const REDUCED_RATE: usize = 500;
/// Time for which a task stays slowed down, and for which a task counts as active after a query.
const DURATION: Duration = Duration::from_secs(30);

/// The recent forwarded queries of each task.
#[derive(Debug, Default)]
pub struct Backoff(Mutex<HashMap<IpAddr, Sender>>);

#[derive(Debug, Default)]
struct Sender {
    /// The seconds whose queries can still be pending, newest first.
    seconds: VecDeque<Second>,
    slowed_until: Option<Instant>,
}

/// The counters of the queries that one task sent in the second that began at `start`.
#[derive(Debug)]
struct Second {
    start: Instant,
    sent: usize,
    late: usize,
}

impl Sender {
    fn current_second(&mut self, now: Instant) -> &mut Second {
        if !self.has_sent_within(Duration::from_secs(1), now) {
            self.seconds
                .retain(|second| now.duration_since(second.start) < 2 * FORWARD_TIMEOUT);
            self.seconds.push_front(Second {
                start: now,
                sent: 0,
                late: 0,
            });
        }
        &mut self.seconds[0]
    }

    fn has_sent_within(&self, period: Duration, now: Instant) -> bool {
        self.seconds
            .front()
            .is_some_and(|second| now.duration_since(second.start) < period)
    }

    fn is_slowed(&self, now: Instant) -> bool {
        Some(now) < self.slowed_until
    }
}

impl Backoff {
    /// Returns whether a query of `client` may be forwarded, and counts the query if so.
    pub fn admit(&self, client: IpAddr, now: Instant) -> bool {
        let mut senders = self.0.lock();
        let mut rate = usize::MAX;
        if senders.get(&client).is_none_or(|sender| sender.is_slowed(now)) {
            senders.retain(|_, sender| sender.has_sent_within(DURATION, now));
            if senders.len() > 1 {
                let slowed = senders.values().filter(|sender| sender.is_slowed(now)).count();
                rate = GUARANTEED_RATE.max(REDUCED_RATE / slowed.max(1));
            }
        }
        let second = senders.entry(client).or_default().current_second(now);
        let is_admitted = second.sent < rate;
        second.sent += usize::from(is_admitted);
        is_admitted
    }

    /// Records that a query of `client`, which was forwarded at `sent_at`, has been answered or has failed.
    pub fn finished(&self, client: IpAddr, sent_at: Instant, now: Instant) {
        if now.duration_since(sent_at) >= RETRANSMIT_INTERVAL
            && let Some(sender) = self.0.lock().get_mut(&client)
            && let Some(second) = sender.seconds.iter_mut().find(|second| second.start <= sent_at)
        {
            second.late += 1;
            if second.sent >= GUARANTEED_RATE && 100 * second.late >= LATE_PERCENT * second.sent {
                sender.slowed_until = Some(now + DURATION);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Sends 1,000 queries for `task`, of which `late` take a second. Returns the number of forwarded queries.
    fn send(backoff: &Backoff, task: u8, late: usize, now: Instant) -> usize {
        let client = IpAddr::from([198, 18, 0, task]);
        let admitted = (0..1000).filter(|_| backoff.admit(client, now)).count();
        for number in 0..admitted {
            backoff.finished(client, now, if number < late { now + SECOND } else { now });
        }
        admitted
    }

    #[test]
    fn only_task_that_loses_queries_is_slowed_down() {
        let backoff = Backoff::default();
        let start = Instant::now();
        let both = |late, now| [send(&backoff, 1, late, now), send(&backoff, 2, 100, now)];
        assert_eq!(both(300, start), [1000, 1000]);
        assert_eq!(both(0, start + SECOND), [500, 1000]);
        assert_eq!(both(0, start + DURATION / 2), [500, 1000]);
        assert_eq!(both(0, start + SECOND + DURATION), [1000, 1000]);
    }

    #[test]
    fn reduced_rate_depends_on_other_tasks() {
        let backoff = Backoff::default();
        let mut now = Instant::now();
        for (task, rate) in [(1, 1000), (2, 250), (3, 200)] {
            send(&backoff, task, 1000, now);
            now += SECOND;
            assert_eq!(send(&backoff, 1, 1000, now), rate);
        }
        assert_eq!(
            send(&backoff, 1, 0, now + 29 * SECOND),
            1000,
            "the other tasks are idle"
        );
    }
}
