//! A fake daemon with an in-memory store, and a test client for the API in front of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::metrics::{Metrics, NodeMetrics};
use crate::observe::flows::query::FlowQuery;
use async_trait::async_trait;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_agent::image_gc::FetchedImages;
use mesh_api::engine::system::MapUsage;
use mesh_api::mesh::{Counters, Diagnostics, DnsQueryRecord, Flow, Vip};
use mesh_core::command::{InitCluster, JoinNode, init_cluster};
use mesh_core::id::{ClusterId, Entropy, NodeId, TaskId};
use mesh_core::object::{Health, ManagerStatus, NodeDescription, Task};
use mesh_core::secret::SecretString;
use mesh_core::spec::{ClusterSpec, NodeSpec, Role};
use mesh_core::store::{Store, Transaction, Write};
use mesh_core::time::Timestamp;
use mesh_dns::question::{AnswerSource, Explanation, Question};
use mesh_identity::{CertificateAuthority, LockError, UnlockKey};
use mesh_manager::convergence::ConvergenceStatus;
use mesh_manager::forward::LeaderClient;
use mesh_manager::node_clients::NodeClients;
use mesh_raft::{Committed, ForcedCluster, LogPosition, ProposeError, ReadError, StoreAccess};
use mesh_rpc::proto::AttachRequest;
use mesh_runtime::Runtime;
use mesh_runtime::health::log::{HealthHistory, HealthLog};
use mesh_runtime::images::Images;
use mesh_runtime::native::{NativeConfig, NativeImages, VolumeStore};
use mesh_runtime::volume::Volumes;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{broadcast, oneshot, watch};
use tokio_stream::wrappers::{BroadcastStream, WatchStream};
use tower::ServiceExt;

use super::super::backend::{Backend, EventHistory, Peers, ReplicatedStore, StoreEvent};
use super::super::engine::{Engine, SharedNetwork};
use super::super::error::ApiError;
use super::super::remote_api::RemoteRouters;
use super::super::router;
use super::super::{Api, CONNECTIONS_MAX};
use super::fakes::FakeRuntime;
use crate::access::Credential;
use crate::backend::{InitRequest, JoinRequest, JoinTokens, LocalState, NodeInfo, RestoreRequest};
use crate::standalone::StandaloneContainers;

/// A fake [`Backend`]. The test sets `membership` to choose the node's role in the cluster.
pub struct FakeDaemon {
    pub replicated: Arc<MemoryStore>,
    pub membership: Membership,
    /// Number of root CA rotations that have been requested.
    pub rotations: Arc<AtomicUsize>,
    /// The directory for images and volumes.
    pub data_dir: TempDir,
    events: EventHistory,
    parts: Parts,
    runtime: Arc<dyn Runtime>,
    engine: Engine,
}

/// The components of the fake daemon that a test can replace.
#[derive(Default)]
pub struct Parts {
    pub runtime: FakeRuntime,
    /// The health status of the local tasks.
    pub health: watch::Sender<BTreeMap<TaskId, Health>>,
    /// The health check results that are shown for every task.
    pub health_log: HealthLog,
    /// The clients for calling other nodes.
    pub nodes: Option<NodeClients>,
}

/// The cluster membership of the fake daemon.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Outside,
    Worker,
    Manager,
    /// A manager that is waiting for its unlock key.
    Locked,
}

/// The key that unlocks a locked fake daemon.
pub const UNLOCK_KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// An in-memory replacement for the Raft store, with one member and no log.
pub struct MemoryStore {
    store: Mutex<Store>,
    commits: broadcast::Sender<Arc<Committed>>,
    /// Number of upcoming proposals that will fail with a conflict.
    pub conflicts: Mutex<usize>,
    /// An outdated copy of the store, which simulates a lagging manager. If this field is set, `store()` returns the
    /// copy instead of the current store.
    pub behind: Mutex<Option<Store>>,
    /// The simulated reason why the manager cannot accept writes.
    pub alarm: Mutex<Option<String>>,
    /// The simulated leadership and reachability of the managers. Initially, this manager is the leader.
    pub peers: watch::Sender<Peers>,
}

/// A deterministic entropy source that counts upwards.
pub struct Counter(pub u128);

