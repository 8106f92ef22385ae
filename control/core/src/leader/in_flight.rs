//! Tracks the batch of transactions that the leader has proposed to Raft, and decides when the next batch may be built.

use std::time::Duration;

use mesh_model::time::Timestamp;

use crate::store::Object;

/// Delay before the leader retries a batch of transactions that failed to commit. The delay ends early if the store
/// changes.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The progress of the batch of transactions that the leader has proposed to Raft.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    waiting: usize,
    /// Raft log index that the leader's store must have applied before the next batch of transactions is built.
    until: u64,
    touched: Vec<Object>,
    failed: bool,
    /// Raft log index that the store had applied when this batch of transactions was built.
    base: u64,
    /// The retry backoff after a batch of transactions has failed to commit, as a Raft log index and a deadline. The
    /// leader retries at the deadline, or earlier if the store applies an entry beyond that index.
    backoff: Option<(u64, Timestamp)>,
}

impl InFlight {
    pub(super) fn begin(&mut self, base: u64, transactions: usize, touched: Vec<Object>) {
        *self = Self {
            waiting: transactions,
            base,
            touched,
            ..Self::default()
        };
    }

    /// Records the outcome of one transaction in the batch that the leader has proposed to Raft. `index` is the
    /// transaction's Raft log index, or `None` if the transaction failed.
    ///
    /// If the batch is now finished and any of its transactions failed, returns the objects that the batch tried to
    /// change, so that the caller can plan the changes again. Otherwise returns `None`.
    pub(super) fn proposal_done(&mut self, index: Option<u64>, now: Timestamp) -> Option<Vec<Object>> {
        self.waiting = self.waiting.checked_sub(1)?;
        self.failed |= index.is_none();
        self.until = self.until.max(index.unwrap_or(0));
        if self.waiting > 0 || !self.failed {
            return None;
        }
        self.backoff = Some((self.base, now + RETRY_AFTER));
        Some(std::mem::take(&mut self.touched))
    }

    /// Returns whether no transaction is in flight and no retry backoff is active.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0 && self.backoff.is_none()
    }

    /// Returns whether the leader may build the next batch of transactions. `index` is the last Raft log index that the
    /// store has applied. Clears the retry backoff if it has ended.
    pub(super) fn is_done(&mut self, index: u64, now: Timestamp) -> bool {
        if self
            .backoff
            .is_some_and(|(stale, until)| index > stale || now >= until)
        {
            self.backoff = None;
        }
        self.is_idle() && index >= self.until
    }

    /// Returns the time at which the retry backoff ends, if one is active.
    pub(super) fn wake_at(&self) -> Option<Timestamp> {
        self.backoff.map(|(_, until)| until)
    }
}
