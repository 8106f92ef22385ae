//! Starts and stops this node's manager, and creates, opens and deletes its Raft state.

use std::sync::Arc;
use std::time::Duration;

use mesh_manager::forward::LeaderClient;
use mesh_manager::jobs::rediscovery::learn_members;
use mesh_manager::manager::{Manager, Parts};
use mesh_manager::transport::{LocalManager, PeerTransport};
use mesh_model::spec::Role;
use mesh_process::essential;
use mesh_raft::disk::DiskError;
use mesh_raft::{MemberKind, OpenError, Raft, RaftConfig};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::managers_client::{Group, PeerView};
use super::restored_state::{self, PersistedRaftState, StartupAction};
use super::setup::{listen, random_raft_id};
use super::supervisor::{ManagerProcess, ManagerSupervisor};
use super::{ActiveManager, ManagerPhase, ManagerStart};
use crate::error::DaemonError;
use crate::state::Membership;
use crate::stored_identity;

/// Delay before a manager starts if its saved Raft state may be outdated.
///
/// For example, the node may have been demoted to a worker while it was offline. It normally learns of the demotion
/// within this time, because the leader contacts disconnected nodes every two seconds.
const HOLD_DURATION: Duration = Duration::from_secs(10);

/// Delay before a failed removal of the Raft state is retried.
const REMOVAL_RETRY: Duration = Duration::from_secs(2);

impl ManagerSupervisor {
    /// Performs the startup action that `start` selects: runs a newly bootstrapped manager, prepares to join the Raft
    /// group, or reopens the existing Raft state. Does nothing for `ManagerStart::None`.
    pub(super) async fn begin(&mut self, start: ManagerStart) -> Result<(), DaemonError> {
        let membership = self.node.membership_file.now();
        match start {
            ManagerStart::None => {}
            ManagerStart::Bootstrapped {
                raft,
                transport,
                listener,
            } => {
                self.run_manager(raft, transport, listener)?;
            }
            ManagerStart::Join { listener } => {
                self.listener = Some(listener);
                self.phase
                    .send_replace(ManagerPhase::Joining { error: String::new() });
            }
            ManagerStart::Reopen => match self.peer_view(&membership).await {
                // Postpone starting Raft, because the other managers report that this node is no longer a manager. For
                // example, `--force-new-cluster` may have removed several managers. If those nodes started Raft with
                // their old state, they could form a second cluster.
                PeerView::Refused => {
                    let error = "the other managers report that this node is no longer a manager".to_owned();
                    tracing::warn!(error, "delaying the start of the manager");
                    self.held_until = Some(Instant::now() + HOLD_DURATION);
                    self.phase.send_replace(ManagerPhase::Joining { error });
                }
                peer_view => self.reopen(&membership, peer_view, false).await?,
            },
        }
        Ok(())
    }

    /// Restarts a running manager after the node's listen address or advertised address has changed.
    pub(super) async fn restart_at_new_address(&mut self) {
        self.listener = None;
        if matches!(self.process, ManagerProcess::Running { .. }) {
            tracing::info!(addr = %self.addrs.1, "restarting the manager at its new address");
            self.stop_manager().await;
            if let Err(error) = self.begin(ManagerStart::Reopen).await {
                self.fail(error.to_string());
            }
        }
    }

    pub(super) async fn peer_view(&self, membership: &Membership) -> PeerView {
        match membership.raft_id {
            Some(raft_id) if !membership.forcing => self.node.managers_client().peer_view(raft_id).await,
            _ => PeerView::None,
        }
    }

    /// Restarts the manager from its existing Raft state, if [`PersistedRaftState::startup_action`] finds that state
    /// safe to use. If the manager port is unavailable, schedules a retry instead of failing.
    ///
    /// `peer_view` is the other managers' report on whether this node is still a manager. `listened_for_peers` is
    /// `true` if the restart was delayed and this node listened on the manager port throughout the delay. The other
    /// managers have then had a chance to contact this node.
    pub(super) async fn reopen(
        &mut self,
        membership: &Membership,
        peer_view: PeerView,
        listened_for_peers: bool,
    ) -> Result<(), DaemonError> {
        match self.try_reopen(membership, peer_view, listened_for_peers).await {
            Err(error @ (DaemonError::PortTaken { .. } | DaemonError::Listen { .. })) => {
                self.hold(&error.to_string(), Duration::ZERO);
                Ok(())
            }
            done => done,
        }
    }

