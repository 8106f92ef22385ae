//! Test fixture: minimal managers that run only Raft, its transport and its gRPC service, over real TLS.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::select_all;
use mesh_core::store::{Expect, Object, Transaction, Write};
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{
    CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY, ReloadableTls, TrustBundle,
};
use mesh_manager::rpc_services::raft::RaftService;
use mesh_manager::transport::{LocalManager, PeerTransport, TransportTask};
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::object::{ManagerStatus, Meta, Node, NodeDescription, NodeState, NodeStatus};
use mesh_model::spec::{NodeSpec, Role};
use mesh_model::time::Timestamp;
use mesh_raft::{
    ChangeRejected, MemberChange, MemberChangeError, ProposeError, Raft, RaftConfig, RaftStatus,
};
use mesh_rpc::client::connect;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::listener;
use mesh_rpc::proto::raft_client::RaftClient;
use mesh_rpc::proto::raft_server::{Raft as RaftRpc, RaftServer};
use mesh_rpc::proto::{RaftMessages, RaftPart, Received};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Timeout for every wait in these tests. It is reached only if something is broken.
pub const TEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The managers of one test cluster, both running and stopped.
pub struct Group {
    authority: CertificateAuthority,
    cluster: ClusterId,
    nodes: BTreeMap<u64, ManagerState>,
}

/// The test's record of one manager. The record is kept when the manager restarts.
struct ManagerState {
    node: NodeId,
    identity: NodeIdentity,
    addr: SocketAddr,
    dir: TempDir,
    running: Option<Running>,
}

struct Running {
    raft: Raft,
    transport_task: TransportTask,
    stop: DropGuard,
    server: JoinHandle<()>,
}

impl Group {
    /// Starts `count` voting managers with the Raft IDs `1..=count`.
    pub async fn start(count: u64) -> Self {
        let cluster = ClusterId::new(&mut SystemEntropy);
        let authority = CertificateAuthority::create(cluster, SystemTime::now()).unwrap();
        let mut group = Self {
            authority,
            cluster,
            nodes: BTreeMap::new(),
        };
        let mut listeners = Vec::new();
        for id in 1..=count {
            listeners.push((id, group.create_manager(id).await));
        }
        let first = transaction(group.nodes.iter().map(|(id, entry)| {
            let manager = Some(ManagerStatus {
                raft_id: *id,
                addr: entry.addr,
            });
            node(entry.node, Role::Manager, manager, String::new())
        }));
        for (id, listener) in listeners {
            let transport = PeerTransport::default();
            let config = group.config(id, &transport);
            let raft = Raft::bootstrap(config, first.clone()).await.unwrap();
            group.serve(id, raft, transport, listener);
        }
        group
    }

    /// Starts a manager that knows the members of the Raft group but has not been added to the group yet.
    pub async fn enter(&mut self, id: u64) {
        let listener = self.create_manager(id).await;
        let transport = PeerTransport::default();
        let mut config = self.config(id, &transport);
        config.voters.retain(|voter| *voter != id);
        let raft = Raft::join(config).await.unwrap();
        self.serve(id, raft, transport, listener);
    }

    async fn create_manager(&mut self, id: u64) -> TcpListener {
        let listener = bind(own_loopback()).await;
        let node = NodeId::new(&mut SystemEntropy);
        let entry = ManagerState {
            node,
            identity: self.issue(node, Role::Manager),
            addr: listener.local_addr().unwrap(),
            dir: memory_dir(),
            running: None,
        };
        self.nodes.insert(id, entry);
        listener
    }

    fn issue(&self, node: NodeId, role: Role) -> NodeIdentity {
        let csr = CertificateRequest::create().unwrap();
        let subject = (node, role, self.cluster);
        let issued = self
            .authority
            .issue(
                &csr.request_pem,
                subject,
                SystemTime::now(),
                NODE_CERTIFICATE_VALIDITY,
            )
            .unwrap();
        NodeIdentity::new(&issued, &csr.key_pem).unwrap()
    }

    fn tls(&self, identity: &NodeIdentity) -> ReloadableTls {
        ReloadableTls::new(identity, TrustBundle::single(self.authority.root().clone())).unwrap()
    }

    fn config(&self, id: u64, transport: &PeerTransport) -> RaftConfig {
        let mut config = RaftConfig::new(self.nodes[&id].dir.path().join("state.redb"), id, id);
        config.voters = self.nodes.keys().copied().collect();
        config.addrs = self.nodes.iter().map(|(id, entry)| (*id, entry.addr)).collect();
        config.replica.compaction.entries_kept = 2;
        config.replica.compaction.max_log_bytes = 1 << 20;
        // Use longer timeouts, so that a slow test machine does not trigger an election or make Raft report a hung
        // disk.
        config.replica.raft.election_ticks *= 3;
        config.propose_deadline = TEST_TIMEOUT;
        config.transport = Arc::new(transport.clone());
        config
    }