impl Entropy for Counter {
    fn next_u128(&mut self) -> u128 {
        self.0 += 1;
        self.0
    }
}

impl MemoryStore {
    /// Applies a transaction and notifies the subscribers. Returns its index, or fails on a conflict.
    pub fn apply(&self, transaction: &Transaction) -> Result<u64, ProposeError> {
        let mut store = self.store.lock().unwrap();
        let index = store.index() + 1;
        let changes = store.apply(index, transaction)?;
        // Ignore a send error, which only means that there are no subscribers.
        let _ =
            self.commits.send(Arc::new(Committed { index, at: transaction.at, changes, replaced: false }));
        Ok(index)
    }
}

#[async_trait]
impl StoreAccess for MemoryStore {
    async fn read(&self) -> Result<Store, ReadError> {
        Ok(self.store.lock().unwrap().clone())
    }

    fn store(&self) -> Store {
        let behind = self.behind.lock().unwrap().clone();
        behind.unwrap_or_else(|| self.store.lock().unwrap().clone())
    }

    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        let mut conflicts = self.conflicts.lock().unwrap();
        if *conflicts > 0 {
            *conflicts -= 1;
            return Err(mesh_core::store::Conflict::ClusterDeleted.into());
        }
        self.apply(&transaction)
    }
}

#[async_trait]
impl ReplicatedStore for MemoryStore {
    fn events(&self) -> BoxStream<'static, StoreEvent> {
        BroadcastStream::new(self.commits.subscribe())
            .map(|commits| commits.map_or(StoreEvent::Lagged, StoreEvent::Applied))
            .boxed()
    }

    fn alarm(&self) -> Option<String> {
        self.alarm.lock().unwrap().clone()
    }

    fn peers(&self) -> Peers {
        self.peers.borrow().clone()
    }

    async fn reachable_managers(&self) -> BTreeSet<u64> {
        let peers = self.peers.borrow().clone();
        peers.recently_active.into_iter().chain(peers.leader).collect()
    }

    fn follow_peers(&self) -> BoxStream<'static, Peers> {
        WatchStream::new(self.peers.subscribe()).boxed()
    }
}

impl FakeDaemon {
    fn runtime_config(&self) -> NativeConfig {
        let dir = self.data_dir.path();
        NativeConfig {
            run_dir: dir.join("run"),
            data_dir: dir.join("data"),
            cgroup_prefix: "mesh-api-test".to_owned(),
            oci_runtime: "runc".into(),
            exe: "/proc/self/exe".into(),
            api_socket: dir.join("api.sock"),
        }
    }
}

#[async_trait]
impl Backend for FakeDaemon {
    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError> {
        match self.membership {
            Membership::Manager if request.force_new_cluster => Ok(NodeId::from_bits(1)),
            Membership::Outside => Ok(NodeId::from_bits(1)),
            Membership::Worker | Membership::Manager | Membership::Locked => {
                Err(unavailable("This node is already part of a swarm."))
            }
        }
    }

    async fn preview_new_cluster(&self) -> Result<ForcedCluster, ApiError> {
        let store = self.manager()?.store();
        let last = LogPosition { index: store.index(), term: 3 };
        let dropped = [(2, Some(([192, 0, 2, 12], 2377).into())), (3, None)].into();
        Ok(ForcedCluster { raft_id: 1, dropped, uncertain: 2, last, store })
    }

    async fn restore(&self, _request: RestoreRequest) -> Result<NodeId, ApiError> {
        self.init(InitRequest::default()).await
    }

    /// Simulates a full disk by failing while the store has an alarm.
    async fn save_upgrade_backup(&self, store: Store) -> Result<PathBuf, ApiError> {
        match self.replicated.alarm() {
            Some(alarm) => Err(unavailable(&alarm)),
            None => Ok(format!("version-{}.backup", store.cluster_version()).into()),
        }
    }

    async fn unlock(&self, key: &str) -> Result<(), ApiError> {
        match self.membership {
            Membership::Outside => Err(ApiError::NoCluster),
            Membership::Worker => Err(ApiError::NotManager),
            Membership::Manager => Err(LockError::NotLocked.into()),
            Membership::Locked => {
                let key: UnlockKey = key.parse()?;
                let right = UNLOCK_KEY.parse().is_ok_and(|right| key.matches(&right));
                if right { Ok(()) } else { Err(LockError::WrongKey.into()) }
            }
        }
    }

