//! The reconciliation loop that promotes and demotes the node. It compares the desired role with the manager's actual
//! state and performs the next step.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_manager::manager::Manager;
use mesh_model::spec::Role;
use mesh_raft::Alarm;
use mesh_rpc::backoff::Backoff;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::managers_client::{CallError, Group};
use super::{Command, ManagerPhase, NodeContext};
use crate::state::Membership;

/// Initial and maximum delay before a failed step is retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The current state of the manager component that runs inside this node's daemon.
pub(super) enum ManagerProcess {
    Stopped,
    Running {
        manager: Manager,
        /// Whether the manager is known to be a Raft voter at its current address.
        votes: bool,
        /// Whether this manager has been demoted and may now stop, because the Raft group no longer needs its vote.
        dispensable: bool,
    },
    /// The manager has failed and is not restarted automatically.
    Failed,
}

/// The next step that `ManagerSupervisor` takes to give this node its desired role, manager or worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Wait for a role change or a command.
    Idle,
    /// Fetch the member list of the Raft group, so that this node can join the group.
    FetchMembers,
    /// Ask the leader to make this manager a voter and to record its address.
    BecomeVoter,
    /// Watch for this manager to disappear from the cluster's list of managers.
    WatchMembership,
    /// Keep running until this demoted manager is removed from the Raft group, because the removal may need its vote.
    AwaitRemoval,
    /// Wait before the next attempt to start the manager from its Raft state on disk.
    Hold,
    /// Stop the manager and delete its state.
    StepDown,
}

/// The result of a promotion or demotion step that has to wait, for example for a response from another manager.
pub(super) enum Outcome {
    Group(Result<Group, CallError>),
    Entered(Result<(), CallError>),
    MissingFromList,
    SafeToRemove,
    HoldExpired {
        /// Whether this node listened on its manager port for the whole time that it delayed starting its manager. If
        /// so, other managers were able to contact this node.
        listened_for_peers: bool,
    },
}

/// An event that wakes the supervisor.
enum SupervisorEvent {
    Command(Command),
    Outcome(Outcome),
    /// Raft stopped unexpectedly. The value is the error condition that caused the stop, if any.
    RaftStopped(Option<Alarm>),
}

/// The task that starts and stops the node's manager to match the desired role.
pub(super) struct ManagerSupervisor {
    pub(super) node: NodeContext,
    pub(super) phase: watch::Sender<ManagerPhase>,
    pub(super) process: ManagerProcess,
    pub(super) listener: Option<TcpListener>,
    /// The listen address and the advertised address that `process` and `listener` use.
    pub(super) addrs: (SocketAddr, SocketAddr),
    pub(super) backoff: Backoff,
    pub(super) not_before: Instant,
    /// The earliest time at which the manager may be restarted from the Raft state on disk.
    pub(super) held_until: Option<Instant>,
}

/// Returns the node's listen address and the address that it advertises as a manager.
pub(super) fn manager_addrs(membership: &Membership) -> (SocketAddr, SocketAddr) {
    (membership.listen_addr, membership.manager_addr())
}

impl ManagerSupervisor {
    pub fn new(node: NodeContext, phase: watch::Sender<ManagerPhase>) -> Self {
        let not_before = Instant::now();
        Self {
            addrs: manager_addrs(&node.membership_file.now()),
            node,
            phase,
            process: ManagerProcess::Stopped,
            listener: None,
            backoff: BACKOFF,
            not_before,
            held_until: None,
        }
    }

