//! The node's membership state machine. [`Daemon`] handles init, join and leave, reports the node's status, and gives
//! the API server access to the running components.

mod admin;
mod backend;
mod info;
mod init;
mod join;
mod leave;
mod metrics;
mod rejoin;
mod report;
mod restore;

use std::sync::Arc;
use std::time::Duration;

use mesh_agent::network::dns_socket;
use mesh_agent::session::{CloseReason, SessionState};
use mesh_api_server::backend::{InitRequest, JoinRequest};
use mesh_api_server::engine::Engine;
use mesh_api_server::remote_api::RemoteApi;
use mesh_core::features::data::has_inventory;
use mesh_dataplane::Dataplane;
use mesh_dns::client::{DnsControl, QueryWatch};
use mesh_identity::LockError;
use mesh_manager::transport::LocalManager;
use mesh_model::id::NodeId;
use mesh_process::essential;
use mesh_raft::Raft;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

use self::init::NewCluster;
use crate::active_node::{self, ActiveNode};
use crate::addresses::{Addresses, RequestedAddresses, local_addresses};
use crate::config::Config;
use crate::error::DaemonError;
use crate::host_shutdown;
use crate::keys::{Keys, LockedKeys, Stored};
use crate::manager_lifecycle::{self, ActiveManager, FIRST_MANAGER, ManagerPhase, ManagerStart};
use crate::preflight::{self, Needs};
use crate::runtime_choice::{self, NodeRuntime};
use crate::state::{Membership, StateDir};
use crate::stored_identity;

/// Maximum time that a join request waits for admission, and again for a session. After the timeout, a new node keeps
/// trying in the background. A node that is rejoining with an expired certificate gives up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time that `swarm init` waits for this node's agent to open a session with the manager.
const INIT_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that `swarm init` then waits for the node's volume report.
const INIT_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the node daemon. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct Daemon {
    inner: Arc<Inner>,
}

struct Inner {
    config: Config,
    state: StateDir,
    status: Mutex<Status>,
    /// The API that this node serves to the cluster's managers. It handles forwarded HTTP requests and gRPC calls from
    /// the leader.
    api: RemoteApi,
    /// Client for the local Docker Engine. The engine might not be installed or running.
    engine: Engine,
}

/// The node's cluster membership state.
enum Status {
    Inactive,
    /// An init, a leave, an unlock or the final stage of a join is in progress.
    Changing,
    /// A join is in progress and can still be cancelled.
    Joining {
        error: String,
        attempt: JoinHandle<()>,
    },
    Active(Arc<ActiveNode>),
    /// The node is an autolocked manager that is waiting for the unlock key. Its existing tasks, dataplane and DNS
    /// server keep running.
    Locked(Box<Locked>),
}

/// The saved state of a manager that is waiting for the unlock key.
struct Locked {
    membership: Membership,
    keys: LockedKeys,
}