    async fn try_reopen(
        &mut self,
        membership: &Membership,
        peer_view: PeerView,
        listened_for_peers: bool,
    ) -> Result<(), DaemonError> {
        let Some(raft_id) = membership.raft_id else {
            if membership.role == Role::Manager {
                self.phase
                    .send_replace(ManagerPhase::Joining { error: String::new() });
            }
            return Ok(());
        };
        if !self.node.state.raft_file().exists() {
            return Ok(());
        }
        if membership.forcing {
            // A `--force-new-cluster` operation was interrupted, so complete it.
            return self.become_sole_manager().await.map(drop);
        }
        let listener = listen(membership.listen_addr).await?;
        let own = LocalManager {
            raft_id,
            addr: membership.manager_addr(),
        };
        let (config, transport) = self.node.raft_config(own)?;
        let raft = match Raft::open(config).await {
            Ok(raft) => raft,
            Err(OpenError::Disk(error @ DiskError::Corrupt { .. })) => {
                drop(listener);
                // The local voter count is unreadable, so pass 0. The corrupt state is then discarded only if the
                // leader confirms that the other managers have a quorum without this node.
                if peer_view.others_are_majority(0) {
                    return self.rejoin_as_new_member(&error.to_string(), true).await;
                }
                self.hold(
                    &stored_identity::corrupt_raft_message(&self.node.state, &error),
                    HOLD_DURATION,
                );
                return Ok(());
            }
            Err(error) => {
                self.fail(error.to_string());
                return Ok(());
            }
        };
        let last = match raft.log_state().await {
            Ok(log) => log.last,
            Err(alarm) => {
                self.fail(alarm.to_string());
                return Ok(());
            }
        };
        let voters = raft.members().borrow().voters().len();
        let state = PersistedRaftState {
            is_copy: restored_state::is_copy(&self.node.state.raft_file()),
            last,
            voters,
        };
        let verdict = state.startup_action(peer_view, listened_for_peers);
        if verdict == StartupAction::Resume {
            return self.run_manager(raft, transport, listener);
        }
        // Shut Raft down, because the Raft state on disk may be outdated. For example, the state may have been restored
        // from a backup. This node has not sent any Raft messages yet, so the other managers are unaffected.
        raft.shutdown().await;
        drop(listener);
        match verdict {
            StartupAction::JoinAsNewMember { reason } => {
                return self
                    .rejoin_as_new_member(&reason, peer_view.others_are_majority(voters))
                    .await;
            }
            StartupAction::Listen => {
                self.hold(
                    "restored Raft state detected; waiting 10 s for other managers before starting",
                    HOLD_DURATION,
                );
            }
            StartupAction::Resume | StartupAction::Wait => self.hold(
                "the Raft state was restored from a copy and may be out of date, and no leader is \
                 available to verify it; start the other managers, or run `meshctl swarm init \
                 --force-new-cluster` on the manager with the newest state",
                HOLD_DURATION,
            ),
        }
        Ok(())
    }

    /// Reports the manager as failed with `error`, and delays the next attempt to start the manager by `time`. A
    /// repeated error is logged only once.
    fn hold(&mut self, error: &str, time: Duration) {
        let already_logged =
            matches!(&*self.phase.borrow(), ManagerPhase::Failed { error: previous } if previous == error);
        if !already_logged {
            tracing::error!(error, "delaying the start of the manager");
        }
        self.held_until = Some(Instant::now() + time);
        self.phase.send_replace(ManagerPhase::Failed {
            error: error.to_owned(),
        });
    }

