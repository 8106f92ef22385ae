//! A per-client concurrency limiter. Each client has a guaranteed number of permits, and can borrow more from a common
//! pool.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Limits on the number of permits that a [`Limiter`] grants.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Number of permits that each client is guaranteed, regardless of other clients.
    pub guaranteed: usize,
    /// Number of permits in the shared pool. A client borrows from this pool once it has used all of its guaranteed
    /// permits. It can borrow half of what the other clients leave.
    pub common: usize,
}

/// A limiter of concurrent operations per client IP address. Clones share their state.
#[derive(Debug, Clone)]
pub struct Limiter {
    limits: Limits,
    used: Arc<Mutex<Used>>,
}

#[derive(Debug, Default)]
struct Used {
    common: usize,
    per_client: HashMap<IpAddr, usize>,
}

/// A permit for one operation. Dropping it releases the permit.
#[derive(Debug)]
pub struct Permit {
    client: IpAddr,
    guaranteed: usize,
    used: Arc<Mutex<Used>>,
}

impl Limiter {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            used: Arc::default(),
        }
    }

    /// Acquires a permit for `client`. Returns `None` if the client holds its guaranteed permits and its share of the
    /// common pool.
    pub fn try_acquire(&self, client: IpAddr) -> Option<Permit> {
        let Limits { guaranteed, common } = self.limits;
        let mut used = self.used.lock();
        let held = used.per_client.get(&client).copied().unwrap_or(0);
        if held >= guaranteed + common.saturating_sub(used.common) {
            return None;
        }
        used.common += usize::from(held >= guaranteed);
        used.per_client.insert(client, held + 1);
        Some(Permit {
            client,
            guaranteed,
            used: Arc::clone(&self.used),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        let Some(held) = used.per_client.get_mut(&self.client) else {
            return;
        };
        *held = held.saturating_sub(1);
        let left = *held;
        if left == 0 {
            used.per_client.remove(&self.client);
        }
        used.common = used.common.saturating_sub(usize::from(left >= self.guaranteed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_gets_guaranteed_permits_when_shared_pool_is_exhausted() {
        let limiter = Limiter::new(Limits {
            guaranteed: 2,
            common: 7,
        });
        let client = |last: u8| IpAddr::from([198, 18, 0, last]);
        let take_all = |last| std::iter::from_fn(|| limiter.try_acquire(client(last))).collect::<Vec<_>>();
        let greedy = [take_all(1), take_all(2), take_all(3)];
        assert_eq!(greedy.each_ref().map(Vec::len), [6, 4, 3]);
        assert_eq!(take_all(4).len(), 2);
        drop(greedy);
        assert_eq!(take_all(3).len(), 6, "released permits are available again");
        let used = limiter.used.lock();
        assert_eq!(
            (used.common, used.per_client.len()),
            (0, 0),
            "clients without permits are removed"
        );
    }
}