impl Daemon {
    /// Restores the node from its data directory. If the node is in a cluster, starts its components. If it was
    /// interrupted while leaving a cluster, finishes leaving.
    ///
    /// Fails if the saved state cannot be read, an address flag cannot be applied, or a component cannot start.
    pub async fn open(config: Config) -> Result<Self, DaemonError> {
        let state = StateDir::new(config.data_dir.clone());
        let api = RemoteApi::default();
        let status = match stored_identity::load_membership(&state)? {
            Some(membership) if membership.leaving => {
                tracing::info!("resuming an interrupted attempt to leave the cluster");
                active_node::clear(&config, None).await;
                state.forget()?;
                Status::Inactive
            }
            Some(membership) => match stored_identity::load_keys(&state, &membership)? {
                Stored::Open(keys) => {
                    let membership = apply_flags(&config, &state, membership).await?;
                    let member = ActiveNode::start(
                        &config,
                        &state,
                        membership,
                        keys,
                        ManagerStart::Reopen,
                        &api,
                        None,
                    )
                    .await?;
                    Status::Active(Arc::new(member))
                }
                Stored::Locked(keys) => {
                    let membership = apply_flags(&config, &state, membership).await?;
                    tracing::warn!(
                        "manager is locked; run `meshctl swarm unlock` (existing tasks keep running)"
                    );
                    Status::Locked(Box::new(Locked { membership, keys }))
                }
            },
            None => {
                // If `node.json` is gone but its copy remains, the operator has deleted the file to reset the node.
                // Finish the reset.
                if state.membership_copy().exists() {
                    active_node::clear(&config, None).await;
                    state.move_cluster_aside()?;
                }
                state.clear_cluster()?;
                config
                    .describer
                    .set_runtime(NodeRuntime::preferred(config.runtime, &config).as_str());
                Status::Inactive
            }
        };
        let engine = Engine::at(config.docker_socket.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                config,
                state,
                status: Mutex::new(status),
                api,
                engine,
            }),
        })
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.inner.status.lock()
    }

    fn set_status(&self, status: Status) {
        *self.status() = status;
    }

    /// Moves the status from `Inactive` to `Changing` for an init or join. Fails in any other status.
    fn begin_change(&self) -> Result<(), DaemonError> {
        let mut status = self.status();
        match &*status {
            Status::Inactive => {
                *status = Status::Changing;
                Ok(())
            }
            Status::Changing => Err(DaemonError::Busy),
            Status::Joining { .. } | Status::Active(_) => Err(DaemonError::AlreadyMember),
            Status::Locked(_) => Err(LockError::Locked.into()),
        }
    }

    /// Returns the node's container runtime. If the node is not in a cluster, returns the runtime that the
    /// configuration would select.
    fn node_runtime(&self) -> NodeRuntime {
        match &*self.status() {
            Status::Active(member) => member.membership().now().runtime,
            Status::Locked(locked) => locked.membership.runtime,
            Status::Inactive | Status::Changing | Status::Joining { .. } => {
                NodeRuntime::preferred(self.inner.config.runtime, &self.inner.config)
            }
        }
    }

    /// Creates a cluster with this node as its first manager, and returns the node's ID once the cluster accepts
    /// writes. With `force_new_cluster`, makes this node the only manager of its existing cluster instead.
    ///
    /// Fails if the node's membership state does not allow the request, the request is invalid, or a component cannot
    /// start.
    pub async fn init(&self, request: InitRequest) -> Result<NodeId, DaemonError> {
        if request.force_new_cluster {
            return self.force_new_cluster(&request).await;
        }
        let daemon = self.clone();
        self.start_cluster(async move {
            let addresses = daemon.first_addresses(requested_by_init(&request), &[]).await?;
            NewCluster::new(&daemon.inner.config, request, &addresses)
        })
        .await
    }

    /// Makes this node the only manager of the cluster that `prepare` returns, and returns the node's ID. Fails if the
    /// node is already in a cluster, `prepare` fails or a component cannot start.
    async fn start_cluster(
        &self,
        prepare: impl Future<Output = Result<NewCluster, DaemonError>> + Send + 'static,
    ) -> Result<NodeId, DaemonError> {
        self.begin_change()?;
        // Create the cluster in a separate tokio task, so that the creation completes even if the API request is
        // cancelled.
        let daemon = self.clone();
        let done = essential::spawn("init", async move {
            let made = async { Box::pin(daemon.create_cluster(prepare.await?)).await }.await;
            match made {
                Ok(member) => {
                    let node = member.membership().now().node;
                    daemon.set_status(Status::Active(Arc::clone(&member)));
                    wait_for_session(&member, INIT_SESSION_TIMEOUT).await;
                    let _elapsed =
                        tokio::time::timeout(INIT_REPORT_TIMEOUT, wait_for_volume_report(&member, node))
                            .await;
                    Ok(node)
                }
                Err(error) => {
                    daemon.set_status(Status::Inactive);
                    Err(error)
                }
            }
        });
        done.await.map_err(|error| DaemonError::part("init", &error))?
    }

    async fn create_cluster(&self, new_cluster: NewCluster) -> Result<Arc<ActiveNode>, DaemonError> {
        let Inner {
            config, state, api, ..
        } = &*self.inner;
        let needs = Needs {
            runtime: new_cluster.membership.runtime,
            listen: new_cluster.membership.listen_addr,
            is_manager: true,
            data_path_port: Some(new_cluster.data_path_port),
        };
        let programs = preflight::check(config, needs).await?.programs;
        let listener = manager_lifecycle::listen(new_cluster.membership.listen_addr).await?;
        state.clear_cluster()?;
        state.identity().save_trust(&new_cluster.trust)?;
        let NewCluster {
            identity,
            unlock,
            autolock,
            ..
        } = new_cluster;
        let keys = Keys::for_first_manager(state.identity(), identity, unlock, autolock)?;
        let raft_id = new_cluster.membership.raft_id.unwrap_or(FIRST_MANAGER);
        let own = LocalManager {
            raft_id,
            addr: new_cluster.membership.manager_addr(),
        };
        let (raft, transport) = manager_lifecycle::raft_config(state, &keys, own)?;
        let raft = match new_cluster.backup {
            Some(backup) => Raft::restore(raft, backup, new_cluster.first).await,
            None => Raft::bootstrap(raft, new_cluster.first).await,
        };
        let raft = raft.map_err(|error| DaemonError::part("raft", &error))?;
        let manager = ManagerStart::Bootstrapped {
            raft: raft.clone(),
            transport,
            listener,
        };
        state.save(&new_cluster.membership)?;
        match ActiveNode::start(
            config,
            state,
            new_cluster.membership,
            keys,
            manager,
            api,
            programs,
        )
        .await
        {
            Ok(member) => Ok(Arc::new(member)),
            Err(error) => {
                raft.shutdown().await;
                active_node::clear(config, None).await;
                state.forget()?;
                Err(error)
            }
        }
    }

    /// Stops the daemon's components and notifies the managers that the node is restarting. Tasks, the dataplane and
    /// the DNS server keep running. If the node is joining a cluster and the join can still be cancelled, this function
    /// only aborts the join.
    pub async fn stop(&self) {
        self.end(CloseReason::Restart).await;
    }

    /// Deregisters and stops the node's service tasks, and then stops the daemon's components.
    pub async fn stop_for_host_shutdown(&self) {
        if let Ok(member) = self.member() {
            host_shutdown::stop_service_tasks(&member).await;
        }
        self.end(CloseReason::HostShutdown).await;
    }

    async fn end(&self, reason: CloseReason) {
        let member = match &*self.status() {
            Status::Active(member) => Arc::clone(member),
            Status::Joining { attempt, .. } => return attempt.abort(),
            Status::Inactive | Status::Changing | Status::Locked(_) => return,
        };
        member.end(reason).await;
    }

    /// Waits until the agent's event loop responds. Returns at once if no agent is running.
    pub(crate) async fn ping_agent(&self) {
        if let Ok(agent) = self.member().map(|member| member.agent().clone()) {
            agent.ping().await;
        }
    }

    fn member(&self) -> Result<Arc<ActiveNode>, DaemonError> {
        match &*self.status() {
            Status::Active(member) => Ok(Arc::clone(member)),
            Status::Locked(_) => Err(LockError::Locked.into()),
            Status::Inactive | Status::Changing | Status::Joining { .. } => Err(DaemonError::NoCluster),
        }
    }

    /// Returns the Raft handle of the replicated store. Fails unless this node is an active manager.
    pub fn manager(&self) -> Result<Raft, DaemonError> {
        Ok(self.serving()?.raft)
    }

    /// Returns the handles needed to serve cluster API requests. Fails unless this node is an active manager.
    pub fn serving(&self) -> Result<ActiveManager, DaemonError> {
        let member = self.member()?;
        let phase = member.manager().phase();
        let phase = phase.borrow();
        match &*phase {
            ManagerPhase::Active(serving) => Ok(serving.clone()),
            ManagerPhase::None | ManagerPhase::Joining { .. } => Err(DaemonError::NotManager),
            ManagerPhase::Failed { error } => Err(DaemonError::ManagerFailed { error: error.clone() }),
        }
    }

    /// Returns the API that serves requests from managers: forwarded HTTP requests and the leader's gRPC calls.
    pub fn remote_api(&self) -> &RemoteApi {
        &self.inner.api
    }

    /// Returns the node's dataplane. Fails if the node is not in a cluster or is locked.
    ///
    /// Drop the returned `Arc` promptly, because a node that leaves the cluster waits up to 2 s for its release.
    pub fn dataplane(&self) -> Result<Arc<Dataplane>, DaemonError> {
        Ok(self.member()?.dataplane())
    }

    /// Connects to the control socket of the node's DNS server, which is a separate process. Fails if the node is not
    /// an active cluster member or the connection fails.
    pub async fn dns_server(&self) -> Result<DnsControl, DaemonError> {
        self.member()?;
        let connected = DnsControl::connect(&dns_socket(&self.inner.config.run_dir)).await;
        connected.map_err(|error| DaemonError::part("DNS server", &error))
    }

    /// Subscribes to the queries that the node's DNS server answers. Fails if the node is not an active cluster member
    /// or the server is unreachable.
    pub async fn watch_queries(&self) -> Result<QueryWatch, DaemonError> {
        self.member()?;
        let watch = QueryWatch::start(&dns_socket(&self.inner.config.run_dir)).await;
        watch.map_err(|error| DaemonError::part("DNS server", &error))
    }

    /// Selects the addresses of a node that is not in a cluster yet. `remotes` lists the managers through which the
    /// node joins, and is empty for `swarm init`.
    async fn first_addresses(
        &self,
        request: RequestedAddresses<'_>,
        remotes: &[String],
    ) -> Result<Addresses, DaemonError> {
        let config = &self.inner.config;
        let addresses = &local_addresses().await?;
        let selected = Addresses::select(config, request, remotes, addresses).await?;
        config
            .describer
            .update(|engine| engine.candidates = selected.tunnel_candidates(addresses));
        Ok(selected)
    }
}

