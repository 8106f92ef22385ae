//! A per-node token bucket rate limiter.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::time::Timestamp;

/// A rate limiter with one token bucket per node.
#[derive(Debug)]
pub(super) struct RateLimiter {
    burst: u32,
    refill_interval: Duration,
    /// The time at which each node's bucket is full again. Nodes without an entry have a full bucket.
    full_at: BTreeMap<NodeId, Timestamp>,
}

impl RateLimiter {
    /// Creates a limiter whose buckets hold `burst` tokens and regain one token every `refill_interval`.
    pub(super) fn new(burst: u32, refill_interval: Duration) -> Self {
        Self {
            burst,
            refill_interval,
            full_at: BTreeMap::new(),
        }
    }

    /// Returns the earliest time at which the token bucket of `node` contains a token. If that time has already come, a
    /// token is available now.
    pub(super) fn next(&self, node: NodeId) -> Timestamp {
        let others = self.refill_interval * self.burst.saturating_sub(1);
        self.full_at
            .get(&node)
            .map_or(Timestamp::ZERO, |full_at| *full_at - others)
    }

    /// Takes one token from the node's bucket. If the bucket is empty, the token is borrowed from a future refill.
    pub(super) fn take(&mut self, node: NodeId, now: Timestamp) {
        let full_at = self.full_at.entry(node).or_insert(now);
        *full_at = now.max(*full_at) + self.refill_interval;
    }

    /// Removes the node's token bucket, which resets its rate limit.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.full_at.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limiter_allows_burst_then_one_token_per_interval() {
        let (node, second) = (NodeId::from_bits(1), Duration::from_secs(1));
        let mut limiter = RateLimiter::new(3, second);
        let mut now = Timestamp::ZERO + second * 100;
        for _ in 0..3 {
            assert!(limiter.next(node) <= now);
            limiter.take(node, now);
        }
        assert_eq!(limiter.next(node), now + second);
        assert_eq!(limiter.next(NodeId::from_bits(2)), Timestamp::ZERO);
        now = now + second;
        limiter.take(node, now);
        assert_eq!(limiter.next(node), now + second);
        limiter.forget(node);
        assert_eq!(limiter.next(node), Timestamp::ZERO);
    }
}
