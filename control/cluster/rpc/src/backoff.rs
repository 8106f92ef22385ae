//! Exponential backoff for retries.

use std::time::Duration;

/// An exponential backoff without jitter. The delay doubles after each failure, up to a maximum.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use mesh_rpc::backoff::Backoff;
///
/// let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
/// assert_eq!(backoff.next_wait(), Duration::from_secs(1));
/// assert_eq!(backoff.next_wait(), Duration::from_secs(2));
/// assert_eq!(backoff.next_wait(), Duration::from_secs(3));
/// ```
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max_delay: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff whose delays start at `first` and never exceed `max_delay`.
    pub const fn new(first: Duration, max_delay: Duration) -> Self {
        Self {
            first,
            max_delay,
            failures: 0,
        }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_wait(&mut self) -> Duration {
        let wait = self
            .first
            .saturating_mul(1 << self.failures.min(20))
            .min(self.max_delay);
        self.failures = self.failures.saturating_add(1);
        wait
    }

    /// Records a success, so that the next delay is the initial one again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns the number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_delay_doubles_up_to_maximum_and_can_be_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let waits: Vec<u128> = (0..7).map(|_| backoff.next_wait().as_millis()).collect();
        assert_eq!(waits, [50, 100, 200, 400, 800, 1_000, 1_000]);
        (0..100).for_each(|_| assert_eq!(backoff.next_wait(), Duration::from_secs(1)));
        backoff.reset();
        assert_eq!(backoff.next_wait(), Duration::from_millis(50));
    }
}