    fn serve(&mut self, id: u64, raft: Raft, transport: PeerTransport, listener: TcpListener) {
        let tls = self.tls(&self.nodes[&id].identity);
        let stopping = CancellationToken::new();
        let stop = stopping.clone().drop_guard();
        let entry = self.nodes.get_mut(&id).unwrap();
        let own = LocalManager {
            raft_id: id,
            addr: entry.addr,
        };
        let transport_task = transport.start(raft.clone(), own, Arc::new(tls.client_config().unwrap()));
        let service = RaftService::new(id, self.cluster, raft.clone(), transport, stopping).into_server();
        let routes = Routes::new(service);
        let config = tls.server_config().unwrap();
        let server = tokio::spawn(async move {
            listener::serve(
                listener,
                config,
                Arc::new(|_| true),
                routes,
                CancellationToken::new(),
            )
            .await
            .unwrap();
        });
        entry.running = Some(Running {
            raft,
            transport_task,
            stop,
            server,
        });
    }

    /// Stops a manager so that its peers see a crash: they are not notified, and its address stops responding. Unlike
    /// in a real crash, the state file is flushed and closed cleanly.
    pub async fn kill(&mut self, id: u64) {
        let Running {
            raft,
            transport_task,
            stop,
            server,
        } = self.nodes.get_mut(&id).unwrap().running.take().unwrap();
        drop((transport_task, stop));
        server.abort();
        let _ = server.await;
        raft.shutdown().await;
    }

    /// Kills a follower and returns its Raft ID.
    pub async fn kill_follower(&mut self) -> u64 {
        let leader = self.leader().await;
        let follower = *self.nodes.keys().find(|id| **id != leader).unwrap();
        self.kill(follower).await;
        follower
    }

