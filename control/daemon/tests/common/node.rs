//! A whole node but for its dataplane and its runtime: manager, session and agent, on loopback.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use mesh_agent::agent;
use mesh_agent::handle::channel;
use mesh_agent::saved_state::SavedStateFile;
use mesh_agent::session::{self, CloseReason, SessionSettings, SessionState};
use mesh_api_server::remote_api::RemoteApi;
use mesh_core::id::{ClusterId, NodeId};
use mesh_core::spec::{Availability, Role};
use mesh_core::store::Store;
use mesh_identity::{CertificateAuthority, JoinToken, ReloadableTls, TrustBundle, UnlockKey};
use mesh_manager::forward::LeaderClient;
use mesh_manager::transport::LocalManager;
use mesh_raft::raft_node::RaftParameters;
use mesh_raft::{Raft, RaftStatus};
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::known_managers::KnownManagers;
use meshd::addresses::Addresses;
use meshd::certificate_renewer::{CertificateRenewer, system_clock};
use meshd::error::DaemonError;
use meshd::join_client::{JoinClient, Joined};
use meshd::keys::{Keys, Stored};
use meshd::manager_lifecycle::{self, ManagerLifecycle, ManagerPhase, ManagerStart, NodeContext};
use meshd::membership_file::MembershipFile;
use meshd::rediscovery::LostNodeListener;
use meshd::state::{Membership, StateDir};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::fakes::{FakeNetwork, FakeRuntime};
use super::{PATIENCE, first, issue, memory_dir, own_loopback};

/// Returns raft parameters with three times the default election timeout. Most tests expect the first manager to stay the
/// leader, so a busy machine must not cause an election.
fn raft_parameters() -> RaftParameters {
    let default = RaftParameters::default();
    RaftParameters { election_ticks: 3 * default.election_ticks, ..default }
}

/// A node that is in a cluster.
pub struct Node {
    dir: TempDir,
    pub lifecycle: ManagerLifecycle,
    pub membership_file: MembershipFile,
    pub keys: Keys,
    pub runtime: FakeRuntime,
    /// Its API, as other managers see it.
    pub api: RemoteApi,
    stop: CancellationToken,
    end: watch::Sender<Option<CloseReason>>,
    session: JoinHandle<()>,
    state: watch::Receiver<SessionState>,
}

/// A node whose daemon has stopped.
pub struct Stopped {
    dir: TempDir,
    runtime: FakeRuntime,
}

impl Node {
    /// The first manager of a new cluster.
    pub async fn found() -> Self {
        let dir = memory_dir();
        let state = StateDir::new(dir.path().to_owned());
        let listener = TcpListener::bind(own_loopback(0)).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (cluster, node) = (ClusterId::new(&mut SystemEntropy), NodeId::new(&mut SystemEntropy));
        let authority = CertificateAuthority::create(cluster, SystemTime::now()).unwrap();
        state.identity().save_trust(&TrustBundle::single(authority.root().clone())).unwrap();
        let identity = issue(&authority, node, cluster);
        let unlock = UnlockKey::new(&mut SystemEntropy);
        let keys = Keys::founded(state.identity(), identity, unlock, false).unwrap();
        let membership = Membership {
            runtime: meshd::runtime_choice::NodeRuntime::Native,
            node,
            cluster,
            role: Role::Manager,
            raft_id: Some(manager_lifecycle::FIRST_MANAGER),
            listen_addr: addr,
            advertise_addr: addr.ip(),
            advertise_port: Some(addr.port()),
            data_path_addr: [192, 0, 2, 11].into(),
            managers: vec![addr],
            leaving: false,
            forcing: false,
        };
        let own = LocalManager { raft_id: manager_lifecycle::FIRST_MANAGER, addr };
        let (mut config, transport) = manager_lifecycle::raft_config(&state, &keys, own).unwrap();
        config.replica.raft = raft_parameters();
        let raft = Raft::bootstrap(config, first(&authority, cluster, node, addr)).await.unwrap();
        state.save(&membership).unwrap();
        let start = ManagerStart::Bootstrapped { raft, transport, listener };
        Self::start(dir, FakeRuntime::default(), membership, keys, start).await
    }

    /// A node that joins by way of `by`, with the token of `role`.
    pub async fn join(by: &Self, role: Role) -> Self {
        Self::join_at(by, role, own_loopback(0)).await
    }

