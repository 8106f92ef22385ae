//! The simulated network between the hosts.

use std::collections::BTreeSet;

use crate::rng::Rng;

/// Nanoseconds per millisecond.
pub const MS: u64 = 1_000_000;

/// A host in the simulated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// A manager, identified by its Raft ID.
    Manager(u64),
    /// A worker, identified by its index in the list of agents.
    Agent(usize),
}

/// The current fault settings of the network.
#[derive(Debug, Clone)]
pub struct Network {
    /// Probability that a packet is lost, in parts per thousand.
    pub loss: u64,
    /// Probability that a packet is duplicated, in parts per thousand.
    pub twice: u64,
    /// Probability that a packet gets an extra delay, in parts per thousand. The `slow` field limits that delay.
    pub slowed: u64,
    /// Maximum extra delay of a slow packet, in nanoseconds.
    pub slow: u64,
    /// The `(sender, receiver)` pairs whose packets are dropped.
    cut: BTreeSet<(Host, Host)>,
}

impl Network {
    pub fn healthy() -> Self {
        Self {
            loss: 0,
            twice: 0,
            slowed: 0,
            slow: MS,
            cut: BTreeSet::new(),
        }
    }

    /// Blocks all traffic between the hosts in `one` and the hosts in `other`, in both directions.
    pub fn partition(&mut self, one: &[Host], other: &[Host]) {
        for a in one {
            for b in other {
                self.cut.insert((*a, *b));
                self.cut.insert((*b, *a));
            }
        }
    }

    /// Blocks traffic from `from` to `to`. The opposite direction is not affected.
    pub fn block_one_way(&mut self, from: Host, to: Host) {
        self.cut.insert((from, to));
    }

    pub fn heal(&mut self) {
        *self = Self::healthy();
    }

    pub fn reaches(&self, from: Host, to: Host) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Returns the delay in nanoseconds of each delivered copy of a packet: none if it is lost, two if it is
    /// duplicated.
    pub fn route(&self, rng: &mut Rng, from: Host, to: Host) -> Vec<u64> {
        if !self.reaches(from, to) || rng.chance(self.loss) {
            return Vec::new();
        }
        let copies = if rng.chance(self.twice) { 2 } else { 1 };
        (0..copies).map(|_| self.delay(rng)).collect()
    }

    /// Returns a random delay for one packet, in nanoseconds.
    pub fn delay(&self, rng: &mut Rng) -> u64 {
        let base = rng.between(MS / 10, 2 * MS);
        if rng.chance(self.slowed) {
            base + rng.under(self.slow)
        } else {
            base
        }
    }
}
