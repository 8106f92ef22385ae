//! The parameters of a simulation run, and the bugs that can be injected into it.

use mesh_raft::replica::InjectedBug;

use crate::network::MS;

/// Nanoseconds per second.
pub const SECOND: u64 = 1_000 * MS;

/// The parameters of one simulation run.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub managers: u64,
    pub agents: usize,
    /// Length of the phase in which faults are injected, in nanoseconds of simulated time.
    pub fault_time: u64,
    /// Maximum time for the cluster to converge after fault injection has stopped, in nanoseconds of simulated time.
    pub recovery_time: u64,
    /// A bug to inject, to check that the simulation detects it.
    pub bug: Option<Bug>,
    /// Whether managers can be half alive, and agents restart their tasks without a working session.
    pub is_half_alive: bool,
}

/// A bug that can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Writes are acknowledged before they are durable. They become durable only with the next sync.
    AckBeforeSync,
    /// Raft members are replaced without joint consensus, so the old and new members can form separate majorities.
    SkippedChangeCheck,
    /// The leader makes a manager a Raft voter although that manager has never responded to it.
    UncheckedVoters,
    /// After reconnecting, agents do not resend the task statuses that the leader has not acknowledged.
    LostStatus,
    /// The leader acknowledges a status report before it is committed.
    EarlyStatusAck,
    /// The leader allocates IP addresses from an outdated copy of the store, taken at the start of its term. The store
    /// does not check for conflicts, so two services can get the same VIP.
    DoubleVip,
    /// The leader serves reads without confirming its leadership with a quorum. It relies instead on a lease that is
    /// measured in Raft ticks.
    StaleRead,
    /// The leader's timers use the wall clock, so they fire early or late when that clock jumps.
    WallClockTimers,
}

impl Bug {
    /// Returns the `InjectedBug` that simulates this bug inside the Raft replica, or `None` if the bug needs no change
    /// to the replica.
    pub fn in_replica(self) -> Option<InjectedBug> {
        match self {
            Self::SkippedChangeCheck => Some(InjectedBug::NoJoint),
            Self::DoubleVip => Some(InjectedBug::UncheckedClaims),
            Self::StaleRead => Some(InjectedBug::LeaseReads),
            _ => None,
        }
    }
}

impl Plan {
    /// Derives the parameters of a simulation run from `seed`. An even seed gives a cluster with one manager. An odd
    /// seed starts with three, five or seven managers, and managers join and leave during the run.
    pub fn from_seed(seed: u64) -> Self {
        let managers = match seed % 16 {
            15 => 7,
            3 | 7 | 11 => 5,
            1 | 5 | 9 | 13 => 3,
            _ => 1,
        };
        let agents = 3 + usize::try_from(seed % 3).expect("a number below 3 should fit in a usize");
        Self {
            seed,
            managers,
            agents,
            fault_time: 25 * SECOND,
            recovery_time: 60 * SECOND,
            bug: None,
            is_half_alive: false,
        }
    }
}