    async fn rotate_root(&self) -> Result<(), ApiError> {
        self.rotations.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn join(&self, _request: JoinRequest) -> Result<(), ApiError> {
        Err(unavailable("Timeout was reached before node joined."))
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        if force { Ok(()) } else { Err(unavailable("This node is the last manager.")) }
    }

    async fn wait_for_promotion(&self) {}

    fn manager(&self) -> Result<Arc<dyn ReplicatedStore>, ApiError> {
        match self.membership {
            Membership::Outside => Err(ApiError::NoCluster),
            Membership::Worker => Err(ApiError::NotManager),
            Membership::Manager => Ok(self.replicated.clone()),
            Membership::Locked => Err(LockError::Locked.into()),
        }
    }

    fn event_history(&self) -> Option<EventHistory> {
        Some(self.events.clone())
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.data_dir.path().to_owned()
    }

    fn leader_client(&self) -> Option<LeaderClient> {
        None
    }

    fn node_clients(&self) -> Option<NodeClients> {
        self.parts.nodes.clone()
    }

    fn runtime(&self) -> Result<Arc<dyn Runtime>, ApiError> {
        match self.membership {
            Membership::Outside | Membership::Locked => Err(ApiError::NoCluster),
            Membership::Worker | Membership::Manager => Ok(Arc::clone(&self.runtime)),
        }
    }

    fn health(&self) -> watch::Receiver<BTreeMap<TaskId, Health>> {
        self.parts.health.subscribe()
    }

    fn health_history(&self, _: TaskId) -> HealthHistory {
        self.parts.health_log.history()
    }

    async fn wait_converged(
        &self,
        known: u64,
        index: u64,
        _: Duration,
    ) -> Result<ConvergenceStatus, ApiError> {
        let waiting = if index > known { vec![NodeId::from_bits(1)] } else { Vec::new() };
        Ok(ConvergenceStatus { converged: waiting.is_empty(), waiting })
    }

    fn description(&self) -> NodeDescription {
        description()
    }

    fn info(&self) -> NodeInfo {
        let member = self.membership != Membership::Outside;
        NodeInfo {
            state: match self.membership {
                Membership::Outside => LocalState::Inactive,
                Membership::Locked => LocalState::Locked,
                Membership::Worker | Membership::Manager => LocalState::Active,
            },
            node: member.then(|| NodeId::from_bits(1)),
            cluster: member.then(|| ClusterId::from_bits(9)),
            role: match self.membership {
                Membership::Outside => None,
                Membership::Worker => Some(Role::Worker),
                Membership::Manager | Membership::Locked => Some(Role::Manager),
            },
            addr: member.then(|| [192, 0, 2, 11].into()),
            managers: vec![([192, 0, 2, 11], 2377).into()],
            hostname: description().hostname,
            running_tasks: 0,
        }
    }

    fn images(&self) -> Arc<dyn Images> {
        Arc::new(NativeImages::new(self.runtime_config()))
    }

    fn fetched_images(&self) -> FetchedImages {
        FetchedImages::new(self.data_dir.path())
    }

    fn volumes(&self) -> Arc<dyn Volumes> {
        Arc::new(VolumeStore::new(&self.runtime_config()))
    }

    fn engine(&self) -> Option<Engine> {
        self.data_dir.path().join("docker.sock").exists().then(|| self.engine.clone())
    }

    /// Simulates attaching a container to overlay networks. Returns `None` if any network other than `app` is
    /// requested.
    async fn attach(&self, wanted: AttachRequest) -> Result<Option<SharedNetwork>, ApiError> {
        let is_open = wanted.networks.iter().all(|joined| joined.network == "app");
        Ok(is_open.then(|| SharedNetwork { container: "other".to_owned(), user: oneshot::channel().0 }))
    }

    fn standalone(&self) -> Result<StandaloneContainers, ApiError> {
        Err(ApiError::NoCluster)
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(JoinTokens {
            worker: "SWMTKN-1-root-worker".to_owned(),
            manager: "SWMTKN-1-root-manager".to_owned(),
        })
    }

    fn dataplane(&self) -> Result<Arc<mesh_dataplane::Dataplane>, ApiError> {
        Err(ApiError::NotManager)
    }

    fn traffic(&self) -> Result<Option<crate::traffic::recorder::TrafficRecorder>, ApiError> {
        Ok(None)
    }

    async fn vips(&self) -> Result<Vec<Vip>, ApiError> {
        Ok(Vec::new())
    }

    async fn flows(&self, _: FlowQuery) -> Result<Vec<Flow>, ApiError> {
        Ok(vec![Flow { state: "established".to_owned(), ..Flow::default() }])
    }

    async fn follow_flows(&self, _: FlowQuery) -> Result<BoxStream<'static, Flow>, ApiError> {
        let items = futures_util::stream::iter([Flow { event: "new".to_owned(), ..Flow::default() }]);
        Ok(items.chain(futures_util::stream::pending()).boxed())
    }

