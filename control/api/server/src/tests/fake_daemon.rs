//! A fake daemon with an in-memory store, and a test client for the API in front of it.

mod backend;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use async_trait::async_trait;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_convert::peers::Peers;
use mesh_core::command::{InitCluster, JoinNode, init_cluster};
use mesh_core::store::{Store, Transaction, Write};
use mesh_identity::CertificateAuthority;
use mesh_manager::jobs::monitor::Monitor;
use mesh_manager::node_clients::NodeClients;
use mesh_model::id::{ClusterId, Entropy, NodeId, TaskId};
use mesh_model::object::{Health, ManagerStatus, NodeDescription, Task};
use mesh_model::secret::SecretString;
use mesh_model::spec::{ClusterSpec, NodeSpec, Role};
use mesh_model::time::Timestamp;
use mesh_raft::{Committed, ProposeError, ReadError, StoreAccess};
use mesh_runtime::Runtime;
use mesh_runtime::health::log::HealthLog;
use mesh_watch::EventHistory;
use mesh_watch::{ReplicatedStore, StoreEvent};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{broadcast, watch};
use tokio_stream::wrappers::{BroadcastStream, WatchStream};
use tower::ServiceExt;

use super::fakes::FakeRuntime;
use crate::docker::engine::Engine;
use crate::http::Credential;
use crate::routing::remote_api::RemoteRouters;
use crate::routing::router;
use crate::routing::state::Api;
use crate::routing::streams::CONNECTIONS_MAX;

/// A fake daemon. The test sets `membership` to choose the node's role in the cluster.
pub struct FakeDaemon {
    pub replicated: Arc<MemoryStore>,
    pub membership: Membership,
    /// Number of root CA rotations that have been requested.
    pub rotations: Arc<AtomicUsize>,
    /// The directory for images and volumes.
    pub data_dir: TempDir,
    events: EventHistory,
    monitor: Monitor,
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
        let _ = self.commits.send(Arc::new(Committed {
            index,
            at: transaction.at,
            changes,
            replaced: false,
        }));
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

fn description() -> NodeDescription {
    NodeDescription {
        hostname: "n1".to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        engine_version: "0.1.0".to_owned(),
        routes: vec!["192.0.2.0/24".parse().unwrap()],
        listening: vec![(22.try_into().unwrap(), mesh_model::port::Protocol::Tcp)],
        ..NodeDescription::default()
    }
}

fn first_entry() -> Transaction {
    let authority = CertificateAuthority::create(ClusterId::from_bits(9), SystemTime::now()).unwrap();
    let root = authority.root();
    let node = JoinNode {
        id: NodeId::from_bits(1),
        spec: NodeSpec {
            role: Role::Manager,
            ..NodeSpec::default()
        },
        description: description(),
        addr: [192, 0, 2, 11].into(),
        data_path_addr: [192, 0, 2, 11].into(),
        source: None,
        manager: Some(ManagerStatus {
            raft_id: 1,
            addr: ([192, 0, 2, 11], 2377).into(),
        }),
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
    init_cluster(
        &Store::default(),
        request,
        Timestamp(1_700_000_000_000_000_000),
        &mut Counter(100),
    )
    .unwrap()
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
        let task = Task {
            service,
            endpoints: Vec::new(),
            ..task
        };
        let made = Transaction {
            at: Timestamp(1),
            writes: vec![Write::create(task.clone().into())],
        };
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
            monitor: Monitor::default(),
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
        self.send_request(Request::builder().method(method).uri(path).body(body).unwrap())
            .await
    }

    pub async fn send_request(&self, request: Request<Body>) -> axum::response::Response {
        self.service.clone().oneshot(request).await.unwrap()
    }

    /// Sends a request and returns the status and JSON body. A body that is not JSON is returned as a string.
    pub async fn ask(&self, method: &str, path: &str, body: &str) -> (StatusCode, Value) {
        let response = self.send(method, path, body).await;
        let status = response.status();
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX)
            .await
            .unwrap();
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
            value["message"]
                .as_str()
                .unwrap_or_else(|| panic!("no message: {value}"))
                .to_owned(),
        )
    }
}
