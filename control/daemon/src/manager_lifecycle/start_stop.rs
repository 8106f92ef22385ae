//! The part of the supervisor's steps that is done here: raft's state is made, opened and removed, and the manager
//! started and ended with it.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::spec::Role;
use mesh_manager::forward::LeaderClient;
use mesh_manager::manager::{Manager, Parts};
use mesh_manager::rediscovery::learn_members;
use mesh_manager::transport::{LocalManager, PeerTransport};
use mesh_raft::{MemberKind, OpenError, Raft, RaftConfig};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::managers_client::{Group, Opinion};
use super::old_state::{self, OldState, Verdict};
use super::setup::{draw_raft_id, listen};
use super::supervisor::{ManagerProcess, ManagerSupervisor};
use super::{ActiveManager, ManagerPhase, ManagerStart};
use crate::error::DaemonError;
use crate::state::Membership;

/// A manager that may not go on with its state waits for this long before it asks again. Meanwhile it hears what the
/// cluster wants of it; a leader looks for those that it misses every two seconds.
const HOLD: Duration = Duration::from_secs(10);

/// The wait after state that could not be removed.
const REMOVAL_RETRY: Duration = Duration::from_secs(2);

impl ManagerSupervisor {
    /// Begins with what is there.
    pub(super) async fn begin(&mut self, start: ManagerStart) -> Result<(), DaemonError> {
        let membership = self.node.membership_file.now();
        match start {
            ManagerStart::None => {}
            ManagerStart::Bootstrapped { raft, transport, listener } => {
                self.run_manager(raft, transport, listener)?;
            }
            ManagerStart::Join { listener } => {
                self.listener = Some(listener);
                self.phase.send_replace(ManagerPhase::Joining { error: String::new() });
            }
            ManagerStart::Reopen => match self.opinion(&membership).await {
                // Those that were dropped when one went on alone could else make a second cluster of the state that
                // they had.
                Opinion::Refused => {
                    let error = "other managers say that this node is none any more".to_owned();
                    tracing::warn!(error, "this manager does not go on yet");
                    self.held_until = Some(Instant::now() + HOLD);
                    self.phase.send_replace(ManagerPhase::Joining { error });
                }
                opinion => self.reopen(&membership, opinion, false).await?,
            },
        }
        Ok(())
    }

    pub(super) async fn opinion(&self, membership: &Membership) -> Opinion {
        match membership.raft_id {
            Some(raft_id) if !membership.forcing => self.node.managers_client().opinion(raft_id).await,
            _ => Opinion::None,
        }
    }

