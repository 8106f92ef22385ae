//! Remembers which registries require this node to wait, so that all pulls of the node honour `Retry-After`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::error::RegistryError;

/// Maximum wait that a registry can request. Docker Hub counts pulls over six hours.
const WAIT_MAX: Duration = Duration::from_hours(6);
/// Wait after a refusal without `Retry-After`. It doubles with each further refusal, up to [`GUESS_MAX`].
const GUESS_MIN: Duration = Duration::from_secs(1);
const GUESS_MAX: Duration = Duration::from_mins(10);
/// Maximum number of holds. The one that ends first gives way to a new one.
const HOLDS_MAX: usize = 256;

static OF_NODE: Mutex<Holds> = Mutex::new(Holds(BTreeMap::new()));

/// The requests that share a limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quota {
    pub registry: String,
    /// The user's name, or `None` for anonymous requests. A login has a limit of its own.
    pub account: Option<String>,
    /// Whether the requests are HEAD requests, which Docker Hub serves even when its pull limit is used up.
    pub is_head: bool,
}

#[derive(Debug)]
struct Hold {
    until: Instant,
    /// The length of the hold, from which the next guess is derived.
    length: Duration,
    status: u16,
    reason: String,
}

/// The refusals that are in force, or that no success has followed yet.
#[derive(Debug, Default)]
pub struct Holds(BTreeMap<Quota, Hold>);

impl Holds {
    /// Returns the holds that all registry clients of this process share.
    pub fn of_node() -> MutexGuard<'static, Self> {
        OF_NODE.lock()
    }

    /// Fails with [`RegistryError::Limited`] if a request in `quota` must wait.
    pub fn check(&self, quota: &Quota, now: Instant) -> Result<(), RegistryError> {
        let Some(hold) = self.0.get(quota).filter(|hold| hold.until > now) else {
            return Ok(());
        };
        Err(RegistryError::Limited {
            registry: quota.registry.clone(),
            status: hold.status,
            reason: hold.reason.clone(),
            wait: hold.until - now,
        })
    }

    /// Records a refusal. `requested` is the delay in its `Retry-After` header.
    pub fn add(
        &mut self,
        quota: Quota,
        status: u16,
        reason: String,
        requested: Option<Duration>,
        now: Instant,
    ) {
        let guess = match self.0.remove(&quota) {
            // Concurrent requests are refused together, which counts as one refusal.
            Some(earlier) if earlier.until > now => earlier.until - now,
            Some(earlier) => (earlier.length * 2).min(GUESS_MAX),
            None => GUESS_MIN,
        };
        if self.0.len() == HOLDS_MAX
            && let Some(first) = self
                .0
                .iter()
                .min_by_key(|(_, hold)| hold.until)
                .map(|(quota, _)| quota.clone())
        {
            self.0.remove(&first);
        }
        let length = requested.unwrap_or(guess).clamp(GUESS_MIN, WAIT_MAX);
        self.0.insert(
            quota,
            Hold {
                until: now + length,
                length,
                status,
                reason,
            },
        );
    }

    /// Records a success, after which the guessed wait starts at its minimum again.
    pub fn release(&mut self, quota: &Quota, now: Instant) {
        if self.check(quota, now).is_ok() {
            self.0.remove(quota);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(registry: &str) -> Quota {
        Quota {
            registry: registry.to_owned(),
            account: None,
            is_head: false,
        }
    }

    fn wait(holds: &Holds, quota: &Quota, now: Instant) -> u64 {
        match holds.check(quota, now) {
            Err(RegistryError::Limited { wait, .. }) => wait.as_secs(),
            _ => 0,
        }
    }

    #[test]
    fn requested_wait_is_capped_and_applies_to_one_account() {
        let mut holds = Holds::default();
        let now = Instant::now();
        holds.add(quota("hub"), 429, String::new(), Some(Duration::MAX), now);
        holds.release(&quota("hub"), now);
        assert_eq!(wait(&holds, &quota("hub"), now), WAIT_MAX.as_secs());
        assert_eq!(wait(&holds, &quota("hub"), now + WAIT_MAX), 0);
        assert_eq!(
            wait(
                &holds,
                &Quota {
                    account: Some("ann".to_owned()),
                    ..quota("hub")
                },
                now
            ),
            0
        );
    }

    #[test]
    fn guessed_wait_doubles_until_a_request_succeeds() {
        let mut holds = Holds::default();
        let mut now = Instant::now();
        for expected in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            holds.add(quota("hub"), 429, String::new(), None, now);
            holds.add(quota("hub"), 429, String::new(), None, now);
            assert_eq!(wait(&holds, &quota("hub"), now), expected);
            now += Duration::from_secs(expected);
        }
        holds.release(&quota("hub"), now);
        holds.add(quota("hub"), 429, String::new(), None, now);
        assert_eq!(wait(&holds, &quota("hub"), now), 1);
    }

    #[test]
    fn number_of_holds_is_bounded() {
        let mut holds = Holds::default();
        for number in 0..2 * HOLDS_MAX {
            holds.add(
                quota(&number.to_string()),
                429,
                String::new(),
                None,
                Instant::now(),
            );
        }
        assert_eq!(holds.0.len(), HOLDS_MAX);
    }
}
