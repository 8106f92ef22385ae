//! Tests of certificate renewal, role changes, root rotation and expiry, over real TLS and with an adjustable clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use mesh_core::command::{begin_root_rotation, update_node};
use mesh_identity::files::IdentityDir;
use mesh_identity::tls::NodeIdentity;
use mesh_identity::{
    CertificateRequest, JoinToken, NODE_CERTIFICATE_VALIDITY, ReloadableTls, RootDigest, TrustBundle,
};
use mesh_manager::jobs::root_rotation;
use mesh_manager::rpc_services::certificates;
use mesh_model::assignment::NodeRoleSpec;
use mesh_model::id::NodeId;
use mesh_model::spec::{NodeSpec, Role};
use mesh_rpc::clock::now;
use mesh_rpc::proto::RenewRequest;
use meshd::certificate_renewer::{CertificateRenewer, StepError};
use meshd::error::DaemonError;
use meshd::join_client::JoinClient;
use meshd::keys::{Keys, Stored};
use meshd::manager_lifecycle::ManagerPhase;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::common::{Cluster, TEST_TIMEOUT, commit_change, node};

/// A node that runs only its certificate renewer.
struct Node {
    renewing: CertificateRenewer,
    tls: ReloadableTls,
    /// Offset of the node's clock from the system clock, in seconds.
    ahead: Arc<AtomicU64>,
    role_spec: watch::Sender<Option<NodeRoleSpec>>,
    _phase: watch::Sender<ManagerPhase>,
    dir: TempDir,
}

impl Node {
    async fn join(cluster: &Cluster) -> Self {
        let admission = cluster
            .join_client(cluster.token(Role::Worker))
            .run(drop)
            .await
            .unwrap();
        let tls = ReloadableTls::new(&admission.identity, admission.trust.clone()).unwrap();
        Self::of(cluster, admission.identity, tls, ManagerPhase::None)
    }

    /// Creates a `Node` that has the identity of the cluster's manager, so that a test can renew the manager's
    /// certificate.
    fn manager(cluster: &Cluster) -> Self {
        Self::of(
            cluster,
            cluster.identity().clone(),
            cluster.tls().clone(),
            ManagerPhase::Joining { error: String::new() },
        )
    }

    fn of(cluster: &Cluster, identity: NodeIdentity, tls: ReloadableTls, phase: ManagerPhase) -> Self {
        let dir = crate::common::memory_dir();
        let files = IdentityDir::new(dir.path().to_owned());
        files.save_trust(&tls.trusted()).unwrap();
        let keys = Keys::joined(files.clone(), identity).unwrap();
        let (role_spec, role_spec_seen) = watch::channel(None);
        let known = mesh_rpc::known_managers::KnownManagers::new(vec![cluster.addr()]);
        let (phase, phase_rx) = watch::channel(phase);
        let ahead = Arc::new(AtomicU64::new(0));
        let clock = Arc::clone(&ahead);
        let renewing = CertificateRenewer {
            keys,
            files,
            tls: tls.clone(),
            managers: known,
            role_spec: role_spec_seen,
            phase: phase_rx,
            clock: Arc::new(move || SystemTime::now() + Duration::from_secs(clock.load(Ordering::SeqCst))),
            reported_pem: None,
        };
        Self {
            renewing,
            tls,
            ahead,
            role_spec,
            _phase: phase,
            dir,
        }
    }

    fn id(&self) -> NodeId {
        self.tls.own().node
    }

    /// Sets the node's clock ahead of the system time by `fraction` of the certificate's validity period. This does not
    /// wake the background task that renews the certificate.
    fn set_clock_ahead(&self, fraction: f64) {
        let ahead = NODE_CERTIFICATE_VALIDITY.mul_f64(fraction).as_secs();
        self.ahead.store(ahead, Ordering::SeqCst);
    }

    /// Sends the node's desired role and the trusted root certificates to its certificate renewer. In production, the
    /// node's session with a manager does this.
    fn sync_role_spec(&self, cluster: &Cluster) {
        let store = cluster.raft().store();
        let made = store.cluster().unwrap();
        let role = store.node(self.id()).unwrap().spec.role;
        let role_spec = NodeRoleSpec {
            role,
            trust: made.trust.clone(),
            signer: made.signer,
            ..NodeRoleSpec::default()
        };
        self.role_spec.send_replace(Some(role_spec));
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        self.renewing.step().await
    }