    /// Goes on with the state of an earlier daemon, if that is as the others rely on by their `opinion`, and as soon as the port
    /// is free. `had_port`: others that this manager does not know of had the time to come.
    pub(super) async fn reopen(
        &mut self,
        membership: &Membership,
        opinion: Opinion,
        had_port: bool,
    ) -> Result<(), DaemonError> {
        match self.try_reopen(membership, opinion, had_port).await {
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
        opinion: Opinion,
        had_port: bool,
    ) -> Result<(), DaemonError> {
        let Some(raft_id) = membership.raft_id else {
            if membership.role == Role::Manager {
                self.phase.send_replace(ManagerPhase::Joining { error: String::new() });
            }
            return Ok(());
        };
        if !self.node.state.raft_file().exists() {
            return Ok(());
        }
        if membership.forcing {
            // It was cut off in the middle of it.
            return self.go_alone().await.map(drop);
        }
        let listener = listen(membership.listen_addr).await?;
        let own = LocalManager { raft_id, addr: membership.manager_addr() };
        let (config, transport) = self.node.raft_config(own)?;
        let raft = match Raft::open(config).await {
            Ok(raft) => raft,
            Err(error) => {
                self.close(error.to_string());
                return Ok(());
            }
        };
        let last = match raft.log_state().await {
            Ok(log) => log.last,
            Err(alarm) => {
                self.close(alarm.to_string());
                return Ok(());
            }
        };
        let voters = raft.members().borrow().voters().len();
        let state = OldState { is_copy: old_state::is_copy(&self.node.state.raft_file()), last, voters };
        let verdict = state.judge(opinion, had_port);
        if verdict == Verdict::GoOn {
            return self.run_manager(raft, transport, listener);
        }
        // Nobody has heard it yet: its messages are not carried.
        raft.shutdown().await;
        drop(listener);
        match verdict {
            Verdict::JoinAnew { reason } => {
                return self.start_anew(&reason, opinion.others_are_majority(voters)).await;
            }
            Verdict::Listen => {
                self.hold("its state is a copy: it waits 10 s for managers that may have joined since", HOLD);
            }
            Verdict::GoOn | Verdict::Wait => self.hold(
                "its state is a copy that may lack what was written since, and no leader is there that knows: start the other \
                 managers, or run `meshctl swarm init --force-new-cluster` on the one whose state is the newest",
                HOLD,
            ),
        }
        Ok(())
    }

    /// This manager does nothing with its state for so long, and until its port is free; `error` says why.
    fn hold(&mut self, error: &str, time: Duration) {
        let is_told = matches!(&*self.phase.borrow(), ManagerPhase::Failed { error: told } if told == error);
        if !is_told {
            tracing::error!(error, "this manager does not go on yet");
        }
        self.held_until = Some(Instant::now() + time);
        self.phase.send_replace(ManagerPhase::Failed { error: error.to_owned() });
    }

    /// Makes raft's state, or takes up the one that an interrupted try has made, and serves.
    pub(super) async fn join(&mut self, group: Group) -> Result<(), DaemonError> {
        let membership = self.node.membership_file.now();
        // Whoever has lost what it promised as one member must come as another.
        let raft_id = match membership.raft_id {
            Some(raft_id) if self.node.state.raft_file().exists() => raft_id,
            _ => self.draw().await?,
        };
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => listen(membership.listen_addr).await?,
        };
        let own = LocalManager { raft_id, addr: membership.manager_addr() };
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

    /// A number of its own for this manager, with nothing of an earlier one left.
    async fn draw(&self) -> Result<u64, DaemonError> {
        self.node.state.clear_raft()?;
        let raft_id = draw_raft_id();
        self.node.membership_file.change(|membership| membership.raft_id = Some(raft_id)).await?;
        Ok(raft_id)
    }

    pub(super) fn run_manager(
        &mut self,
        raft: Raft,
        transport: PeerTransport,
        listener: TcpListener,
    ) -> Result<(), DaemonError> {
        if let Err(error) = old_state::adopt(&self.node.state.raft_file()) {
            tracing::warn!(%error, "a later copy of this manager's state will not be told from it");
        }
        let membership = self.node.membership_file.now();
        let own =
            LocalManager { raft_id: membership.raft_id.unwrap_or_default(), addr: membership.manager_addr() };
        tokio::spawn(self.node.keys.clone().follow(raft.clone()));
        tokio::spawn(learn_members(self.node.managers.clone(), raft.members(), own.addr));
        let part = raft.members().borrow().get(own.raft_id).map(|member| member.kind);
        let leader_client = LeaderClient::new(raft.clone(), Arc::new(self.node.tls.client_config()?));
        let manager = Manager::start(Parts {
            raft,
            transport,
            own,
            tls: self.node.tls.clone(),
            listener,
            leader_client: leader_client.clone(),
            api: self.node.api.routes(leader_client),
            cluster: membership.cluster,
            managers: self.node.managers.clone(),
        })?;
        self.process = ManagerProcess::Running { manager, votes: false, dispensable: false };
        if part == Some(MemberKind::Voter) {
            self.voting();
        } else {
            self.phase.send_replace(ManagerPhase::Joining { error: String::new() });
        }
        Ok(())
    }

    pub(super) fn voting(&mut self) {
        if let ManagerProcess::Running { manager, votes, .. } = &mut self.process {
            *votes = true;
            self.phase.send_replace(ManagerPhase::Active(ActiveManager::from(&*manager)));
        }
    }

    pub(super) fn close(&mut self, error: String) {
        tracing::error!(error, "this manager does not go on");
        self.process = ManagerProcess::Failed;
        self.phase.send_replace(ManagerPhase::Failed { error });
    }

    /// Ends the manager; its state stays.
    pub(super) async fn stop_manager(&mut self) {
        self.phase.send_replace(ManagerPhase::None);
        if let ManagerProcess::Running { manager, .. } =
            std::mem::replace(&mut self.process, ManagerProcess::Stopped)
        {
            manager.stop().await;
        }
        (self.listener, self.held_until) = (None, None);
    }

    /// Ends the manager and forgets what it was.
    pub(super) async fn remove_state(&mut self) -> Result<(), DaemonError> {
        self.stop_manager().await;
        // From here on nobody reads the state, whatever is left of it.
        self.node.keys.forget_state_keys()?;
        self.node.state.clear_raft()?;
        self.node.membership_file.change(|membership| membership.raft_id = None).await
    }

    /// Forgets what this manager was, so that it joins the others as a new one. Where its vote is needed for that, it keeps
    /// what it has.
    pub(super) async fn start_anew(&mut self, reason: &str, is_dispensable: bool) -> Result<(), DaemonError> {
        if !is_dispensable {
            let rescue = "run `meshctl swarm init --force-new-cluster` on the other manager";
            self.hold(&format!("{reason}; the managers left are no majority: {rescue}"), HOLD);
            return Ok(());
        }
        tracing::warn!(reason, "this manager joins the others as a new one");
        self.remove_state().await
    }

    /// The cluster wants no manager of this node. False when it has to be tried again.
    pub(super) async fn step_down(&mut self) -> bool {
        let laid_down = self.remove_state().await;
        match &laid_down {
            Ok(()) => tracing::info!("this node is a worker now"),
            Err(error) => {
                tracing::error!(%error, "the manager's state was not removed");
                sleep(REMOVAL_RETRY).await;
            }
        }
        laid_down.is_ok()
    }
}

/// Makes the state of a new member, or opens the one that is there.
async fn join_group(config: RaftConfig, group: Group) -> Result<Raft, OpenError> {
    if config.path.exists() {
        return Raft::open(config).await;
    }
    let mut addrs = group.addrs;
    addrs.extend(config.addrs.iter());
    Raft::join(RaftConfig { voters: group.voters, addrs, ..config }).await
}