    /// Runs the reconciliation loop until `stop` is cancelled, then stops the manager.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>, stop: CancellationToken) {
        loop {
            let membership = self.node.membership_file.now();
            let addrs = manager_addrs(&membership);
            if std::mem::replace(&mut self.addrs, addrs) != addrs {
                self.restart_at_new_address().await;
                continue;
            }
            let next_step = self.next_step(&membership);
            match next_step {
                NextStep::StepDown => {
                    let done = self.step_down().await;
                    if done && self.node.membership_file.now().raft_id.is_some() {
                        // `step_down` could not clear the Raft ID in the membership file, because the node is leaving
                        // the cluster and has closed that file. Wait for shutdown, so that the loop does not call
                        // `step_down` forever.
                        stop.cancelled().await;
                    }
                    if stop.is_cancelled() {
                        break;
                    }
                    continue;
                }
                NextStep::FetchMembers if matches!(&*self.phase.borrow(), ManagerPhase::None) => {
                    self.phase
                        .send_replace(ManagerPhase::Joining { error: String::new() });
                }
                // The node was demoted before its manager component started. Clear the `Joining` phase, because the
                // node will no longer join the Raft group.
                NextStep::Idle
                    if matches!(
                        (&self.process, &*self.phase.borrow()),
                        (ManagerProcess::Stopped, ManagerPhase::Joining { .. })
                    ) =>
                {
                    self.phase.send_replace(ManagerPhase::None);
                }
                _ => {}
            }
            let mut membership_file = self.node.membership_file.watch();
            let changed =
                membership_file.wait_for(|now| now.role != membership.role || manager_addrs(now) != addrs);
            let event = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(command) = commands.recv() => SupervisorEvent::Command(command),
                alarm = self.raft_stopped() => SupervisorEvent::RaftStopped(alarm),
                _ = changed => continue,
                outcome = self.wait_for(next_step, &membership) => SupervisorEvent::Outcome(outcome),
            };
            match event {
                SupervisorEvent::Command(command) => self.handle_command(command).await,
                SupervisorEvent::Outcome(outcome) => self.apply_outcome(outcome).await,
                SupervisorEvent::RaftStopped(alarm) => self.handle_raft_stop(alarm).await,
            }
        }
        if let ManagerProcess::Running { manager, .. } = self.process {
            manager.stop().await;
        }
    }

    /// Returns whether this node runs a manager that is the Raft leader.
    pub(super) fn is_leader(&self) -> bool {
        matches!(&self.process, ManagerProcess::Running { manager, .. } if manager.raft().status().borrow().is_leader())
    }

    fn next_step(&self, membership: &Membership) -> NextStep {
        match (&self.process, membership.role) {
            (ManagerProcess::Stopped, Role::Worker) if membership.raft_id.is_none() => NextStep::Idle,
            (
                ManagerProcess::Running {
                    dispensable: false, ..
                },
                Role::Worker,
            ) => NextStep::AwaitRemoval,
            (_, Role::Worker) => NextStep::StepDown,
            (ManagerProcess::Failed, Role::Manager) => NextStep::Idle,
            (ManagerProcess::Stopped, Role::Manager) if self.held_until.is_some() => NextStep::Hold,
            (ManagerProcess::Stopped, Role::Manager) => NextStep::FetchMembers,
            (ManagerProcess::Running { votes: false, .. }, Role::Manager) => NextStep::BecomeVoter,
            (ManagerProcess::Running { votes: true, .. }, Role::Manager) => NextStep::WatchMembership,
        }
    }

    /// Handles an unexpected stop of Raft. A manager that has lost log entries tries to rejoin as a new member; any
    /// other cause is a permanent failure.
    async fn handle_raft_stop(&mut self, alarm: Option<Alarm>) {
        let voters = match &self.process {
            ManagerProcess::Running { manager, .. } => manager.raft().members().borrow().voters().len(),
            ManagerProcess::Stopped | ManagerProcess::Failed => 0,
        };
        self.stop_manager().await;
        match alarm {
            Some(alarm @ Alarm::LostEntries { .. }) => {
                let peer_view = self.peer_view(&self.node.membership_file.now()).await;
                let majority = peer_view.others_are_majority(voters);
                if let Err(error) = self.rejoin_as_new_member(&alarm.to_string(), majority).await {
                    self.fail(error.to_string());
                }
            }
            alarm => self.fail(alarm.map_or_else(
                || "Raft stopped unexpectedly".to_owned(),
                |alarm| alarm.to_string(),
            )),
        }
    }

    /// Acts on `outcome`, the result of the promotion or demotion step that [`Self::wait_for`] waited for. If the step
    /// failed, delays the next step with backoff. This method is not cancel safe.
    async fn apply_outcome(&mut self, outcome: Outcome) {
        let done = match outcome {
            Outcome::Group(Ok(group)) => self.join(group).await.map_err(|error| error.to_string()),
            Outcome::Entered(Ok(())) => {
                if self.is_leader() {
                    // Pass this manager's new address to the local agent. In a single-manager cluster, the agent has no
                    // other way to learn it.
                    self.node.managers.add(&[self.addrs.1]);
                }
                self.mark_as_voter();
                Ok(())
            }
            Outcome::MissingFromList => {
                tracing::info!(
                    "this manager is missing from the cluster's manager list; asking to rejoin the Raft \
                     group"
                );
                if let ManagerProcess::Running { votes, .. } = &mut self.process {
                    *votes = false;
                }
                Ok(())
            }
            Outcome::HoldExpired { listened_for_peers } => {
                let membership = self.node.membership_file.now();
                // Ask the other managers again whether this node is still a Raft member. This node may have been
                // demoted while waiting to reopen its Raft state.
                let peer_view = self.peer_view(&membership).await;
                let held = self.held_until;
                let reopened = self.reopen(&membership, peer_view, listened_for_peers).await;
                if reopened.is_ok() && self.held_until == held {
                    self.held_until = None;
                }
                reopened.map_err(|error| error.to_string())
            }
            Outcome::SafeToRemove => {
                if let ManagerProcess::Running { dispensable, .. } = &mut self.process {
                    *dispensable = true;
                }
                Ok(())
            }
            Outcome::Entered(Err(CallError::RaftIdReused)) => {
                self.remove_state().await.map_err(|error| error.to_string())
            }
            Outcome::Group(Err(error)) | Outcome::Entered(Err(error)) => Err(error.to_string()),
        };
        match done {
            Ok(()) => {
                self.backoff.reset();
                self.not_before = Instant::now();
            }
            Err(error) => {
                tracing::info!(error, "failed to become a manager; retrying");
                self.not_before = Instant::now() + self.backoff.next_wait();
                if !matches!(&*self.phase.borrow(), ManagerPhase::Active(_)) {
                    self.phase.send_replace(ManagerPhase::Joining { error });
                }
            }
        }
    }
}