    /// Creates the Raft state of a new member, or reopens the state from an interrupted attempt, and starts the
    /// manager.
    pub(super) async fn join(&mut self, group: Group) -> Result<(), DaemonError> {
        let membership = self.node.membership_file.now();
        // Reuse the Raft ID only if the Raft state file still exists. A member without that file has forgotten its
        // votes and acknowledgements, so it needs a new ID.
        let raft_id = match membership.raft_id {
            Some(raft_id) if self.node.state.raft_file().exists() => raft_id,
            _ => self.assign_new_raft_id().await?,
        };
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => listen(membership.listen_addr).await?,
        };
        let own = LocalManager {
            raft_id,
            addr: membership.manager_addr(),
        };
        let (config, transport) = self.node.raft_config(own)?;
        let raft = match join_group(config, group).await {
            Ok(raft) => raft,
            Err(error) => {
                self.listener = Some(listener);
                return Err(DaemonError::part("raft", &error));
            }
        };
        self.run_manager(raft, transport, listener)
    }

    /// Deletes any old Raft state, then generates and persists a new Raft ID.
    async fn assign_new_raft_id(&self) -> Result<u64, DaemonError> {
        self.node.state.clear_raft()?;
        let raft_id = random_raft_id();
        self.node
            .membership_file
            .change(|membership| membership.raft_id = Some(raft_id))
            .await?;
        Ok(raft_id)
    }

    pub(super) fn run_manager(
        &mut self,
        raft: Raft,
        transport: PeerTransport,
        listener: TcpListener,
    ) -> Result<(), DaemonError> {
        if let Err(error) = restored_state::record_creation_time(&self.node.state.raft_file()) {
            tracing::warn!(%error, "failed to record when the Raft state was created; meshd may not detect a restore from a \
                 backup");
        }
        let membership = self.node.membership_file.now();
        let own = LocalManager {
            raft_id: membership.raft_id.unwrap_or_default(),
            addr: membership.manager_addr(),
        };
        essential::spawn("unlock key watch", self.node.keys.clone().follow(raft.clone()));
        essential::spawn(
            "Raft member watch",
            learn_members(self.node.managers.clone(), raft.members(), own.addr),
        );
        let member = raft
            .members()
            .borrow()
            .get(own.raft_id)
            .map(|member| (member.kind, member.addr));
        let leader_client = LeaderClient::new(raft.clone(), Arc::new(self.node.tls.client_config()?));
        let manager = Manager::start(Parts {
            raft,
            transport,
            own,
            tls: self.node.tls.clone(),
            listener,
            // A reboot empties the run directory.
            has_booted: std::fs::File::create_new(self.node.run_dir.join("manager-started")).is_ok(),
            acme_dns_hook: self.node.acme_dns_hook.clone(),
            job_host: self.node.job_host.clone(),
            leader_client: leader_client.clone(),
            api: self.node.api.routes(leader_client),
            cluster: membership.cluster,
            managers: self.node.managers.clone(),
        })?;
        self.process = ManagerProcess::Running {
            manager,
            votes: false,
            dispensable: false,
        };
        if let Some((MemberKind::Voter, recorded)) = member {
            self.mark_as_voter();
            if let ManagerProcess::Running { votes, .. } = &mut self.process {
                // If this manager's address has changed, clear `votes` so that the supervisor asks the leader to record
                // the new address. The manager serves requests meanwhile.
                *votes = recorded.is_none_or(|addr| addr == own.addr);
            }
        } else {
            self.phase
                .send_replace(ManagerPhase::Joining { error: String::new() });
        }
        Ok(())
    }

    pub(super) fn mark_as_voter(&mut self) {
        if let ManagerProcess::Running { manager, votes, .. } = &mut self.process {
            *votes = true;
            self.phase
                .send_replace(ManagerPhase::Active(ActiveManager::from(&*manager)));
        }
    }

    pub(super) fn fail(&mut self, error: String) {
        tracing::error!(error, "manager failed and will not restart automatically");
        self.process = ManagerProcess::Failed;
        self.phase.send_replace(ManagerPhase::Failed { error });
    }

    /// Stops the manager and keeps its Raft state.
    pub(super) async fn stop_manager(&mut self) {
        self.phase.send_replace(ManagerPhase::None);
        if let ManagerProcess::Running { manager, .. } =
            std::mem::replace(&mut self.process, ManagerProcess::Stopped)
        {
            manager.stop().await;
        }
        (self.listener, self.held_until) = (None, None);
    }

    /// Stops the manager and deletes its data keys, Raft state and Raft ID.
    pub(super) async fn remove_state(&mut self) -> Result<(), DaemonError> {
        self.stop_manager().await;
        // Delete the encryption keys first, so that the Raft state is unreadable even if it cannot be deleted.
        self.node.keys.forget_state_keys()?;
        self.node.state.clear_raft()?;
        self.node
            .membership_file
            .change(|membership| membership.raft_id = None)
            .await
    }

    /// Deletes the manager's Raft state, so that the manager rejoins the group as a new member.
    ///
    /// `is_dispensable` is whether the other managers form a quorum without this manager. If it is false, the state is
    /// kept and the manager is reported as failed.
    pub(super) async fn rejoin_as_new_member(
        &mut self,
        reason: &str,
        is_dispensable: bool,
    ) -> Result<(), DaemonError> {
        if !is_dispensable {
            let hint = "run `meshctl swarm init --force-new-cluster` on the other manager";
            self.hold(
                &format!("{reason}; the cluster has no quorum without this manager: {hint}"),
                HOLD_DURATION,
            );
            return Ok(());
        }
        tracing::warn!(reason, "discarding the Raft state and rejoining as a new member");
        self.remove_state().await
    }

    /// Completes a demotion by stopping the manager and deleting its state. Returns `false` if the caller must retry.
    pub(super) async fn step_down(&mut self) -> bool {
        let removed = self.remove_state().await;
        match &removed {
            Ok(()) => tracing::info!("node demoted to worker"),
            Err(error) => {
                tracing::error!(%error, "failed to remove the manager's state; retrying");
                sleep(REMOVAL_RETRY).await;
            }
        }
        removed.is_ok()
    }
}

/// Creates the Raft state of a new member, or opens the state if it already exists.
async fn join_group(config: RaftConfig, group: Group) -> Result<Raft, OpenError> {
    if config.path.exists() {
        return Raft::open(config).await;
    }
    let mut addrs = group.addrs;
    addrs.extend(config.addrs.iter());
    Raft::join(RaftConfig {
        voters: group.voters,
        addrs,
        ..config
    })
    .await
}