    /// Loads the node's identity from disk, as a restarted daemon would.
    fn persisted_identity(&self) -> NodeIdentity {
        match Keys::load(IdentityDir::new(self.dir.path().to_owned())).unwrap() {
            Stored::Open(keys) => keys.identity(),
            Stored::Locked(_) => panic!("expected unlocked keys"),
        }
    }

    fn issuer(&self, cluster: &Cluster) -> RootDigest {
        RootDigest(cluster.raft().store().node(self.id()).unwrap().issuer)
    }
}

/// Asserts that the node can connect to the manager and complete an RPC with its current certificate and roots.
async fn assert_served(node: &Node) {
    let mut fresh = CertificateRenewer {
        reported_pem: None,
        ..copy(&node.renewing)
    };
    fresh.role_spec = watch::channel(node.role_spec.borrow().clone()).1;
    let served = fresh.step().await;
    assert!(served.is_ok(), "{}: {}", node.id(), served.unwrap_err());
}

fn copy(renewing: &CertificateRenewer) -> CertificateRenewer {
    let CertificateRenewer {
        keys,
        files,
        tls,
        managers,
        role_spec,
        phase,
        clock,
        reported_pem,
    } = renewing;
    CertificateRenewer {
        keys: keys.clone(),
        files: files.clone(),
        tls: tls.clone(),
        managers: managers.clone(),
        role_spec: role_spec.clone(),
        phase: phase.clone(),
        clock: Arc::clone(clock),
        reported_pem: reported_pem.clone(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aging_certificate_is_renewed_and_persisted() {
    let cluster = Cluster::start().await;
    let mut node = Node::join(&cluster).await;
    let first = node.persisted_identity();
    node.sync_role_spec(&cluster);
    let wait = node.step().await.unwrap();
    assert!(wait > Duration::ZERO);
    assert_eq!(node.persisted_identity().certificate(), first.certificate());
    node.set_clock_ahead(0.81);
    node.step().await.unwrap();
    let second = node.persisted_identity();
    assert_ne!(second.certificate(), first.certificate());
    let (was, is) = (first.peer(), second.peer());
    assert_eq!((is.node, is.role, node.tls.own()), (was.node, was.role, *is));
    node.set_clock_ahead(0.0);
    assert_served(&node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_role_follows_promotion_and_demotion() {
    let cluster = Cluster::start().await;
    let mut node = Node::join(&cluster).await;
    for role in [Role::Manager, Role::Worker] {
        commit_change(cluster.raft(), |store| {
            let known = store.node(node.id()).unwrap();
            let spec = NodeSpec {
                role,
                ..known.spec.clone()
            };
            update_node(store, known.id, known.meta.version, spec, &[1].into(), now())
        })
        .await;
        node.sync_role_spec(&cluster);
        node.step().await.unwrap();
        assert_eq!(
            (node.tls.own().role, node.persisted_identity().peer().role),
            (role, role)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_promotion_certificate_cannot_be_used_to_renew_or_rejoin() {
    let cluster = Cluster::start().await;
    let (csr, subject) = (
        CertificateRequest::create().unwrap(),
        (cluster.identity().peer().node, Role::Worker, cluster.id()),
    );
    let old = cluster.authority().issue(
        &csr.request_pem,
        subject,
        SystemTime::now(),
        NODE_CERTIFICATE_VALIDITY,
    );
    let identity = NodeIdentity::new(&old.unwrap(), &csr.key_pem).unwrap();
    let tls = ReloadableTls::new(&identity, cluster.trust().clone()).unwrap();
    let mut thief = Node::of(&cluster, identity, tls.clone(), ManagerPhase::None);
    thief.sync_role_spec(&cluster);
    let renewal = thief.step().await.unwrap_err().to_string();
    assert!(renewal.contains("requires a manager certificate"), "{renewal}");
    let mut rejoin = cluster.join_client(cluster.token(Role::Worker));
    rejoin.expired_identity = Some(tls);
    let refused = rejoin.run(drop).await.err().unwrap().to_string();
    assert!(refused.contains("requires a manager certificate"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_cannot_renew_certificate() {
    let cluster = Cluster::start().await;
    let mut node = Node::join(&cluster).await;
    node.sync_role_spec(&cluster);
    cluster.remove_node(node.id()).await;
    node.set_clock_ahead(0.9);
    let refused = node.step().await.unwrap_err();
    assert!(refused.to_string().contains("was removed"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_can_connect_throughout_root_rotation() {
    let cluster = Cluster::start().await;
    let mut nodes = vec![
        Node::manager(&cluster),
        Node::join(&cluster).await,
        Node::join(&cluster).await,
    ];
    let old = cluster.trust().join_token_root();
    let store = cluster.raft().store();
    let root = root_rotation::new_root(store.cluster().unwrap(), SystemTime::now()).unwrap();
    let new = RootDigest(root.signer);
    commit_change(cluster.raft(), |store| {
        begin_root_rotation(store, root.clone(), now())
    })
    .await;
    assert_eq!(
        cluster.token(Role::Worker).root,
        old,
        "tokens must use the old root until the rotation completes"
    );
    // Renew the nodes' certificates one at a time, starting with a worker (`nodes[1]`). That worker must then connect
    // with its new certificate while the manager (`nodes[0]`) still trusts only the old root CA.
    for renewing in [1, 0, 2] {
        for node in &nodes {
            assert_served(node).await;
        }
        let joined = cluster
            .join_client(cluster.token(Role::Worker))
            .run(drop)
            .await
            .unwrap();
        assert_eq!(joined.trust.roots().count(), 2);
        cluster.remove_node(joined.membership.node).await;

        let node = &mut nodes[renewing];
        node.sync_role_spec(&cluster);
        node.step().await.unwrap();
        assert_eq!(
            (node.issuer(&cluster), node.tls.trusted().roots().count()),
            (new, 2)
        );
    }
    // Wait for the leader to finish the root CA rotation by removing the old root certificate from the trust bundle.
    cluster
        .wait("completed root rotation", |store| {
            (!store.cluster().unwrap().trust.contains(&pem_of(&cluster, old))).then_some(())
        })
        .await;
    assert_eq!(cluster.token(Role::Worker).root, new);
    for index in [2, 0, 1] {
        for node in &nodes {
            assert_served(node).await;
        }
        nodes[index].sync_role_spec(&cluster);
        nodes[index].step().await.unwrap();
        assert_eq!(nodes[index].tls.trusted().roots().count(), 1);
    }
    for node in &nodes {
        assert_served(node).await;
    }
    let joined = cluster
        .join_client(cluster.token(Role::Worker))
        .run(drop)
        .await
        .unwrap();
    assert_eq!(joined.trust.join_token_root(), new);
    let late = JoinToken {
        root: old,
        ..cluster.token(Role::Worker)
    };
    let refused = cluster.join_client(late).run(drop).await.unwrap_err();
    assert!(
        refused.to_string().contains("does not match fingerprint"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_rotation_revokes_both_join_tokens() {
    let cluster = Cluster::start().await;
    let old_tokens = [Role::Worker, Role::Manager].map(|role| cluster.token(role));
    let store = cluster.raft().store();
    let root = root_rotation::new_root(store.cluster().unwrap(), SystemTime::now()).unwrap();
    commit_change(cluster.raft(), |store| {
        begin_root_rotation(store, root.clone(), now())
    })
    .await;
    for token in old_tokens {
        let refused = cluster.join_client(token).run(drop).await.unwrap_err();
        assert!(
            refused.to_string().contains("A valid join token is necessary"),
            "{refused}"
        );
    }
    assert!(
        !cluster
            .token(Role::Worker)
            .secret
            .matches(&cluster.token(Role::Manager).secret)
    );
}

/// The test only starts the root rotation in the store. The nodes must then renew their certificates and complete the
/// rotation by themselves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_rotation_completes_automatically_with_three_managers() {
    let first = node::Node::bootstrap().await;
    let second = node::Node::join(&first, Role::Manager).await;
    second.wait_until_manager().await;
    let third = node::Node::join(&first, Role::Manager).await;
    third.wait_until_manager().await;
    let worker = node::Node::join(&first, Role::Worker).await;
    worker.served().await;
    let managers = [&first, &second, &third];
    let leads = node::leader(&managers).await;
    let store = leads.store();
    let root = root_rotation::new_root(store.cluster().unwrap(), SystemTime::now()).unwrap();
    let new = RootDigest(root.signer);
    commit_change(&leads.raft(), |store| {
        begin_root_rotation(store, root.clone(), now())
    })
    .await;
    let over = |store: &mesh_core::store::Store| {
        let trust = TrustBundle::from_pem(&store.cluster().unwrap().trust).unwrap();
        (trust.roots().count() == 1 && trust.join_token_root() == new).then_some(trust)
    };
    for manager in managers {
        let trust = manager.wait("trust bundle with only the new root", over).await;
        for node in [&first, &second, &third, &worker] {
            let issuer = trust.issuer_of(node.keys.identity().certificate()).unwrap();
            assert_eq!(issuer, Some(new), "{}", node.node());
        }
    }
    // Restart two nodes to check that new connections work with the new certificates.
    let stopped = [worker.stop().await, second.stop().await];
    for stopped in stopped {
        stopped.start().await.served().await;
    }
}

/// The clocks of all nodes jump forward by 80 days, every node renews its certificate, and the clocks are corrected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_recovers_from_certificates_that_are_not_yet_valid() {
    let manager = node::Node::bootstrap().await;
    let worker = node::Node::join(&manager, Role::Worker).await;
    worker.served().await;
    let (store, future) = (manager.store(), SystemTime::now() + Duration::from_hours(80 * 24));
    for node in [&manager, &worker] {
        let csr = CertificateRequest::create().unwrap();
        let request = RenewRequest {
            certificate_request: csr.request_pem,
        };
        let issued = certificates::renew(&store, node.node(), &request, future).unwrap();
        node.keys
            .renew(NodeIdentity::new(&issued.certificate, &csr.key_pem).unwrap())
            .unwrap();
    }
    // Restart both nodes, so that they load the certificates and open new connections.
    let (worker, manager) = (worker.stop().await, manager.stop().await);
    let (manager, worker) = (manager.start().await, worker.start().await);
    for node in [&manager, &worker] {
        node.served().await;
        assert_eq!(
            node.keys
                .identity()
                .peer()
                .check_validity(SystemTime::now().into()),
            Ok(())
        );
    }
}

/// Looks up a root certificate in the cluster's trust bundle by its digest, `root`. Returns the certificate as PEM.
fn pem_of(cluster: &Cluster, root: RootDigest) -> String {
    cluster.trust().root(root).unwrap().pem().to_owned()
}

/// Returns a TLS identity for `node` with a certificate that expired two hours ago.
fn expired_tls(cluster: &Cluster, node: NodeId) -> ReloadableTls {
    let csr = CertificateRequest::create().unwrap();
    let subject = (node, Role::Worker, cluster.id());
    let made = SystemTime::now() - Duration::from_hours(4);
    let certificate = cluster
        .authority()
        .issue(&csr.request_pem, subject, made, Duration::from_hours(2))
        .unwrap();
    let identity = NodeIdentity::new(&certificate, &csr.key_pem).unwrap();
    ReloadableTls::new(&identity, cluster.trust().clone()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_expired_certificate_rejoins_with_same_id() {
    let cluster = Cluster::start().await;
    let node = Node::join(&cluster).await;
    let tls = expired_tls(&cluster, node.id());
    let mut away = Node {
        tls: tls.clone(),
        renewing: CertificateRenewer {
            tls: tls.clone(),
            ..node.renewing
        },
        ..node
    };
    away.sync_role_spec(&cluster);
    away.set_clock_ahead(0.9);
    let refused = away.step().await.unwrap_err().to_string();
    for expected in [
        "certificate expired at",
        "swarm join --token",
        &tls.own().expires_at().to_string(),
    ] {
        assert!(refused.contains(expected), "{refused}");
    }

    let expired_identity = Some(tls.clone());
    let wrong = JoinToken {
        secret: mesh_identity::TokenSecret::from_random(1),
        ..cluster.token(Role::Worker)
    };
    let join_client = JoinClient {
        expired_identity,
        ..cluster.join_client(wrong)
    };
    let error = join_client.run(drop).await.unwrap_err();
    assert!(
        error.to_string().contains("A valid join token is necessary"),
        "{error}"
    );

    let nodes = cluster.raft().store().nodes().count();
    let join_client = JoinClient {
        token: cluster.token(Role::Worker),
        ..join_client
    };
    let rejoined = tokio::time::timeout(TEST_TIMEOUT, join_client.run(drop))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(rejoined.membership.node, away.id());
    assert!(rejoined.identity.peer().expires_at() > tls.own().expires_at());
    assert_eq!(cluster.raft().store().nodes().count(), nodes);

    // A node whose certificate has expired cannot rejoin once it has been removed from the cluster.
    cluster.remove_node(away.id()).await;
    let error = join_client.run(drop).await.unwrap_err();
    assert!(matches!(&error, DaemonError::JoinRefused { .. }), "{error}");
    assert!(error.to_string().contains("was removed"), "{error}");
}
