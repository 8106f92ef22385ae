//! Selects the manager to connect to next. Performs no I/O: the caller reports the result of each attempt.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::time::Duration;

use mesh_model::id::{Entropy, NodeId};
use mesh_rpc::backoff::Backoff;

/// Initial backoff between rounds of connection attempts. Each round tries every manager.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum backoff between rounds of connection attempts.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Initial and maximum timeout for connecting to a manager. The initial timeout is short, so that the node quickly
/// skips a frozen or unreachable manager. The timeout doubles each time all managers have failed, so that the node can
/// still reach a manager with high latency.
const CONNECT_TIMEOUT: (Duration, Duration) = (Duration::from_millis(400), Duration::from_secs(3));

/// The next step in connecting to a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectorAction {
    /// Connect to this manager.
    Connect(SocketAddr),
    /// Every manager has been tried. Wait before the next round.
    Wait(Duration),
}

/// The order in which this node tries to connect to the managers.
///
/// The first choice is the manager with which the node most recently had a stable session, meaning one that did not end
/// right away. The others follow in an order that differs between nodes. When a manager fails, its nodes therefore
/// spread over the remaining managers.
#[derive(Debug)]
pub struct ManagerSelector {
    node: NodeId,
    /// Further addresses of the managers. They are tried last, unless one of them had the most recent stable session.
    pub fallbacks: Vec<SocketAddr>,
    preferred: Option<SocketAddr>,
    tried: BTreeSet<SocketAddr>,
    backoff: Backoff,
}

impl ManagerSelector {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            fallbacks: Vec::new(),
            preferred: None,
            tried: BTreeSet::new(),
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
        }
    }

    /// Returns the next action, or `None` if `managers` is empty.
    pub fn next(&mut self, managers: &[SocketAddr], entropy: &mut dyn Entropy) -> Option<SelectorAction> {
        let left = managers
            .iter()
            .chain(&self.fallbacks)
            .filter(|manager| !self.tried.contains(manager));
        if let Some(manager) = left.min_by_key(|manager| self.rank(manager)) {
            return Some(SelectorAction::Connect(*manager));
        }
        if managers.is_empty() {
            return None;
        }
        self.tried.clear();
        // Add jitter, so that nodes that were disconnected together do not reconnect together.
        let half = self.backoff.next_wait() / 2;
        let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        Some(SelectorAction::Wait(
            half + Duration::from_nanos(entropy.below(spread + 1)),
        ))
    }

    /// Returns the connect timeout for the next attempt.
    pub fn connect_timeout(&self) -> Duration {
        CONNECT_TIMEOUT
            .0
            .saturating_mul(1 << self.backoff.failures().min(10))
            .min(CONNECT_TIMEOUT.1)
    }

    /// Records that a session with `manager` has ended or could not be opened. `stable` means that the session lasted
    /// long enough to count as a success. In that case, the backoff is reset and the manager is preferred in later
    /// rounds of connection attempts.
    pub fn session_ended(&mut self, manager: SocketAddr, stable: bool) {
        if stable {
            self.prefer(manager);
        }
        self.tried.insert(manager);
    }

    /// Starts a new round with `manager`. Trying lost managers first could take longer than the leader waits for a node.
    pub fn prefer(&mut self, manager: SocketAddr) {
        self.preferred = Some(manager);
        self.backoff.reset();
        self.tried.clear();
    }

    fn rank(&self, manager: &SocketAddr) -> (bool, bool, u64) {
        let mut hasher = DefaultHasher::new();
        (self.node, manager).hash(&mut hasher);
        (
            self.preferred != Some(*manager),
            self.fallbacks.contains(manager),
            hasher.finish(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Middle;

    impl Entropy for Middle {
        fn next_u128(&mut self) -> u128 {
            0
        }
    }

    fn managers(count: u8) -> Vec<SocketAddr> {
        (1..=count)
            .map(|number| ([192, 0, 2, number], 2377).into())
            .collect()
    }

    fn selector(node: u128) -> ManagerSelector {
        ManagerSelector::new(NodeId::from_bits(node))
    }

    /// Simulates a failed connection to each manager that `selector` picks, until `selector` returns `Wait`. Returns
    /// the managers that were tried and the length of the wait.
    fn round(selector: &mut ManagerSelector, managers: &[SocketAddr]) -> (Vec<SocketAddr>, Duration) {
        let mut attempted = Vec::new();
        loop {
            match selector.next(managers, &mut Middle).unwrap() {
                SelectorAction::Connect(manager) => {
                    attempted.push(manager);
                    selector.session_ended(manager, false);
                }
                SelectorAction::Wait(wait) => return (attempted, wait),
            }
        }
    }

    #[test]
    fn every_manager_is_tried_before_backing_off() {
        let (mut selector, managers) = (selector(1), managers(5));
        let (first, wait) = round(&mut selector, &managers);
        assert_eq!(first.iter().collect::<BTreeSet<_>>(), managers.iter().collect());
        assert_eq!(wait, INITIAL_BACKOFF / 2, "the minimum jittered backoff");
        let waits: Vec<Duration> = (0..8).map(|_| round(&mut selector, &managers).1).collect();
        assert!(waits.is_sorted());
        assert_eq!(waits.last(), Some(&(MAX_BACKOFF / 2)));
        assert_eq!(selector.connect_timeout(), CONNECT_TIMEOUT.1);
        selector.session_ended(managers[0], true);
        assert_eq!(selector.connect_timeout(), CONNECT_TIMEOUT.0);
    }

    #[test]
    fn each_node_tries_managers_in_its_own_fixed_order() {
        let managers = managers(5);
        let order = |node| round(&mut selector(node), &managers).0;
        assert_eq!(order(1), order(1));
        let firsts: BTreeSet<SocketAddr> = (0..64).map(|node| order(node)[0]).collect();
        assert_eq!(firsts.len(), 5, "every manager is the first choice of some node");
    }

    #[test]
    fn most_recently_connected_manager_is_tried_first_after_backoff() {
        let (mut selector, managers) = (selector(1), managers(3));
        let Some(SelectorAction::Connect(preferred)) = selector.next(&managers, &mut Middle) else {
            unreachable!()
        };
        selector.session_ended(preferred, true);
        let (attempted, wait) = round(&mut selector, &managers);
        assert_eq!(attempted.len(), 2);
        assert!(!attempted.contains(&preferred));
        assert_eq!(wait, INITIAL_BACKOFF / 2);
        assert_eq!(round(&mut selector, &managers).0[0], preferred);
    }

    #[test]
    fn single_manager_is_retried_after_short_backoff() {
        let (mut selector, managers) = (selector(1), managers(1));
        for _ in 0..3 {
            assert_eq!(
                selector.next(&managers, &mut Middle),
                Some(SelectorAction::Connect(managers[0]))
            );
            selector.session_ended(managers[0], true);
            assert_eq!(
                selector.next(&managers, &mut Middle),
                Some(SelectorAction::Wait(INITIAL_BACKOFF / 2))
            );
        }
        assert_eq!(selector.next(&[], &mut Middle), None);
    }
}