    async fn diagnostics(&self) -> Result<Diagnostics, ApiError> {
        Ok(Diagnostics::default())
    }

    fn map_usage(&self) -> Option<MapUsage> {
        None
    }

    async fn counters(&self) -> Result<Counters, ApiError> {
        Ok(Counters { healed: 1, ..Counters::default() })
    }

    async fn metrics(&self) -> Metrics {
        let is_manager = self.membership == Membership::Manager;
        Metrics { node: NodeMetrics { is_manager, ..NodeMetrics::default() }, ..Metrics::default() }
    }

    async fn follow_dns_queries(&self) -> Result<BoxStream<'static, DnsQueryRecord>, ApiError> {
        let items = futures_util::stream::iter([DnsQueryRecord {
            name: "web.".to_owned(),
            ..DnsQueryRecord::default()
        }]);
        Ok(items.chain(futures_util::stream::pending()).boxed())
    }

    async fn explain_dns_query(&self, question: &Question) -> Result<Explanation, ApiError> {
        Ok(Explanation {
            code: "NXDOMAIN".to_owned(),
            records: Vec::new(),
            source: AnswerSource::Table,
            reason: format!("{} {}", question.name, question.kind),
        })
    }
}

/// Returns a 503 error with `message`, like the errors that the real daemon returns for init, join and leave requests.
/// The real errors are tested in `meshd::error`.
fn unavailable(message: &str) -> ApiError {
    ApiError::Refused { status: StatusCode::SERVICE_UNAVAILABLE, message: message.to_owned() }
}

fn description() -> NodeDescription {
    NodeDescription {
        hostname: "n1".to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        engine_version: "0.1.0".to_owned(),
        routes: vec!["192.0.2.0/24".parse().unwrap()],
        listening: vec![(22.try_into().unwrap(), mesh_core::port::Protocol::Tcp)],
        ..NodeDescription::default()
    }
}

fn first_entry() -> Transaction {
    let authority = CertificateAuthority::create(ClusterId::from_bits(9), SystemTime::now()).unwrap();
    let root = authority.root();
    let node = JoinNode {
        id: NodeId::from_bits(1),
        spec: NodeSpec { role: Role::Manager, ..NodeSpec::default() },
        description: description(),
        addr: [192, 0, 2, 11].into(),
        data_path_addr: [192, 0, 2, 11].into(),
        manager: Some(ManagerStatus { raft_id: 1, addr: ([192, 0, 2, 11], 2377).into() }),
        issuer: root.digest().0,
    };
    let request = InitCluster {
        id: ClusterId::from_bits(9),
        spec: ClusterSpec::default(),
        trust: root.pem().to_owned(),
        signer: root.digest().0,
        signing_key: SecretString::new(authority.key_pem()),
        worker_token: SecretString::new("w".repeat(25)),
        manager_token: SecretString::new("m".repeat(25)),
        unlock_key: SecretString::default(),
        node,
    };
    init_cluster(&Store::default(), request, Timestamp(1_700_000_000_000_000_000), &mut Counter(100)).unwrap()
}

/// A test client that calls the API of a fake daemon in process.
pub struct Client {
    pub replicated: Arc<MemoryStore>,
    /// Number of root CA rotations that have been requested.
    pub rotations: Arc<AtomicUsize>,
    service: axum::Router,
    pub api: Api,
    /// The HTTP routers that handle API requests from other nodes.
    pub remote: RemoteRouters,
    pub close: watch::Sender<bool>,
    /// The fake daemon's data directory.
    pub dir: PathBuf,
}

