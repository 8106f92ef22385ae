//! Applies the cluster's `ElectionTick` and `HeartbeatTick` settings.
//!
//! The `raft` crate fixes its timeouts when a node is created. To lengthen them, the replica passes on only a share of
//! the ticks, and requests additional heartbeats if the remaining ticks would send too few.

use mesh_core::spec::RaftTicks;

use super::Replica;
use crate::raft_node::{Input, StepError};

/// The progress towards the next tick of the Raft node and towards the next additional heartbeat.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// An accumulator that grows by the default `ElectionTick` on each tick. The Raft node ticks when the accumulator
    /// reaches the cluster's `ElectionTick`.
    credit: u32,
    /// Number of ticks since the last additional heartbeat.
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
