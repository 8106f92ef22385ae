//! Starts and stops the node's manager when the node is promoted or demoted, while the rest of the node keeps running.
//!
//! Progress is persisted in the [`MembershipFile`], which holds the desired role and the Raft ID. The Raft ID is saved
//! before the Raft state is created and cleared only after that state is deleted. Each step can therefore be repeated,
//! and a restarted daemon resumes an interrupted transition.

mod force_new_cluster;
mod leave;
mod managers_client;
mod restored_state;
mod setup;
mod start_stop;
mod supervisor;
mod wait;

use mesh_api_server::remote_api::RemoteApi;
use mesh_identity::ReloadableTls;
use mesh_manager::convergence::ConvergenceWatch;
use mesh_manager::forward::LeaderClient;
use mesh_manager::jobs::HostWatch;
use mesh_manager::manager::Manager;
use mesh_manager::node_clients::NodeClients;
use mesh_manager::transport::{LocalManager, PeerTransport};
use mesh_process::essential;
use mesh_raft::raft_node::RaftParameters;
use mesh_raft::{ForcedCluster, Raft, RaftConfig};
use mesh_rpc::known_managers::KnownManagers;
use mesh_watch::EventHistory;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use self::leave::QuorumImpact;
use self::managers_client::ManagersClient;
pub use self::setup::{FIRST_MANAGER, listen, raft_config, random_raft_id};
use self::supervisor::ManagerSupervisor;
use crate::error::DaemonError;
use crate::keys::Keys;
use crate::membership_file::MembershipFile;
use crate::state::StateDir;

/// The state of a node's manager.
#[derive(Clone)]
pub enum ManagerPhase {
    /// The node is not running a manager.
    None,
    /// The node is joining the Raft group.
    Joining {
        /// Error from the most recent attempt, or an empty string if there was none.
        error: String,
    },
    /// The manager is running and has become a Raft voter. If the cluster's list of managers later lacks this manager,
    /// the manager rejoins the Raft group and remains `Active` meanwhile.
    Active(ActiveManager),
    /// The node is a manager, but its Raft state cannot be used or its port is unavailable.
    Failed {
        /// The cause and, where possible, how to recover.
        error: String,
    },
}

/// The handles that a running manager needs to serve API requests.
#[derive(Clone)]
pub struct ActiveManager {
    /// The replicated store.
    pub raft: Raft,
    /// The recent cluster events.
    pub events: EventHistory,
    /// Tracks whether the nodes have applied the store's latest changes.
    pub convergence: ConvergenceWatch,
    /// Client that forwards requests to the leader.
    pub leader_client: LeaderClient,
    /// Clients for calling other nodes while this manager is the leader.
    pub node_clients: NodeClients,
}

/// The way in which a node starts its manager component. The variant depends on whether the node has just created a
/// cluster, joined one or restarted.
pub enum ManagerStart {
    /// No manager is started, because the node has just joined as a worker.
    None,
    /// The node has just created a cluster.
    Bootstrapped {
        /// The newly bootstrapped Raft instance.
        raft: Raft,
        /// Transport for Raft messages to other managers.
        transport: PeerTransport,
        /// Socket on which the manager accepts connections from other nodes.
        listener: TcpListener,
    },
    /// The daemon is restarting and reopens its Raft state, if it has any.
    Reopen,
    /// The node has just been admitted as a manager and has no Raft state yet.
    Join {
        /// Socket on which the manager will accept connections from other nodes.
        listener: TcpListener,
    },
}

/// The parts of a node that are needed to start and stop its manager.
#[derive(Clone)]
pub struct NodeContext {
    /// The program that publishes the TXT records of DNS-01 challenges.
    pub acme_dns_hook: Option<std::path::PathBuf>,
    /// The services of this node that the manager's jobs need.
    pub job_host: HostWatch,
    /// The node's data directory.
    pub state: StateDir,
    pub run_dir: std::path::PathBuf,
    pub membership_file: MembershipFile,
    /// The node's TLS identity and trusted roots.
    pub tls: ReloadableTls,
    /// The node's key store.
    pub keys: Keys,
    /// Addresses of the known managers.
    pub managers: KnownManagers,
    /// The API that this node serves to other managers.
    pub api: RemoteApi,
    /// Raft's timeouts and limits.
    pub raft: RaftParameters,
}

