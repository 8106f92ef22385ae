//! A semaphore whose permits no single client can use up. The API server and the node's service limit their clients
//! with it.

mod owner;

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_process::limits::Resource;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub use self::owner::Owner;

const API: Resource = Resource {
    name: "api",
    finding: "used up its share of the API's connections, streams or request buffers, so some of its requests \
              failed or waited; make it close the connections that it does not need",
};

/// A pool of permits. An owner can hold three quarters of the permits that the others leave free. The
/// [operator](Owner::is_operator) can hold three quarters of all permits, whatever the others hold. Clones share the
/// pool.
#[derive(Debug, Clone)]
pub struct Shares(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    capacity: usize,
    owner_max: usize,
    held: Mutex<BTreeMap<Owner, usize>>,
    released: Notify,
}

/// One permit of [`Shares`], which is released when it is dropped.
#[derive(Debug)]
pub struct Permit {
    shares: Shares,
    owner: Owner,
}

impl Shares {
    pub fn new(capacity: usize) -> Self {
        Self::with_owner_max(capacity, capacity)
    }

    /// Creates a pool in which, additionally, no owner can hold more than `owner_max` permits.
    pub fn with_owner_max(capacity: usize, owner_max: usize) -> Self {
        Self(Arc::new(Pool {
            capacity,
            owner_max,
            held: Mutex::default(),
            released: Notify::new(),
        }))
    }

    /// Takes a permit if `owner` is within its share. Otherwise reports the reached limit to `meshctl doctor`.
    pub fn try_take(&self, owner: &Owner) -> Option<Permit> {
        self.take_now(owner).or_else(|| {
            // An owner without a permit is not the cause, so name the owner with the most permits.
            let held = self.held();
            let cause = held
                .get_key_value(owner)
                .or_else(|| held.iter().max_by_key(|(_, count)| **count));
            API.reached(cause.map_or(owner, |(cause, _)| cause).for_limits());
            None
        })
    }

    /// Waits until `owner` is within its share, and takes a permit.
    pub async fn take(&self, owner: &Owner) -> Permit {
        loop {
            let released = self.0.released.notified();
            if let Some(permit) = self.take_now(owner) {
                return permit;
            }
            released.await;
        }
    }

    fn take_now(&self, owner: &Owner) -> Option<Permit> {
        let mut held = self.held();
        let own = held.get(owner).copied().unwrap_or(0);
        let of_others = if owner.is_operator() {
            0
        } else {
            held.values().sum::<usize>() - own
        };
        let most = if owner.has_exited() { 1 } else { self.0.owner_max };
        if own >= most || 4 * own >= 3 * self.0.capacity.saturating_sub(of_others) {
            return None;
        }
        held.insert(owner.clone(), own + 1);
        Some(Permit {
            shares: self.clone(),
            owner: owner.clone(),
        })
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<Owner, usize>> {
        self.0.held.lock()
    }
}

impl Permit {
    pub fn owner(&self) -> &Owner {
        &self.owner
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut held = self.shares.held();
        match held.get_mut(&self.owner) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(held.remove(&self.owner)),
        }
        drop(held);
        self.shares.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_leave_permits_for_others_and_never_block_operator() {
        let shares = Shares::new(64);
        let operator = format!("user uid:{}", nix::unistd::geteuid());
        let take_all =
            |name: &str| std::iter::from_fn(|| shares.try_take(&Owner::new(name))).collect::<Vec<_>>();
        let held = ["first", "second", "third", "fourth", "innocent", &operator].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [48, 12, 3, 1, 0, 48]);
        assert!(
            mesh_process::limits::recent()
                .iter()
                .all(|limit| limit.owner != "innocent")
        );
        drop(held);
        assert!(shares.held().is_empty());
        assert_eq!(take_all("a client whose process has exited").len(), 1);
    }
}