impl Client {
    /// Adds `task` to the store as a task of the service `web`, and returns the stored task.
    pub fn add_task(&self, task: Task) -> Task {
        let service = self.replicated.store().service_by_name("web").unwrap().id;
        let task = Task { service, endpoints: Vec::new(), ..task };
        let made = Transaction { at: Timestamp(1), writes: vec![Write::create(task.clone().into())] };
        self.replicated.apply(&made).unwrap();
        task
    }

    /// Returns a client for the manager of a new cluster.
    pub fn manager() -> Self {
        Self::new(Membership::Manager)
    }

    pub fn new(membership: Membership) -> Self {
        Self::with_parts(membership, Parts::default())
    }

    pub fn with_parts(membership: Membership, parts: Parts) -> Self {
        let commits = broadcast::channel(16).0;
        let peers = watch::Sender::new(Peers {
            leader: Some(1),
            is_local_leader: true,
            recently_active: BTreeSet::new(),
        });
        let replicated = MemoryStore {
            store: Mutex::default(),
            commits,
            conflicts: Mutex::new(0),
            behind: Mutex::default(),
            alarm: Mutex::default(),
            peers,
        };
        if membership == Membership::Manager {
            replicated.apply(&first_entry()).unwrap();
        }
        let replicated = Arc::new(replicated);
        let rotations = Arc::<AtomicUsize>::default();
        let data_dir = tempfile::tempdir().unwrap();
        let dir = data_dir.path().to_owned();
        let backend = Arc::new(FakeDaemon {
            replicated: replicated.clone(),
            membership,
            rotations: rotations.clone(),
            engine: Engine::at(dir.join("docker.sock")),
            runtime: Arc::new(parts.runtime.clone()),
            events: EventHistory::record(replicated.clone()),
            data_dir,
            parts,
        });
        let (close, closing) = watch::channel(false);
        let api = Api::new(backend, closing);
        Self {
            replicated,
            rotations,
            remote: RemoteRouters::new(&api),
            service: router::for_clients(api.clone()).layer(axum::Extension(Credential::ApiSocket)),
            api,
            close,
            dir,
        }
    }

    /// Serves the API on a Unix socket at `path`.
    pub fn listen(&self, path: &Path) {
        let listener = UnixListener::bind(path).unwrap();
        tokio::spawn(crate::http::serve(
            listener,
            CONNECTIONS_MAX,
            self.service.clone(),
            std::future::pending(),
        ));
    }

    pub async fn send(&self, method: &str, path: &str, body: &str) -> axum::response::Response {
        self.send_body(method, path, Body::from(body.to_owned())).await
    }

    pub async fn send_body(&self, method: &str, path: &str, body: Body) -> axum::response::Response {
        self.send_request(Request::builder().method(method).uri(path).body(body).unwrap()).await
    }

    pub async fn send_request(&self, request: Request<Body>) -> axum::response::Response {
        self.service.clone().oneshot(request).await.unwrap()
    }

    /// Sends a request and returns the status and JSON body. A body that is not JSON is returned as a string.
    pub async fn ask(&self, method: &str, path: &str, body: &str) -> (StatusCode, Value) {
        let response = self.send(method, path, body).await;
        let status = response.status();
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
    }

    pub async fn get(&self, path: &str) -> Value {
        let (status, value) = self.ask("GET", path, "").await;
        assert_eq!(status, StatusCode::OK, "{path}: {value}");
        value
    }

    pub async fn post(&self, path: &str, body: &str) -> Value {
        let (status, value) = self.ask("POST", path, body).await;
        assert!(status.is_success(), "{path}: {status} {value}");
        value
    }

    /// Sends a request that must fail, and returns the status and the error message.
    pub async fn refusal(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let (status, value) = self.ask(method, path, body).await;
        assert!(!status.is_success(), "{method} {path} was not refused: {value}");
        (
            status.as_u16(),
            value["message"].as_str().unwrap_or_else(|| panic!("no message: {value}")).to_owned(),
        )
    }
}
