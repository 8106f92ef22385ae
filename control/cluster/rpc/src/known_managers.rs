//! A node's list of manager addresses.
//!
//! The leader sends the authoritative list as part of the node's assignments. That list replaces all addresses that the
//! node knew before. Addresses learned from other sources are added, and last until the leader sends the next list.
//!
//! A node at another site may be unable to reach the addresses in that list. The daemon then tests the managers' other
//! addresses, the candidates, and records those that accept connections as fallbacks.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tokio::sync::watch;

/// Maximum number of manager addresses that `KnownManagers::add` keeps. Without a limit, a peer could exhaust the
/// node's memory by announcing addresses.
const MAX_MANAGERS: usize = 32;

/// The manager addresses that a node knows. Clones share the list.
#[derive(Debug, Clone)]
pub struct KnownManagers {
    known: watch::Sender<Vec<SocketAddr>>,
    candidates: watch::Sender<Vec<SocketAddr>>,
    fallbacks: watch::Sender<BTreeSet<SocketAddr>>,
}

impl KnownManagers {
    /// Creates a list with the initial addresses `known`.
    pub fn new(known: Vec<SocketAddr>) -> Self {
        Self {
            known: watch::Sender::new(known),
            candidates: watch::Sender::default(),
            fallbacks: watch::Sender::default(),
        }
    }

    /// Returns a receiver that is notified when the list changes.
    pub fn watch(&self) -> watch::Receiver<Vec<SocketAddr>> {
        self.known.subscribe()
    }

    /// Returns the current addresses.
    pub fn now(&self) -> Vec<SocketAddr> {
        self.known.borrow().clone()
    }

    /// Replaces the list with `managers`. An empty list is ignored.
    pub fn assign(&self, managers: Vec<SocketAddr>) {
        if !managers.is_empty() {
            self.replace(|_| managers);
        }
    }

    /// Inserts `managers` at the front of the list, so that they are tried first. Addresses that are already in the
    /// list are skipped.
    pub fn add(&self, managers: &[SocketAddr]) {
        self.replace(|known| {
            let new = managers.iter().filter(|manager| !known.contains(manager));
            let mut all: Vec<SocketAddr> = new.chain(known).copied().collect();
            all.truncate(MAX_MANAGERS);
            all
        });
    }

    /// Returns the addresses of the managers' interfaces, which this node may or may not reach.
    pub fn candidates(&self) -> Vec<SocketAddr> {
        self.candidates.borrow().clone()
    }

    pub fn set_candidates(&self, candidates: Vec<SocketAddr>) {
        self.candidates.send_replace(candidates);
    }

    /// Returns the addresses that are not in the list but have recently accepted a connection.
    pub fn fallbacks(&self) -> Vec<SocketAddr> {
        let known = self.now();
        self.fallbacks
            .borrow()
            .iter()
            .copied()
            .filter(|addr| !known.contains(addr))
            .collect()
    }

    /// Adds `addr` to the fallbacks or removes it.
    pub fn set_fallback(&self, addr: SocketAddr, is_usable: bool) {
        self.fallbacks.send_if_modified(|all| {
            if is_usable {
                all.insert(addr)
            } else {
                all.remove(&addr)
            }
        });
    }

    fn replace(&self, next: impl FnOnce(&[SocketAddr]) -> Vec<SocketAddr>) {
        self.known.send_if_modified(|known| {
            let next = next(known);
            let changed = *known != next;
            *known = next;
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 2377).into()
    }

    #[test]
    fn added_manager_addresses_remain_until_whole_list_is_replaced() {
        let known = KnownManagers::new(vec![addr(1), addr(2)]);
        let mut watch = known.watch();
        known.add(&[addr(2), addr(3)]);
        assert_eq!(known.now(), [addr(3), addr(1), addr(2)]);
        assert!(watch.has_changed().unwrap());
        watch.mark_unchanged();
        known.add(&[addr(1)]);
        known.assign(Vec::new());
        assert!(
            !watch.has_changed().unwrap(),
            "an unchanged list should not notify"
        );
        known.assign(vec![addr(4)]);
        assert_eq!(known.now(), [addr(4)]);
    }

    #[test]
    fn number_of_known_managers_is_bounded() {
        let known = KnownManagers::new(vec![addr(200)]);
        (0..100).for_each(|number| known.add(&[addr(number)]));
        assert_eq!(known.now().len(), MAX_MANAGERS);
        assert_eq!(known.now()[0], addr(99), "the newest address should come first");
    }
}
