//! The node's part as a manager: it becomes one when the cluster wants it to, and stops being one again,
//! while everything else of the node goes on.
//!
//! What is under way is in the node's [`MembershipFile`]: the role that it goes for, and its number in raft from before
//! raft's state is made until after it is gone. So each step may be repeated, and a restarted daemon goes on
//! where the last one was.

mod force_new_cluster;
mod leave;
mod managers_client;
mod old_state;
mod setup;
mod start_stop;
mod supervisor;
mod wait;

use std::sync::{Mutex, PoisonError};

use mesh_api_server::remote_api::RemoteApi;
use mesh_identity::ReloadableTls;
use mesh_manager::convergence::ConvergenceWatch;
use mesh_manager::forward::LeaderClient;
use mesh_manager::manager::Manager;
use mesh_manager::node_clients::NodeClients;
use mesh_manager::transport::{LocalManager, PeerTransport};
use mesh_raft::raft_node::RaftParameters;
use mesh_raft::{ForcedCluster, Raft, RaftConfig};
use mesh_rpc::known_managers::KnownManagers;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use self::leave::QuorumImpact;
use self::managers_client::ManagersClient;
pub use self::setup::{FIRST_MANAGER, listen, raft_config};
use self::supervisor::ManagerSupervisor;
use crate::error::DaemonError;
use crate::keys::Keys;
use crate::membership_file::MembershipFile;
use crate::state::StateDir;

/// How a node stands as a manager.
#[derive(Clone)]
pub enum ManagerPhase {
    /// It is none.
    None,
    /// It is to become one.
    Joining {
        /// What went wrong at the last try, empty when nothing did.
        error: String,
    },
    /// It is one.
    Active(ActiveManager),
    /// It is one and cannot go on with the state that it has.
    Failed {
        /// Why, and the way out.
        error: String,
    },
}

/// What a manager serves users with.
#[derive(Clone)]
pub struct ActiveManager {
    /// The replicated store.
    pub raft: Raft,
    /// What tells whether the nodes have what the store says.
    pub convergence: ConvergenceWatch,
    /// The way to the manager that leads.
    pub leader_client: LeaderClient,
    /// The way to the nodes, while this manager leads.
    pub node_clients: NodeClients,
}

/// What a node begins with as a manager.
pub enum ManagerStart {
    /// Nothing.
    None,
    /// A cluster that was made here.
    Bootstrapped {
        /// Its store.
        raft: Raft,
        /// What will carry raft's messages.
        transport: PeerTransport,
        /// The endpoint's socket.
        listener: TcpListener,
    },
    /// The state that an earlier daemon left.
    Reopen,
    /// Nothing yet: it was let in to become one.
    Join {
        /// The endpoint's socket.
        listener: TcpListener,
    },
}

/// What a manager needs of the node.
#[derive(Clone)]
pub struct NodeContext {
    /// The node's files.
    pub state: StateDir,
    /// Its membership.
    pub membership_file: MembershipFile,
    /// What it shows and trusts.
    pub tls: ReloadableTls,
    /// Where its keys are kept.
    pub keys: Keys,
    /// Managers that it knows.
    pub managers: KnownManagers,
    /// The API, for other managers.
    pub api: RemoteApi,
    /// Raft's timeouts and limits.
    pub raft: RaftParameters,
}

impl NodeContext {
    /// Returns the result of [`raft_config`] with this node's raft parameters.
    fn raft_config(&self, own: LocalManager) -> Result<(RaftConfig, PeerTransport), DaemonError> {
        let (mut config, transport) = raft_config(&self.state, &self.keys, own)?;
        config.replica.raft = self.raft;
        Ok((config, transport))
    }

    /// The way to the other managers.
    fn managers_client(&self) -> ManagersClient {
        ManagersClient {
            managers: self.managers.watch(),
            own: self.membership_file.now().manager_addr(),
            tls: self.tls.clone(),
        }
    }
}

/// What is asked of the [`ManagerSupervisor`].
enum Command {
    /// Go on alone.
    ForceNewCluster(oneshot::Sender<Result<ForcedCluster, DaemonError>>),
    /// Tell what going on alone would keep and drop.
    PreviewNewCluster(oneshot::Sender<Result<ForcedCluster, DaemonError>>),
}

/// The running part.
pub struct ManagerLifecycle {
    node: NodeContext,
    phase: watch::Receiver<ManagerPhase>,
    commands: mpsc::Sender<Command>,
    stop: CancellationToken,
    supervisor: Mutex<Option<JoinHandle<()>>>,
}

impl ManagerLifecycle {
    /// Takes up what `start` says; the rest comes by itself. A manager's state that cannot be used is no error
    /// here: it is told by [`ManagerPhase::Failed`].
    pub async fn open(node: NodeContext, start: ManagerStart) -> Result<Self, DaemonError> {
        let stop = CancellationToken::new();
        let (phase, phases) = watch::channel(ManagerPhase::None);
        let (commands, commanded) = mpsc::channel(1);
        let mut supervisor = ManagerSupervisor::new(node.clone(), phase);
        supervisor.begin(start).await?;
        let supervisor = Mutex::new(Some(tokio::spawn(supervisor.run(commanded, stop.clone()))));
        Ok(Self { node, phase: phases, commands, stop, supervisor })
    }

    /// How the node stands as a manager.
    pub fn phase(&self) -> watch::Receiver<ManagerPhase> {
        self.phase.clone()
    }

    /// What a manager serves users with; `None` unless it is one.
    pub fn serving(&self) -> Option<ActiveManager> {
        match &*self.phase.borrow() {
            ManagerPhase::Active(serving) => Some(serving.clone()),
            ManagerPhase::None | ManagerPhase::Joining { .. } | ManagerPhase::Failed { .. } => None,
        }
    }

    /// Goes on alone with the state that this manager has.
    pub async fn force_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        self.order(Command::ForceNewCluster).await
    }

    /// What going on alone would keep and drop. Nothing is changed; this manager pauses meanwhile.
    pub async fn preview_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        self.order(Command::PreviewNewCluster).await
    }

    async fn order<T>(
        &self,
        order: impl FnOnce(oneshot::Sender<Result<T, DaemonError>>) -> Command,
    ) -> Result<T, DaemonError> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(order(reply)).await.map_err(|_| DaemonError::Busy)?;
        answer.await.map_err(|_| DaemonError::Busy)?
    }

    /// Ends the manager, if there is one: another leads by then, if any can. What is on disk is complete on
    /// return.
    pub async fn end(&self) {
        self.stop.cancel();
        let supervisor = self.supervisor.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(supervisor) = supervisor
            && let Err(error) = supervisor.await
        {
            tracing::error!(%error, "the manager did not end well");
        }
    }
}

impl Drop for ManagerLifecycle {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl From<&Manager> for ActiveManager {
    fn from(manager: &Manager) -> Self {
        Self {
            raft: manager.raft().clone(),
            convergence: manager.convergence().clone(),
            leader_client: manager.leader_client().clone(),
            node_clients: manager.node_clients().clone(),
        }
    }
}
