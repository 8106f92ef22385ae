//! Tests of key persistence, autolock and data key rotation.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use mesh_core::command::{InitCluster, JoinNode, UpdateCluster, init_cluster, update_cluster};
use mesh_core::store::Store;
use mesh_identity::{CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY};
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::object::NodeDescription;
use mesh_model::secret::SecretString;
use mesh_model::spec::{ClusterSpec, NodeSpec, Role};
use mesh_model::time::Timestamp;
use mesh_raft::RaftConfig;
use mesh_raft::disk::Encryption;

use super::*;

const TOKEN: &str = "a-token-that-nobody-may-read";

fn identity(role: Role) -> NodeIdentity {
    let (node, cluster) = (NodeId::from_bits(1), ClusterId::from_bits(2));
    let authority = CertificateAuthority::create(cluster, SystemTime::now()).unwrap();
    let csr = CertificateRequest::create().unwrap();
    let subject = (node, role, cluster);
    let certificate = authority
        .issue(
            &csr.request_pem,
            subject,
            SystemTime::now(),
            NODE_CERTIFICATE_VALIDITY,
        )
        .unwrap();
    NodeIdentity::new(&certificate, &csr.key_pem).unwrap()
}

fn files(dir: &Path) -> IdentityDir {
    IdentityDir::new(dir.join("identity"))
}

fn unlock_key() -> UnlockKey {
    UnlockKey::new(&mut SystemEntropy)
}

fn open(dir: &Path) -> Keys {
    match Keys::load(files(dir)).unwrap() {
        Stored::Open(keys) => keys,
        Stored::Locked(_) => panic!("expected unlocked keys"),
    }
}

fn locked(dir: &Path) -> LockedKeys {
    match Keys::load(files(dir)).unwrap() {
        Stored::Locked(keys) => keys,
        Stored::Open(_) => panic!("expected locked keys"),
    }
}

fn same(one: &Keys, other: &Keys) -> bool {
    one.identity().to_pem() == other.identity().to_pem()
        && one.open_state_keys().unwrap() == other.open_state_keys().unwrap()
}

/// Searches the files below `dir` for any of `texts` in plaintext, and describes the first match.
fn find_plaintext(dir: &Path, texts: &[&str]) -> Option<String> {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if let Some(found) = find_plaintext(&path, texts) {
                return Some(found);
            }
            continue;
        }
        let bytes = fs::read(&path).unwrap();
        let has = |text: &&&str| bytes.windows(text.len()).any(|part| part == text.as_bytes());
        if let Some(text) = texts.iter().find(has) {
            return Some(format!("{text:?} in {}", path.display()));
        }
    }
    None
}

#[test]
fn locked_keys_open_only_with_current_unlock_key() {
    let dir = tempfile::tempdir().unwrap();
    let (identity, unlock) = (identity(Role::Manager), unlock_key());
    let keys = Keys::for_first_manager(files(dir.path()), identity.clone(), unlock.clone(), true).unwrap();
    let stored = locked(dir.path());
    let wrong = stored.unlock(&unlock_key()).map(drop).unwrap_err();
    assert!(
        matches!(wrong, IdentityError::Lock(LockError::WrongKey)),
        "{wrong}"
    );
    assert!(same(&stored.unlock(&unlock).unwrap(), &keys));
    let secrets = [
        "PRIVATE KEY",
        &identity.to_pem()[identity.to_pem().len() - 80..][..40],
    ];
    assert_eq!(find_plaintext(dir.path(), &secrets), None);

    assert!(
        !keys.relock(&unlock, false).unwrap(),
        "relocking with the same unlock key must not rotate the data key"
    );
    assert!(same(&open(dir.path()), &keys));
    assert!(keys.relock(&unlock_key(), true).unwrap());
    let refused = locked(dir.path()).unlock(&unlock).map(drop);
    assert!(refused.is_err(), "the old unlock key must be rejected");
}