    /// As [`Self::join`], to be reached at `addr`.
    pub async fn join_at(by: &Self, role: Role, addr: SocketAddr) -> Self {
        let (dir, membership, keys, listener) = Self::admitted(by, role, addr).await;
        let start = match role {
            Role::Manager => ManagerStart::Join { listener },
            Role::Worker => ManagerStart::None,
        };
        Self::start(dir, FakeRuntime::default(), membership, keys, start).await
    }

    /// A node that was let in, and whose daemon was killed at that moment.
    pub async fn let_in(by: &Self, role: Role) -> Stopped {
        let (dir, ..) = Self::admitted(by, role, own_loopback(0)).await;
        Stopped { dir, runtime: FakeRuntime::default() }
    }

    async fn admitted(by: &Self, role: Role, addr: SocketAddr) -> (TempDir, Membership, Keys, TcpListener) {
        let dir = memory_dir();
        let state = StateDir::new(dir.path().to_owned());
        let listener = TcpListener::bind(addr).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let Joined { membership, identity, trust, .. } = Self::apply(by, role, addr).await.unwrap();
        assert_eq!(membership.role, role);
        state.identity().save_trust(&trust).unwrap();
        let keys = Keys::joined(state.identity(), identity).unwrap();
        state.save(&membership).unwrap();
        (dir, membership, keys, listener)
    }

    /// Asks to be let in, to be reached at `addr` as a manager.
    pub async fn apply(by: &Self, role: Role, addr: SocketAddr) -> Result<Joined, DaemonError> {
        let number = u8::try_from(by.store().nodes().count()).unwrap();
        let application = JoinClient {
            runtime: meshd::runtime_choice::NodeRuntime::Native,
            remotes: vec![by.membership_file.now().manager_addr().to_string()],
            token: by.token(role),
            addresses: Addresses {
                listen: addr,
                advertise: addr.ip(),
                advertise_port: addr.port(),
                data_path: [192, 0, 2, 11 + number].into(),
            },
            unheard: None,
            availability: Availability::Active,
            back: None,
        };
        application.run(drop).await
    }

    async fn start(
        dir: TempDir,
        runtime: FakeRuntime,
        membership: Membership,
        keys: Keys,
        start: ManagerStart,
    ) -> Self {
        let state = StateDir::new(dir.path().to_owned());
        let tls = ReloadableTls::new(&keys.identity(), state.identity().load_trust().unwrap()).unwrap();
        let membership_file = MembershipFile::new(state.clone(), membership.clone());
        let managers = KnownManagers::new(membership.managers.clone());
        let api = RemoteApi::default();
        let place = NodeContext {
            state: state.clone(),
            membership_file: membership_file.clone(),
            tls: tls.clone(),
            keys: keys.clone(),
            managers: managers.clone(),
            api: api.clone(),
            raft: raft_parameters(),
        };
        let lifecycle = ManagerLifecycle::open(place, start).await.unwrap();
        let (agent, inbox) = channel();
        let (told, session_state) = watch::channel(SessionState::Lost { error: String::new() });
        let (end, ends) = watch::channel(None);
        let file = SavedStateFile::new(dir.path().join("view"));
        let saved = file.load().unwrap();
        let settings = SessionSettings {
            node: membership.node,
            tls: tls.clone(),
            advertise_addr: membership.advertise_addr,
            data_path_addr: membership.data_path_addr,
            outbox: agent.outbox.clone(),
            events: agent.events.clone(),
            requests: super::no_requests(),
            channel: watch::Sender::default(),
            image_channel: watch::Sender::default(),
        };
        let known = managers.clone();
        let session = tokio::spawn(async move { session::keep(settings, &saved, known, told, ends).await });
        tokio::spawn(membership_file.clone().remember(managers.watch()));
        tokio::spawn(membership_file.clone().follow(agent.role_spec.clone()));
        let facts = super::facts(membership.node, "m", membership.data_path_addr);
        let network = FakeNetwork::new(runtime.journal());
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let listening = LostNodeListener {
            membership_file: membership_file.clone(),
            tls: tls.clone(),
            managers: managers.clone(),
        };
        tokio::spawn(listening.run(session_state.clone(), stopping.clone()));
        let renewing = CertificateRenewer {
            keys: keys.clone(),
            files: state.identity(),
            tls,
            managers: managers.watch(),
            role_spec: agent.role_spec.clone(),
            phase: lifecycle.phase(),
            clock: system_clock(),
            told: None,
        };
        tokio::spawn(renewing.run(stopping.clone()));
        agent::start(facts, Arc::new(runtime.clone()), None, network, file, inbox, stopping).await.unwrap();
        Self { dir, lifecycle, membership_file, keys, runtime, api, stop, end, session, state: session_state }
    }

