//! The relation between a task and the task that it replaces. It decides when the replacement is ready, and whether
//! connections wait for it. `leader/orchestrate/succession.rs` in `mesh-core` records the relation.

use std::collections::BTreeSet;
use std::time::Duration;

use minicbor::{Decode, Encode};

use super::{Health, Task, TaskState};
use crate::spec::RestartCondition;

/// Maximum number of listening ports in a task's status. The lowest ports are kept.
pub const LISTENING_MAX: usize = 64;
/// Number of consecutive failed starts that make a crash loop.
const CRASH_LOOP: u8 = 3;
/// The lowest port that Linux assigns to a program that accepts any port (`net.ipv4.ip_local_port_range`).
const EPHEMERAL_PORTS: u16 = 32_768;

/// The expectations of a task that replaces another task. All times count from the start of the task's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Succession {
    /// The TCP ports on which the replaced task has listened.
    #[n(0)]
    pub ports: BTreeSet<u16>,
    /// Those of `ports` that are published, routed or proxied.
    #[n(1)]
    pub required: BTreeSet<u16>,
    /// Time after which the task counts as ready without the `ports`. A new version may no longer have them.
    #[n(2)]
    pub timeout: Duration,
    /// Time after which the task fails without the `required` ports. It is set only if the replaced task serves
    /// meanwhile, because the only task may be migrating its data.
    #[n(3)]
    pub grace: Option<Duration>,
    /// Number of consecutive earlier tasks that have ended during or shortly after their start.
    #[n(4)]
    pub failed_starts: u8,
}

/// The progress of a replacement towards listening on the ports of its [`Succession`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Startup {
    /// No port is awaited.
    #[default]
    #[n(0)]
    Done,
    /// The task counts as running, but load balancers prefer other tasks until it listens on its remaining ports.
    #[n(1)]
    Opening,
    /// The task does not count as running until it listens on this port.
    #[n(2)]
    Awaiting(#[n(0)] u16),
    /// The task has not listened on this port in time, and fails.
    #[n(3)]
    Overdue(#[n(0)] u16),
}

/// A task's effect on the hold of its service. Nodes hold new connections while no task is ready and one is expected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Expectation {
    /// The task is no reason to hold connections.
    #[default]
    #[n(0)]
    None,
    /// A replacement follows when the task has ended.
    #[n(1)]
    Replaceable,
    /// The task is a replacement that is not ready yet.
    #[n(2)]
    Awaited,
}

impl Succession {
    /// Returns the part that a task with this `health` has to meet. A health check replaces the wait for the ports, except
    /// for the required ports while the old task serves. Most checks connect to 127.0.0.1, and so prove nothing about them.
    pub fn awaited(&self, health: Health) -> Option<Self> {
        match health {
            Health::None => Some(self.clone()),
            _ => self.grace.map(|_| Self {
                ports: BTreeSet::new(),
                ..self.clone()
            }),
        }
    }

    /// Returns the progress of a task that listens on the ports `listening` and has run for `age`.
    pub fn startup(&self, listening: &BTreeSet<u16>, age: Duration) -> Startup {
        // A high port may be random, so any other high port can stand for it.
        let is_open = self
            .ports
            .range(..EPHEMERAL_PORTS)
            .all(|port| listening.contains(port))
            && listening.range(EPHEMERAL_PORTS..).count() >= self.ports.range(EPHEMERAL_PORTS..).count();
        match self.required.difference(listening).next() {
            Some(port) if age < self.grace.unwrap_or(self.timeout) => Startup::Awaiting(*port),
            Some(port) if self.grace.is_some() => Startup::Overdue(*port),
            _ if !is_open && age < self.timeout => Startup::Opening,
            _ => Startup::Done,
        }
    }
}

impl Task {
    /// Returns the effect of this task, which must be assigned to a node, on the hold of its service.
    pub fn expectation(&self) -> Expectation {
        if self.job_iteration.is_some()
            || self
                .succession
                .as_ref()
                .is_some_and(|it| it.failed_starts >= CRASH_LOOP)
        {
            return Expectation::None;
        }
        let has_started = self.status.state == TaskState::Running;
        if self.should_run()
            && self.succession.is_some()
            && !(has_started && self.status.startup() == Startup::Done)
        {
            return Expectation::Awaited;
        }
        let is_replaced = match self.desired_state {
            // The task's node sees a crash before the leader can create the replacement.
            TaskState::Running => self.spec.restart.condition != RestartCondition::None,
            // Any other replacement is already assigned, or cannot be placed.
            TaskState::Shutdown => self.may_block_replacement(),
            _ => false,
        };
        if has_started && is_replaced {
            Expectation::Replaceable
        } else {
            Expectation::None
        }
    }

    /// Returns whether the scheduler may need this task to end before it can place the replacement.
    fn may_block_replacement(&self) -> bool {
        !self.host_ports.is_empty()
            || self.spec.resources.reserves_any()
            || self.spec.placement.max_replicas_per_node != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn startup(grace: Option<u64>, listening: &[u16], age: u64) -> Startup {
        let succession = Succession {
            ports: [80, 9090, 40_000].into(),
            required: [80].into(),
            timeout: Duration::from_secs(30),
            grace: grace.map(Duration::from_secs),
            failed_starts: 0,
        };
        succession.startup(&listening.iter().copied().collect(), Duration::from_secs(age))
    }

    #[test]
    fn missing_required_port_fails_only_with_grace() {
        assert_eq!(startup(Some(600), &[9090], 599), Startup::Awaiting(80));
        assert_eq!(startup(Some(600), &[9090], 600), Startup::Overdue(80));
        assert_eq!(startup(None, &[9090], 29), Startup::Awaiting(80));
        assert_eq!(startup(None, &[9090], 30), Startup::Done);
    }

    #[test]
    fn other_ports_are_awaited_until_timeout() {
        assert_eq!(startup(Some(600), &[80, 40_000], 29), Startup::Opening);
        assert_eq!(startup(Some(600), &[80, 9090], 29), Startup::Opening);
        assert_eq!(startup(Some(600), &[80], 30), Startup::Done);
        assert_eq!(startup(Some(600), &[80, 9090, 51_234], 0), Startup::Done);
    }
}