#[test]
fn node_certificate_is_persisted_when_node_is_promoted_or_demoted() {
    let dir = tempfile::tempdir().unwrap();
    let keys = Keys::joined(files(dir.path()), identity(Role::Worker)).unwrap();
    let manager = identity(Role::Manager);
    keys.renew(manager.clone()).unwrap();
    assert_eq!(open(dir.path()).identity().to_pem(), manager.to_pem());
    let raft = keys.open_state_keys().unwrap();
    assert_eq!(
        keys.open_state_keys().unwrap(),
        raft,
        "the data keys must be created only once"
    );
    assert!(same(&open(dir.path()), &keys));

    let renewed = identity(Role::Manager);
    keys.renew(renewed.clone()).unwrap();
    assert_eq!(open(dir.path()).identity().to_pem(), renewed.to_pem());
    keys.forget_state_keys().unwrap();
    keys.forget_state_keys().unwrap();
    let worker = open(dir.path());
    assert_eq!(worker.identity().to_pem(), renewed.to_pem());
    assert!(
        worker.open_state_keys().unwrap() != raft,
        "deleted data keys must not be reused"
    );
}

fn first_manager(dir: &Path, unlock: &UnlockKey) -> (Keys, RaftConfig) {
    let keys = Keys::for_first_manager(files(dir), identity(Role::Manager), unlock.clone(), false).unwrap();
    let encryption = Encryption::Encrypted(keys.open_state_keys().unwrap());
    (
        keys,
        RaftConfig {
            encryption,
            ..RaftConfig::new(dir.join("state.redb"), 1, 1)
        },
    )
}

fn first(unlock: &UnlockKey) -> mesh_core::store::Transaction {
    let node = JoinNode {
        id: NodeId::from_bits(1),
        spec: NodeSpec {
            role: Role::Manager,
            ..NodeSpec::default()
        },
        description: NodeDescription {
            hostname: "m1".into(),
            ..NodeDescription::default()
        },
        addr: [192, 0, 2, 11].into(),
        data_path_addr: [192, 0, 2, 11].into(),
        source: None,
        manager: None,
        issuer: [1; 32],
    };
    let init = InitCluster {
        id: ClusterId::from_bits(2),
        spec: ClusterSpec::default(),
        trust: String::new(),
        signer: [1; 32],
        signing_key: SecretString::default(),
        worker_token: SecretString::new(TOKEN),
        manager_token: SecretString::default(),
        unlock_key: SecretString::new(unlock.to_string()),
        node,
    };
    init_cluster(&Store::default(), init, Timestamp::default(), &mut SystemEntropy).unwrap()
}

async fn change(raft: &Raft, unlock: Option<&UnlockKey>, autolock: bool) -> Arc<Cluster> {
    let store = raft.store();
    let cluster = store.cluster().unwrap();
    let request = UpdateCluster {
        version: cluster.meta.version,
        spec: Some(ClusterSpec {
            autolock,
            ..cluster.spec.clone()
        }),
        unlock_key: unlock.map(|key| SecretString::new(key.to_string())),
        ..UpdateCluster::default()
    };
    raft.propose(update_cluster(&store, request, Timestamp::default()).unwrap())
        .await
        .unwrap();
    raft.store().cluster().unwrap().clone()
}

#[tokio::test]
async fn unlock_key_rotation_replaces_data_key() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (unlock_key(), unlock_key());
    let (keys, config) = first_manager(dir.path(), &old);
    let raft = Raft::bootstrap(config.clone(), first(&old)).await.unwrap();
    let before = keys.open_state_keys().unwrap();

    let cluster = change(&raft, None, true).await;
    keys.reconcile(&cluster, &raft).await.unwrap();
    assert!(locked(dir.path()).unlock(&old).is_ok());
    assert_eq!(
        keys.open_state_keys().unwrap(),
        before,
        "enabling autolock must not rotate the data key"
    );

    let cluster = change(&raft, Some(&new), true).await;
    keys.reconcile(&cluster, &raft).await.unwrap();
    assert!(locked(dir.path()).unlock(&old).is_err());
    let opened = locked(dir.path()).unlock(&new).unwrap();
    assert!(
        same(&opened, &keys) && keys.rotating().is_none(),
        "the old data key must be retired"
    );
    raft.shutdown().await;
    assert!(
        Raft::open(config.clone()).await.is_err(),
        "the old data key must not decrypt the Raft state"
    );
    let encryption = Encryption::Encrypted(opened.open_state_keys().unwrap());
    let raft = Raft::open(RaftConfig { encryption, ..config }).await.unwrap();
    assert_eq!(raft.store().cluster().unwrap().worker_token.expose(), TOKEN);
    raft.shutdown().await;
    assert_eq!(
        find_plaintext(dir.path(), &[TOKEN, "PRIVATE KEY", &new.to_string()]),
        None
    );
}