fn requested_by_init(request: &InitRequest) -> RequestedAddresses<'_> {
    RequestedAddresses::new([
        &request.listen_addr,
        &request.advertise_addr,
        &request.data_path_addr,
    ])
}

fn requested_by_join(request: &JoinRequest) -> RequestedAddresses<'_> {
    RequestedAddresses::new([
        &request.listen_addr,
        &request.advertise_addr,
        &request.data_path_addr,
    ])
}

/// Returns the addresses of a cluster member after applying `request` and the daemon's flags. See
/// [`Addresses::change`].
async fn changed_addresses(
    config: &Config,
    membership: &Membership,
    request: RequestedAddresses<'_>,
) -> Result<Addresses, DaemonError> {
    membership.addresses().change(
        request,
        RequestedAddresses::flags(config),
        &local_addresses().await?,
    )
}

/// Applies the address and runtime flags of a restarted daemon to the saved `membership`, and persists the result.
async fn apply_flags(
    config: &Config,
    state: &StateDir,
    mut membership: Membership,
) -> Result<Membership, DaemonError> {
    let addresses = changed_addresses(config, &membership, RequestedAddresses::default()).await?;
    let Addresses {
        listen,
        advertise,
        data_path,
        ..
    } = addresses;
    tracing::info!(%listen, %advertise, %data_path, "selected the node's addresses");
    if addresses != membership.addresses() {
        membership.set_addresses(addresses);
        // Only log a failed write, because the node must start even if its disk is full. The daemon selects the same
        // addresses again when it restarts.
        if let Err(error) = state.save(&membership) {
            tracing::warn!(%error, "failed to save the node's addresses");
        }
    }
    runtime_choice::follow(config, state, membership).await
}

/// Waits up to `timeout` for the agent to open its session with a manager. A timeout is logged instead of returned as
/// an error, because the node is already a cluster member.
async fn wait_for_session(member: &ActiveNode, timeout: Duration) {
    let mut session = member.session();
    let opened = session.wait_for(SessionState::is_open);
    if tokio::time::timeout(timeout, opened).await.is_err() {
        tracing::warn!("timed out waiting for a session with a manager; still trying");
    }
}

/// Waits until the store has a complete volume report of `node`. A node reports the details only once it knows the cluster's
/// version. Each report changes the node's version, so a client that updates the node right after `swarm init` would
/// otherwise fail with "update out of sequence".
async fn wait_for_volume_report(member: &ActiveNode, node: NodeId) {
    let Some(ActiveManager { raft, .. }) = member.manager().serving() else {
        return;
    };
    let mut commits = raft.commits();
    let is_pending = || {
        let store = raft.store();
        store.node(node).is_some_and(|node| {
            node.description.volumes.is_none() || (has_inventory(&store) && node.volume_details().is_none())
        })
    };
    while is_pending() && commits.recv().await.is_ok() {}
}
