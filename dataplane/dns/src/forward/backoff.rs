//! Slows down a task whose queries the upstream resolvers drop.
//!
//! A resolver with a rate limit drops the queries of all tasks alike, so the task that sends the most also loses the
//! most. As in TCP's congestion control, only a task's own losses count against it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::upstream::RETRANSMIT_INTERVAL;

/// Number of retransmitted queries within one second at which a task is slowed down.
const LOSSES_MAX: u32 = 16;
/// Number of queries per second that are forwarded for a task that is slowed down. The resolvers of cloud providers
/// accept about 1,000 from one machine.
const REDUCED_RATE: u32 = 200;
/// Time for which a task stays slowed down.
const DURATION: Duration = Duration::from_secs(30);

/// The recent forwarded queries of each task.
#[derive(Debug, Default)]
pub struct Backoff(Mutex<HashMap<IpAddr, Sender>>);

/// One task's counters for the second that began at `start`.
#[derive(Debug)]
struct Sender {
    start: Instant,
    sent: u32,
    lost: u32,
    slowed_until: Instant,
}

impl Backoff {
    /// Counts a query of `client`, and returns whether the query may be forwarded.
    pub fn admit(&self, client: IpAddr, now: Instant) -> bool {
        let mut senders = self.lock();
        let sender = current(&mut senders, client, now);
        sender.sent = sender.sent.saturating_add(1);
        sender.sent <= REDUCED_RATE || now >= sender.slowed_until
    }

    /// Records that a query of `client`, which was forwarded at `sent_at`, has been answered or has failed.
    pub fn finished(&self, client: IpAddr, sent_at: Instant, now: Instant) {
        if now.duration_since(sent_at) < RETRANSMIT_INTERVAL {
            return;
        }
        let mut senders = self.lock();
        let sender = current(&mut senders, client, now);
        sender.lost += 1;
        if sender.lost >= LOSSES_MAX {
            sender.slowed_until = now + DURATION;
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, Sender>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the counters of `client` for the current second. A new client causes idle clients to be forgotten.
fn current(senders: &mut HashMap<IpAddr, Sender>, client: IpAddr, now: Instant) -> &mut Sender {
    if !senders.contains_key(&client) {
        senders.retain(|_, sender| now.duration_since(sender.start) < 2 * DURATION);
    }
    let sender = senders.entry(client).or_insert(Sender { start: now, sent: 0, lost: 0, slowed_until: now });
    if now.duration_since(sender.start) >= Duration::from_secs(1) {
        (sender.start, sender.sent, sender.lost) = (now, 0, 0);
    }
    sender
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_task_that_loses_queries_is_slowed_down() {
        let (backoff, start) = (Backoff::default(), Instant::now());
        let [noisy, neighbour] = [1, 2].map(|last| IpAddr::from([198, 18, 0, last]));
        let admitted = |client, now| (0..1000).filter(|_| backoff.admit(client, now)).count();
        assert_eq!(admitted(noisy, start), 1000);
        let later = start + Duration::from_secs(1);
        for _ in 0..LOSSES_MAX {
            backoff.finished(noisy, start, later);
            backoff.finished(neighbour, later, later);
        }
        backoff.finished(neighbour, start, later);
        assert_eq!([noisy, neighbour].map(|client| admitted(client, later)), [200, 1000]);
        assert_eq!(admitted(noisy, later + DURATION / 2), 200);
        assert_eq!(admitted(noisy, later + DURATION), 1000);
    }
}