#[tokio::test]
async fn interrupted_data_key_rotation_resumes_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (unlock_key(), unlock_key());
    let (keys, config) = first_manager(dir.path(), &old);
    let raft = Raft::bootstrap(config.clone(), first(&old)).await.unwrap();
    let cluster = change(&raft, Some(&new), false).await;
    assert!(keys.relock(&new, false).unwrap());
    // Simulate a crash during the rotation of the data key, which encrypts the Raft state. The state is still encrypted
    // with the old key, and the key file holds both the old and the new key.
    raft.shutdown().await;
    let keys = open(dir.path());
    let encryption = Encryption::Encrypted(keys.open_state_keys().unwrap());
    let raft = Raft::open(RaftConfig {
        encryption,
        ..config.clone()
    })
    .await
    .unwrap();
    assert!(keys.rotating().is_some());
    keys.reconcile(&cluster, &raft).await.unwrap();
    raft.shutdown().await;
    assert!(keys.rotating().is_none());
    let encryption = Encryption::Encrypted(open(dir.path()).open_state_keys().unwrap());
    Raft::open(RaftConfig { encryption, ..config })
        .await
        .unwrap()
        .shutdown()
        .await;
}

#[tokio::test]
async fn outdated_cluster_state_does_not_disable_autolock() {
    let dir = tempfile::tempdir().unwrap();
    let (stale_key, now) = (unlock_key(), unlock_key());
    let keys =
        Keys::for_first_manager(files(dir.path()), identity(Role::Manager), now.clone(), true).unwrap();
    let encryption = Encryption::Encrypted(keys.open_state_keys().unwrap());
    // Simulate a restarted manager with an outdated copy of the cluster state, in which autolock is disabled. The only
    // other Raft voter is unreachable, so the manager cannot learn the current autolock setting.
    let config = RaftConfig {
        encryption,
        voters: vec![1, 2],
        read_deadline: Duration::from_millis(50),
        ..RaftConfig::new(dir.path().join("state.redb"), 1, 1)
    };
    let raft = Raft::bootstrap(config, first(&stale_key)).await.unwrap();
    assert!(!raft.store().cluster().unwrap().spec.autolock);
    let unsettled = keys.reconcile_latest(&raft).await.unwrap_err();
    assert!(matches!(unsettled, KeysError::Read(_)), "{unsettled}");
    assert!(locked(dir.path()).unlock(&now).is_ok());
    raft.shutdown().await;
}

#[tokio::test]
async fn overlay_keys_survive_renewal_and_autolock() {
    let (dir, unlock) = (tempfile::tempdir().unwrap(), unlock_key());
    let keys = Keys::joined(files(dir.path()), identity(Role::Worker)).unwrap();
    for ring in [b"old", b"new"] {
        let (_, closed) = watch::channel(ring.to_vec());
        keys.clone().persist_overlay_keys(closed).await;
        assert_eq!(open(dir.path()).identity().overlay_keys(), ring);
    }
    keys.renew(identity(Role::Manager)).unwrap();
    keys.open_state_keys().unwrap();
    keys.relock(&unlock, true).unwrap();
    assert!(
        files(dir.path()).load_node().is_err(),
        "no unencrypted copy may remain"
    );
    assert_eq!(
        locked(dir.path())
            .unlock(&unlock)
            .unwrap()
            .identity()
            .overlay_keys(),
        b"new"
    );
}