    /// As after a SIGTERM.
    pub async fn stop(self) -> Stopped {
        let Self { dir, lifecycle, runtime, stop, end, session, .. } = self;
        end.send_replace(Some(CloseReason::Restart));
        session.await.unwrap();
        stop.cancel();
        lifecycle.end().await;
        Stopped { dir, runtime }
    }

    pub fn node(&self) -> NodeId {
        self.membership_file.now().node
    }

    pub fn raft_file(&self) -> PathBuf {
        StateDir::new(self.dir.path().to_owned()).raft_file()
    }

    pub fn raft_id(&self) -> u64 {
        self.membership_file.now().raft_id.unwrap()
    }

    /// Its store, which it has when it is a manager.
    pub fn raft(&self) -> Raft {
        self.lifecycle.serving().expect("a manager").raft
    }

    pub fn store(&self) -> Store {
        self.raft().store()
    }

    pub fn token(&self, role: Role) -> JoinToken {
        let store = self.store();
        let cluster = store.cluster().unwrap();
        let secret = match role {
            Role::Worker => &cluster.worker_token,
            Role::Manager => &cluster.manager_token,
        };
        let trust = TrustBundle::from_pem(&cluster.trust).unwrap();
        let root = trust.roots().next().unwrap().digest();
        JoinToken { root, secret: secret.expose().parse().unwrap() }
    }

    /// Waits until it is a manager.
    pub async fn manager_settled(&self) {
        self.wait_phase("the manager", |phase| matches!(phase, ManagerPhase::Active(_))).await;
    }

    /// Waits until it is none, with nothing left of it.
    pub async fn vacant(&self) {
        let mut membership_file = self.membership_file.watch();
        let laid_down = membership_file.wait_for(|now| now.role == Role::Worker && now.raft_id.is_none());
        drop(timeout(PATIENCE, laid_down).await.expect("it is a manager still").unwrap());
        assert!(matches!(*self.lifecycle.phase().borrow(), ManagerPhase::None));
        assert!(!self.raft_file().exists());
    }

    pub async fn wait_phase(&self, what: &str, is: impl Fn(&ManagerPhase) -> bool) {
        let mut phase = self.lifecycle.phase();
        let waited = timeout(PATIENCE, phase.wait_for(|phase| is(phase))).await;
        drop(waited.unwrap_or_else(|_| panic!("no {what}")).unwrap());
    }

    /// Waits until its raft is so.
    pub async fn wait_role(&self, what: &str, is: impl Fn(&RaftStatus) -> bool) -> RaftStatus {
        let mut role = self.raft().status();
        let waited = timeout(PATIENCE, role.wait_for(|role| is(role))).await;
        waited.unwrap_or_else(|_| panic!("no {what}")).unwrap().clone()
    }

    pub async fn leads(&self) {
        self.wait_role("leader", RaftStatus::is_leader).await;
    }

    /// Waits until its store is so.
    pub async fn wait<T>(&self, what: &str, look: impl Fn(&Store) -> Option<T>) -> T {
        let raft = self.raft();
        let mut changes = raft.commits();
        let looked = timeout(PATIENCE, async {
            loop {
                if let Some(found) = look(&raft.store()) {
                    return found;
                }
                changes.recv().await.unwrap();
            }
        });
        let Ok(found) = looked.await else {
            panic!("no {what}: {:#?}", raft.store().nodes().collect::<Vec<_>>());
        };
        found
    }

    /// Waits until exactly these vote.
    pub async fn wait_voters(&self, voters: &[u64]) {
        let mut members = self.raft().members();
        let mut wanted = voters.to_vec();
        wanted.sort_unstable();
        let so = members.wait_for(|members| !members.is_joint() && members.voters().iter().eq(&wanted));
        let outcome = timeout(PATIENCE, so).await.map(drop);
        assert!(outcome.is_ok(), "{wanted:?} do not vote: {:?}", self.raft().members().borrow());
    }

