//! Lets requests wait while their service expects a replacement task. A waiting request's body stays unread.

use std::collections::HashMap;
use std::time::Duration;

use mesh_process::clock::time_until;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Error, Record, Target, fold};

/// Maximum number of requests that wait for one service.
const WAITERS_MAX: usize = 2048;
/// Maximum number of those requests from one client. The rest of its [share](super::Profile::requests) stays available
/// for other services.
const CLIENT_WAITERS_MAX: usize = 1024;
/// Minimum time between two attempts of a service's waiting requests, however many there are.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The hold of one service.
#[derive(Default)]
pub(super) struct Hold {
    /// See [`super::Upstream::hold_until`]. A notification makes all waiting requests try again.
    until: watch::Sender<Option<u64>>,
    /// The lock with which the waiting requests take turns.
    turn: tokio::sync::Mutex<()>,
    waiters: Mutex<Waiters>,
}

#[derive(Default)]
struct Waiters {
    total: usize,
    /// The number of requests by [folded](fold) client address.
    by_client: HashMap<u32, usize>,
}

impl Hold {
    pub fn set(&self, until: Option<u64>) {
        self.until
            .send_if_modified(|old| std::mem::replace(old, until) != until);
    }

    pub fn is_active(&self) -> bool {
        self.until.borrow().and_then(time_until).is_some()
    }

    pub fn waiter(&self, target: Target<'_>) -> Waiter<'_> {
        Waiter {
            hold: self,
            client: fold(target.client),
            may_wait: target.may_wait,
            is_admitted: false,
        }
    }
}

/// One request's view of a [`Hold`].
pub(super) struct Waiter<'a> {
    hold: &'a Hold,
    client: u32,
    may_wait: bool,
    /// Whether the request is counted in [`Waiters`].
    is_admitted: bool,
}

impl Waiter<'_> {
    /// Returns whether [`Self::wait`] decides about a request that cannot connect. That includes its failure at the deadline.
    pub fn is_held(&self) -> bool {
        self.may_wait
            && self
                .hold
                .until
                .borrow()
                .is_some_and(|until| self.is_admitted || time_until(until).is_some())
    }

    /// Waits until the request should try again. Returns `false` at once if there is no hold. Fails if the hold expires,
    /// or if too many requests wait.
    pub async fn wait(&mut self, record: &mut Record) -> Result<bool, Error> {
        let mut changes = self.hold.until.subscribe();
        let Some(until) = changes.borrow().filter(|_| self.may_wait) else {
            return Ok(false);
        };
        let left = time_until(until).ok_or(Error::NoTask)?;
        self.admit()?;
        record.hold();
        let turn = async {
            let _turn = self.hold.turn.lock().await;
            sleep(RETRY_INTERVAL).await;
        };
        tokio::select! {
            _ = changes.changed() => Ok(true),
            turn = timeout(left, turn) => turn.map(|()| true).map_err(|_| Error::NoTask),
        }
    }

    fn admit(&mut self) -> Result<(), Error> {
        if !self.is_admitted {
            let mut waiters = self.hold.waiters.lock();
            if waiters.total == WAITERS_MAX
                || waiters.by_client.get(&self.client) == Some(&CLIENT_WAITERS_MAX)
            {
                return Err(Error::NoTask);
            }
            waiters.total += 1;
            *waiters.by_client.entry(self.client).or_default() += 1;
            self.is_admitted = true;
        }
        Ok(())
    }

    /// Wakes the other requests if this one has waited and then reached a task. The hold itself lasts until the task
    /// listens on all its ports.
    pub fn release_others(&self) {
        if self.is_admitted {
            self.hold.until.send_modify(|_| ());
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if self.is_admitted {
            let mut waiters = self.hold.waiters.lock();
            waiters.total -= 1;
            if let Some(count @ 2..) = waiters.by_client.remove(&self.client) {
                waiters.by_client.insert(self.client, count - 1);
            }
        }
    }
}