impl NodeContext {
    /// Builds the Raft configuration and peer transport for the manager `own`, using this node's Raft timeouts and
    /// limits.
    fn raft_config(&self, own: LocalManager) -> Result<(RaftConfig, PeerTransport), DaemonError> {
        let (mut config, transport) = raft_config(&self.state, &self.keys, own)?;
        config.replica.raft = self.raft;
        Ok((config, transport))
    }

    /// Returns a client for the other managers' Raft membership service.
    fn managers_client(&self) -> ManagersClient {
        ManagersClient {
            managers: self.managers.watch(),
            own: self.membership_file.now().manager_addr(),
            tls: self.tls.clone(),
        }
    }
}

/// A request to the [`ManagerSupervisor`].
enum Command {
    /// Makes this manager the only member of the Raft group.
    ForceNewCluster(oneshot::Sender<Result<ForcedCluster, DaemonError>>),
    /// Performs a dry run of `--force-new-cluster`, and reports which state would be kept and which would be dropped.
    PreviewNewCluster(oneshot::Sender<Result<ForcedCluster, DaemonError>>),
}

/// A handle to the supervisor task that starts and stops the node's manager. Dropping it stops the manager.
pub struct ManagerLifecycle {
    node: NodeContext,
    phase: watch::Receiver<ManagerPhase>,
    commands: mpsc::Sender<Command>,
    stop: CancellationToken,
    supervisor: Mutex<Option<JoinHandle<()>>>,
}

impl ManagerLifecycle {
    /// Sets up the manager according to `start`. Then spawns a supervisor task that starts or stops the manager
    /// whenever the node is promoted or demoted.
    ///
    /// Fails if the node's files or TLS configuration cannot be used, or if an interrupted `--force-new-cluster` cannot
    /// be completed. In other cases, unusable Raft state is reported as [`ManagerPhase::Failed`] instead of as an
    /// error.
    pub async fn open(node: NodeContext, start: ManagerStart) -> Result<Self, DaemonError> {
        let stop = CancellationToken::new();
        let (phase, phases) = watch::channel(ManagerPhase::None);
        let (commands, command_rx) = mpsc::channel(1);
        let mut supervisor = ManagerSupervisor::new(node.clone(), phase);
        supervisor.begin(start).await?;
        let supervisor = Mutex::new(Some(essential::spawn(
            "manager supervisor",
            supervisor.run(command_rx, stop.clone()),
        )));
        Ok(Self {
            node,
            phase: phases,
            commands,
            stop,
            supervisor,
        })
    }

    /// Subscribes to the manager's state.
    pub fn phase(&self) -> watch::Receiver<ManagerPhase> {
        self.phase.clone()
    }

    /// Returns the running manager's handles, or `None` unless the phase is [`ManagerPhase::Active`].
    pub fn serving(&self) -> Option<ActiveManager> {
        match &*self.phase.borrow() {
            ManagerPhase::Active(serving) => Some(serving.clone()),
            ManagerPhase::None | ManagerPhase::Joining { .. } | ManagerPhase::Failed { .. } => None,
        }
    }

    /// Makes this manager the only member of the Raft group, keeping its local state. Fails if the node has no Raft ID,
    /// or its Raft state or port cannot be opened.
    pub async fn force_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        self.send_command(Command::ForceNewCluster).await
    }

    /// Reports what [`Self::force_new_cluster`] would keep and drop, without changing the Raft state. The manager is
    /// stopped while its state is read. Fails if the node has no readable Raft state.
    pub async fn preview_new_cluster(&self) -> Result<ForcedCluster, DaemonError> {
        self.send_command(Command::PreviewNewCluster).await
    }

    async fn send_command<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, DaemonError>>) -> Command,
    ) -> Result<T, DaemonError> {
        let (reply, response) = oneshot::channel();
        self.commands
            .send(command(reply))
            .await
            .map_err(|_| DaemonError::Busy)?;
        response.await.map_err(|_| DaemonError::Busy)?
    }

    /// Stops the manager, if one is running. A leader first transfers leadership if possible. All state has been
    /// persisted when this returns.
    pub async fn end(&self) {
        self.stop.cancel();
        let supervisor = self.supervisor.lock().take();
        if let Some(supervisor) = supervisor
            && let Err(error) = supervisor.await
        {
            tracing::error!(%error, "manager supervisor task failed");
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
            events: EventHistory::record(std::sync::Arc::new(manager.raft().clone())),
            convergence: manager.convergence().clone(),
            leader_client: manager.leader_client().clone(),
            node_clients: manager.node_clients().clone(),
        }
    }
}