    /// Replaces the killed manager `id` with a server that accepts streams but never reads from them.
    pub async fn serve_stalled(&self, id: u64) -> StalledPeer {
        let entry = &self.nodes[&id];
        let listener = bind(entry.addr).await.into_std().unwrap();
        let config = self.tls(&entry.identity).server_config().unwrap();
        let (count, streams) = watch::channel(0);
        let routes = Routes::new(RaftServer::new(StalledService(count)));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            listener::serve(
                listener,
                config,
                Arc::new(|_| true),
                routes,
                CancellationToken::new(),
            )
            .await
            .unwrap();
        });
        StalledPeer { streams, runtime }
    }

    /// Restarts a killed manager at its previous address.
    pub async fn restart(&mut self, id: u64) {
        let listener = bind(self.addr(id)).await;
        self.open(id, listener).await;
    }

    /// Restarts a killed manager at a new address and returns that address.
    pub async fn restart_elsewhere(&mut self, id: u64) -> SocketAddr {
        let listener = bind(own_loopback()).await;
        let addr = listener.local_addr().unwrap();
        self.nodes.get_mut(&id).unwrap().addr = addr;
        self.open(id, listener).await;
        addr
    }

    async fn open(&mut self, id: u64, listener: TcpListener) {
        let transport = PeerTransport::default();
        let raft = Raft::open(self.config(id, &transport)).await.unwrap();
        self.serve(id, raft, transport, listener);
    }

    pub fn raft(&self, id: u64) -> Raft {
        self.nodes[&id].running.as_ref().unwrap().raft.clone()
    }

    pub fn client_config(&self, id: u64) -> rustls::ClientConfig {
        self.tls(&self.nodes[&id].identity).client_config().unwrap()
    }

    pub fn addr(&self, id: u64) -> SocketAddr {
        self.nodes[&id].addr
    }

    /// Waits until all running members agree on a leader, and returns its Raft ID.
    pub async fn leader(&self) -> u64 {
        let running = self.nodes.iter().filter(|(_, entry)| entry.running.is_some());
        let mut roles: Vec<_> = running.map(|(id, _)| (*id, self.raft(*id).status())).collect();
        loop {
            let seen = roles
                .iter_mut()
                .map(|(id, role)| (*id, role.borrow_and_update().clone()));
            let seen: Vec<_> = seen.collect();
            let leads = seen.iter().find(|(id, state)| {
                let agreed =
                    |(_, other): &(u64, RaftStatus)| (other.leader, other.term) == (Some(*id), state.term);
                // Skip managers that are not Raft members yet, because no leader contacts them.
                let members = self.raft(*id).members();
                let members = members.borrow();
                let mut inside = seen.iter().filter(|(other, _)| members.get(*other).is_some());
                state.is_leader() && inside.all(agreed)
            });
            if let Some((leader, _)) = leads {
                return *leader;
            }
            let wait = roles.iter_mut().map(|(_, role)| Box::pin(role.changed()));
            let changed = tokio::time::timeout(TEST_TIMEOUT, select_all(wait)).await;
            changed
                .unwrap_or_else(|_| panic!("no leader: {seen:?}"))
                .0
                .unwrap();
        }
    }

    /// Writes a dummy `Node` record of about `bytes` bytes to the replicated store, through the current leader. Returns
    /// the record's ID.
    pub async fn put(&self, bytes: usize) -> NodeId {
        loop {
            let id = NodeId::new(&mut SystemEntropy);
            let transaction = transaction([node(id, Role::Worker, None, "x".repeat(bytes))]);
            match self.raft(self.leader().await).propose(transaction).await {
                Ok(_) => return id,
                Err(ProposeError::NotLeader { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Waits until the store of manager `id` contains the `Node` record with the ID `node`.
    pub async fn wait_for_object(&self, id: u64, node: NodeId) {
        let raft = self.raft(id);
        let mut changes = raft.commits();
        let seen = async {
            while raft.store().node(node).is_none() {
                let _ = changes.recv().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, seen)
            .await
            .unwrap_or_else(|_| panic!("manager {id} lacks an entry"));
    }

    /// Commits a membership change through the current leader.
    pub async fn change(&self, change: MemberChange) {
        loop {
            match self.raft(self.leader().await).change_members(change).await {
                Ok(_) => return,
                Err(
                    MemberChangeError::Overwritten
                    | MemberChangeError::Rejected(ChangeRejected::NotLeader { .. }),
                ) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Returns a client that presents the certificate of the manager whose Raft ID is `id`. The client connects to the
    /// manager whose Raft ID is `to`.
    pub async fn as_manager(&self, id: u64, to: u64) -> RaftClient<Channel> {
        self.call(&self.nodes[&id].identity, to).await
    }

    /// Returns a client that connects to the manager whose Raft ID is `to`. The client presents a valid certificate for
    /// `role`, but the certificate belongs to a node that is not in the store.
    pub async fn as_unknown_node(&self, role: Role, to: u64) -> RaftClient<Channel> {
        self.call(&self.issue(NodeId::new(&mut SystemEntropy), role), to)
            .await
    }

    async fn call(&self, identity: &NodeIdentity, to: u64) -> RaftClient<Channel> {
        let tls = Arc::new(self.tls(identity).client_config().unwrap());
        RaftClient::new(connect(self.addr(to).to_string(), tls).await.unwrap())
    }
}

/// Creates a temporary directory, on tmpfs if possible. On a busy disk an fsync can take so long that raft reports a
/// hung disk.
fn memory_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Returns a socket address with port 0 and a loopback IP address derived from the process ID. Other test processes use
/// different IP addresses, so they cannot take a manager's port while that manager restarts.
fn own_loopback() -> SocketAddr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    ([127, high, middle, low], 0).into()
}

/// Binds to `addr`, and retries on failure. The address may still be in use, because a dropped listener takes some time
/// to close its socket.
pub async fn bind(addr: SocketAddr) -> TcpListener {
    let begun = tokio::time::Instant::now();
    loop {
        match TcpListener::bind(addr).await {
            Ok(listener) => return listener,
            Err(error) if begun.elapsed() > TEST_TIMEOUT => panic!("{addr}: {error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// A server that accepts Raft streams but never reads from them.
pub struct StalledPeer {
    /// Number of message streams accepted so far.
    pub streams: watch::Receiver<usize>,
    runtime: tokio::runtime::Runtime,
}

impl StalledPeer {
    pub fn end(self) {
        self.runtime.shutdown_background();
    }
}

struct StalledService(watch::Sender<usize>);

#[tonic::async_trait]
impl RaftRpc for StalledService {
    async fn messages(
        &self,
        request: Request<Streaming<RaftMessages>>,
    ) -> Result<Response<Received>, Status> {
        let _held = request;
        self.0.send_modify(|streams| *streams += 1);
        std::future::pending().await
    }

    async fn snapshot(&self, request: Request<Streaming<RaftPart>>) -> Result<Response<Received>, Status> {
        let _held = request;
        std::future::pending().await
    }
}

fn transaction(nodes: impl IntoIterator<Item = Node>) -> Transaction {
    let put = |node| Write::Put {
        object: Object::Node(Arc::new(node)),
        expect: Expect::New,
    };
    Transaction {
        at: Timestamp(1),
        writes: nodes.into_iter().map(put).collect(),
    }
}

fn node(id: NodeId, role: Role, manager: Option<ManagerStatus>, padding: String) -> Node {
    let addr = std::net::Ipv4Addr::LOCALHOST.into();
    Node {
        id,
        meta: Meta::default(),
        spec: NodeSpec {
            role,
            ..NodeSpec::default()
        },
        description: NodeDescription {
            hostname: padding,
            ..NodeDescription::default()
        },
        status: NodeStatus {
            is_data_path_unproven: false,
            assigned_number: None,
            nat_addr: None,
            silence: mesh_model::object::Silence::default(),
            awaits_adoption: false,
            state: NodeState::Unknown,
            message: String::new(),
            addr,
            data_path_addr: addr,
            replace_at: None,
        },
        manager,
        issuer: [0; 32],
    }
}
