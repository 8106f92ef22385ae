//! Which manager the agent asks next. Pure: it is told what became of each.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::id::{Entropy, NodeId};
use mesh_rpc::backoff::Backoff;

/// The first wait after a round in which no manager served this node.
const FIRST_WAIT: Duration = Duration::from_millis(20);

/// The longest wait between rounds.
const LONGEST_WAIT: Duration = Duration::from_millis(500);

/// How long a manager may take to accept a connection: in the first round, and at most. One that is frozen or
/// cut off is passed over quickly; one that is far away gets its time when no other is found.
const CONNECT: (Duration, Duration) = (Duration::from_millis(400), Duration::from_secs(3));

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectorAction {
    /// Ask this manager.
    Ask(SocketAddr),
    /// All were asked: wait, then go on.
    Wait(Duration),
}

/// The managers and what is known of them. The last that served well comes first; the others follow in an
/// order of this node's own, so that the nodes of a manager that goes spread over those that are left.
#[derive(Debug)]
pub struct ManagerSelector {
    node: NodeId,
    good: Option<SocketAddr>,
    tried: BTreeSet<SocketAddr>,
    backoff: Backoff,
}

impl ManagerSelector {
    /// The selector of a node that has asked nobody yet.
    pub fn new(node: NodeId) -> Self {
        Self { node, good: None, tried: BTreeSet::new(), backoff: Backoff::new(FIRST_WAIT, LONGEST_WAIT) }
    }

    /// What to do next, with these managers; `None` when there are none.
    pub fn next(&mut self, managers: &[SocketAddr], entropy: &mut dyn Entropy) -> Option<SelectorAction> {
        let left = managers.iter().filter(|manager| !self.tried.contains(manager));
        if let Some(manager) = left.min_by_key(|manager| self.place(manager)) {
            return Some(SelectorAction::Ask(*manager));
        }
        if managers.is_empty() {
            return None;
        }
        self.tried.clear();
        // Nodes that lost their managers together do not come back together.
        let half = self.backoff.next_wait() / 2;
        let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        Some(SelectorAction::Wait(half + Duration::from_nanos(entropy.below(spread + 1))))
    }

    /// How long the next manager may take to accept a connection.
    pub fn patience(&self) -> Duration {
        CONNECT.0.saturating_mul(1 << self.backoff.failures().min(10)).min(CONNECT.1)
    }

    /// A session with this manager is over, or never came. `served`: it was a good one while it lasted.
    pub fn over(&mut self, manager: SocketAddr, served: bool) {
        if served {
            self.good = Some(manager);
            self.backoff.reset();
            self.tried.clear();
        }
        self.tried.insert(manager);
    }

    fn place(&self, manager: &SocketAddr) -> (bool, u64) {
        let mut hasher = DefaultHasher::new();
        (self.node, manager).hash(&mut hasher);
        (self.good != Some(*manager), hasher.finish())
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
        (1..=count).map(|number| ([192, 0, 2, number], 2377).into()).collect()
    }

    fn selector(node: u128) -> ManagerSelector {
        ManagerSelector::new(NodeId::from_bits(node))
    }

    /// Asks in vain until a wait; gives back who was asked, and the wait.
    fn round(selector: &mut ManagerSelector, managers: &[SocketAddr]) -> (Vec<SocketAddr>, Duration) {
        let mut asked = Vec::new();
        loop {
            match selector.next(managers, &mut Middle).unwrap() {
                SelectorAction::Ask(manager) => {
                    asked.push(manager);
                    selector.over(manager, false);
                }
                SelectorAction::Wait(wait) => return (asked, wait),
            }
        }
    }

    #[test]
    fn each_round_asks_everybody_once_and_waits_only_then() {
        let (mut selector, managers) = (selector(1), managers(5));
        let (first, wait) = round(&mut selector, &managers);
        assert_eq!(first.iter().collect::<BTreeSet<_>>(), managers.iter().collect());
        assert_eq!(wait, FIRST_WAIT / 2, "the shortest that may be drawn");
        let waits: Vec<Duration> = (0..8).map(|_| round(&mut selector, &managers).1).collect();
        assert!(waits.is_sorted());
        assert_eq!(waits.last(), Some(&(LONGEST_WAIT / 2)));
        assert_eq!(selector.patience(), CONNECT.1);
        selector.over(managers[0], true);
        assert_eq!(selector.patience(), CONNECT.0);
    }

    #[test]
    fn nodes_ask_in_different_orders_and_each_in_the_same_one() {
        let managers = managers(5);
        let order = |node| round(&mut selector(node), &managers).0;
        assert_eq!(order(1), order(1));
        let firsts: BTreeSet<SocketAddr> = (0..64).map(|node| order(node)[0]).collect();
        assert_eq!(firsts.len(), 5, "all are somebody's first");
    }

    #[test]
    fn a_manager_that_goes_is_followed_at_once_by_another_and_is_the_first_of_the_next_round() {
        let (mut selector, managers) = (selector(1), managers(3));
        let Some(SelectorAction::Ask(good)) = selector.next(&managers, &mut Middle) else { unreachable!() };
        selector.over(good, true);
        let (asked, wait) = round(&mut selector, &managers);
        assert_eq!(asked.len(), 2);
        assert!(!asked.contains(&good));
        assert_eq!(wait, FIRST_WAIT / 2);
        assert_eq!(round(&mut selector, &managers).0[0], good);
    }

    #[test]
    fn a_manager_that_is_alone_is_asked_again_after_a_short_wait() {
        let (mut selector, managers) = (selector(1), managers(1));
        for _ in 0..3 {
            assert_eq!(selector.next(&managers, &mut Middle), Some(SelectorAction::Ask(managers[0])));
            selector.over(managers[0], true);
            assert_eq!(selector.next(&managers, &mut Middle), Some(SelectorAction::Wait(FIRST_WAIT / 2)));
        }
        assert_eq!(selector.next(&[], &mut Middle), None);
    }
}
