//! Applies the cluster's `ElectionTick` and `HeartbeatTick` settings.
//!
//! The `raft` crate cannot change a node's timeouts after the node is created. To lengthen the election timeout, the
//! replica passes only a fraction of its ticks to the node. This also slows down heartbeats, so the replica requests
//! additional heartbeats if necessary.

use mesh_model::spec::RaftTicks;

use super::Replica;
use crate::raft_node::{Input, StepError};

/// Counters that determine when the Raft node next ticks and when it sends an additional heartbeat.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// An accumulator that slows down the Raft node's ticks. Each replica tick adds the default value of
    /// `ElectionTick`. The Raft node ticks once whenever the sum reaches the configured `ElectionTick`.
    credit: u32,
    /// Number of ticks since the replica last requested a heartbeat in addition to the Raft node's regular ones.
    since_heartbeat: usize,
}

impl Replica {
    pub(super) fn tick(&mut self) -> Result<(), StepError> {
        let RaftTicks { election, heartbeat } = self.state.store.raft_ticks();
        self.timing.credit += RaftTicks::DEFAULT.election;
        if self.timing.credit >= election {
            self.timing.credit %= election;
            self.node.step(Input::Tick)?;
        }
        if heartbeat * RaftTicks::DEFAULT.election < election {
            self.timing.since_heartbeat += 1;
            if self.timing.since_heartbeat >= self.config.raft.heartbeat_ticks * heartbeat as usize {
                self.timing.since_heartbeat = 0;
                self.node.step(Input::Heartbeat)?;
            }
        }
        Ok(())
    }
}