    /// The way to the manager that leads, which it has when it is a manager.
    pub fn leader_client(&self) -> LeaderClient {
        self.lifecycle.serving().expect("a manager").leader_client
    }

    /// Where managers reach it.
    pub fn addr(&self) -> SocketAddr {
        self.membership_file.now().manager_addr()
    }

    /// Waits until a manager serves it, and tells which and whether it went on from what it had.
    pub async fn open(&self) -> (SocketAddr, bool) {
        self.open_not_at(None).await
    }

    /// As [`Self::open`], for any manager but this one.
    pub async fn open_not_at(&self, left: Option<SocketAddr>) -> (SocketAddr, bool) {
        let mut state = self.state.clone();
        let open = |state: &SessionState| matches!(state, SessionState::Open { manager, .. } if Some(*manager) != left);
        match &*timeout(PATIENCE, state.wait_for(open)).await.expect("no session").unwrap() {
            SessionState::Open { manager, resumed } => (*manager, *resumed),
            SessionState::Lost { .. } => unreachable!(),
        }
    }

    pub async fn served(&self) {
        let mut state = self.state.clone();
        let open = state.wait_for(SessionState::is_open);
        drop(timeout(PATIENCE, open).await.unwrap().unwrap());
    }
}

impl Stopped {
    /// A copy of its disk as it is now.
    pub fn copy(&self) -> TempDir {
        let copy = memory_dir();
        let from = self.dir.path().join(".");
        let copied = Command::new("cp").arg("-a").args([&from, copy.path()]).status().unwrap();
        assert!(copied.success());
        copy
    }

    /// Its disk is put back from a copy.
    pub fn put_back(self, copy: TempDir) -> Self {
        Self { dir: copy, ..self }
    }

    /// It will be reached at another port from now on.
    pub async fn move_away(&self) -> SocketAddr {
        let state = StateDir::new(self.dir.path().to_owned());
        let free = TcpListener::bind(own_loopback(0)).await.unwrap();
        let addr = free.local_addr().unwrap();
        let membership = state.load().unwrap().unwrap();
        let moved = Membership { listen_addr: addr, advertise_port: Some(addr.port()), ..membership };
        state.save(&moved).unwrap();
        addr
    }

    /// It was assigned no other managers than these before it stopped.
    pub fn knows_only(&self, managers: &[SocketAddr]) {
        let state = StateDir::new(self.dir.path().to_owned());
        let membership = state.load().unwrap().unwrap();
        state.save(&Membership { managers: managers.to_vec(), ..membership }).unwrap();
    }

    pub fn addr(&self) -> SocketAddr {
        StateDir::new(self.dir.path().to_owned()).load().unwrap().unwrap().manager_addr()
    }

    pub fn raft_file(&self) -> PathBuf {
        StateDir::new(self.dir.path().to_owned()).raft_file()
    }

    pub fn node(&self) -> NodeId {
        StateDir::new(self.dir.path().to_owned()).load().unwrap().unwrap().node
    }

    pub async fn start(self) -> Node {
        let state = StateDir::new(self.dir.path().to_owned());
        let membership = state.load().unwrap().unwrap();
        let Stored::Open(keys) = Keys::load(state.identity()).unwrap() else { panic!("locked") };
        Node::start(self.dir, self.runtime, membership, keys, ManagerStart::Reopen).await
    }
}

/// The node that leads, of those that are managers.
pub async fn leader<'a>(nodes: &[&'a Node]) -> &'a Node {
    let found = timeout(PATIENCE, async {
        loop {
            if let Some(leader) = nodes.iter().find(|node| node.raft().status().borrow().is_leader()) {
                return *leader;
            }
            let mut roles: Vec<_> = nodes.iter().map(|node| node.raft().status()).collect();
            let changed = roles.iter_mut().map(|role| Box::pin(role.changed()));
            let (_, _, _) = futures_util::future::select_all(changed).await;
        }
    });
    found.await.expect("nobody leads")
}

/// Three managers; the first leads.
pub async fn three() -> [Node; 3] {
    let first = Node::found().await;
    let second = Node::join(&first, Role::Manager).await;
    second.manager_settled().await;
    let third = Node::join(&first, Role::Manager).await;
    third.manager_settled().await;
    [first, second, third]
}
