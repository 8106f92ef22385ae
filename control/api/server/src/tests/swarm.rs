//! Tests of the API for cluster settings, the unlock key, root CA rotation and manager status.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use axum::http::StatusCode;
use mesh_convert::peers::Peers;
use mesh_core::store::{Transaction, Write};
use mesh_model::object::Node;
use mesh_raft::StoreAccess;
use serde_json::{Value, json};

use super::fake_daemon::{Client, Membership, UNLOCK_KEY};

/// Updates the cluster spec as the Docker CLI does: reads it, applies `change` and sends it back.
async fn update(client: &Client, query: &str, change: impl FnOnce(&mut Value)) {
    let mut swarm = client.get("/swarm").await;
    change(&mut swarm["Spec"]);
    let path = format!("/swarm/update?version={}{query}", swarm["Version"]["Index"]);
    client.post(&path, &swarm["Spec"].to_string()).await;
}

#[tokio::test]
async fn swarm_settings_round_trip() {
    let client = Client::manager();
    update(&client, "", |spec| {
        spec["Raft"]["SnapshotInterval"] = json!(500);
        spec["Raft"]["LogEntriesForSlowFollowers"] = json!(50);
        spec["Dispatcher"]["HeartbeatPeriod"] = json!(2_000_000_000_i64);
        spec["CAConfig"]["NodeCertExpiry"] = json!(7_200_000_000_000_i64);
        spec["EncryptionConfig"]["AutoLockManagers"] = json!(true);
    })
    .await;
    let spec = client.get("/swarm").await["Spec"].clone();
    assert_eq!(spec["Raft"]["SnapshotInterval"], 500);
    assert_eq!(spec["Raft"]["LogEntriesForSlowFollowers"], 50);
    assert_eq!(spec["Raft"]["KeepOldSnapshots"], 0);
    assert_eq!(spec["Dispatcher"]["HeartbeatPeriod"], 2_000_000_000_i64);
    assert_eq!(spec["CAConfig"]["NodeCertExpiry"], 7_200_000_000_000_i64);
    assert_eq!(spec["EncryptionConfig"]["AutoLockManagers"], true);
    let before = client.replicated.store().cluster().unwrap().spec.clone();
    update(&client, "", |_| {}).await;
    assert_eq!(
        client.replicated.store().cluster().unwrap().spec,
        before,
        "sending the spec back unchanged must not change it"
    );
}

#[tokio::test]
async fn unlock_key_changes_when_autolock_is_enabled_or_rotation_is_requested() {
    let client = Client::manager();
    let key = || async {
        client.get("/swarm/unlockkey").await["UnlockKey"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert_eq!(key().await, "", "the key should be empty without autolock");
    let unprotected_key = client.replicated.store().cluster().unwrap().unlock_key.clone();
    let swarm = client.get("/swarm").await;
    let path = format!(
        "/swarm/update?version={}&rotateManagerUnlockKey=true",
        swarm["Version"]["Index"]
    );
    let (status, message) = client.refusal("POST", &path, &swarm["Spec"].to_string()).await;
    assert_eq!(status, 400);
    assert_eq!(
        message,
        "invalid value for rotateManagerUnlockKey: cannot rotate because autolock is not turned on"
    );

    update(&client, "", |spec| {
        spec["EncryptionConfig"]["AutoLockManagers"] = json!(true);
    })
    .await;
    let first = key().await;
    assert!(
        first.starts_with("SWMKEY-1-") && first != unprotected_key.expose(),
        "{first}"
    );
    update(&client, "", |spec| {
        spec["Dispatcher"]["HeartbeatPeriod"] = json!(3_000_000_000_i64);
    })
    .await;
    assert_eq!(key().await, first, "an unrelated update must keep the key");
    update(&client, "&rotateManagerUnlockKey=true", |_| {}).await;
    let second = key().await;
    assert!(second.starts_with("SWMKEY-1-") && second != first);
    update(&client, "", |spec| {
        spec["EncryptionConfig"]["AutoLockManagers"] = json!(false);
    })
    .await;
    assert_eq!(key().await, "");
}

#[tokio::test]
async fn cluster_version_is_upgraded_only_after_backup_is_saved() {
    const FINALIZE: &str = "/mesh/v1/upgrade/finalize";
    let client = Client::manager();
    assert_eq!(
        client.post(FINALIZE, "").await["Backup"],
        Value::Null,
        "there is nothing to finalize yet"
    );
    let store = client.replicated.store();
    let version = store.cluster_version();
    let mut node = Node::clone(store.nodes().next().unwrap());
    node.description.versions.max = version + 1;
    let upgraded = Transaction {
        writes: vec![Write::update(node.into())],
        ..Transaction::default()
    };
    client.replicated.apply(&upgraded).unwrap();

    *client.replicated.alarm.lock().unwrap() = Some("disk full".to_owned());
    assert_eq!(client.refusal("POST", FINALIZE, "").await.1, "disk full");
    assert_eq!(client.replicated.store().cluster_version(), version);
    *client.replicated.alarm.lock().unwrap() = None;
    let status = client.post(FINALIZE, "").await;
    assert_eq!(status["Backup"], format!("version-{version}.backup"));
    assert_eq!(status["ClusterVersion"], version + 1);
}

#[tokio::test]
async fn locked_manager_rejects_requests_and_checks_unlock_key() {
    let client = Client::new(Membership::Locked);
    for path in [
        "/nodes",
        "/services",
        "/swarm",
        "/swarm/unlockkey",
        "/events",
        "/mesh/v1/watch",
    ] {
        let (status, message) = client.refusal("GET", path, "").await;
        assert_eq!(
            (status, message.as_str()),
            (
                503,
                "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm \
                 unlock\" to unlock it."
            ),
            "{path}"
        );
    }
    let info = client.get("/info").await;
    assert_eq!(info["Swarm"]["LocalNodeState"], "locked");
    assert_eq!(info["Swarm"]["ControlAvailable"], false);
    let ping = client.send("GET", "/_ping", "").await;
    assert_eq!(ping.headers()["swarm"], "locked");

    let key = |text: &str| json!({"UnlockKey": text}).to_string();
    let other = UNLOCK_KEY.replace("-AAA", "-BBB");
    for (body, status, expected) in [
        (
            key(&other),
            400,
            "swarm could not be unlocked: invalid key provided",
        ),
        (
            key("x"),
            400,
            "invalid unlock key: the key does not begin with SWMKEY-1-",
        ),
        ("{}".to_owned(), 400, "invalid unlock key"),
    ] {
        let (found, message) = client.refusal("POST", "/swarm/unlock", &body).await;
        assert_eq!(
            (found, message.starts_with(expected)),
            (status, true),
            "{message}"
        );
        assert!(!message.contains("BBB"), "the error must not echo the key");
    }
    assert_eq!(
        client.ask("POST", "/swarm/unlock", &key(UNLOCK_KEY)).await.0,
        StatusCode::OK
    );
    let open = Client::manager();
    let refusal = open.refusal("POST", "/swarm/unlock", &key(UNLOCK_KEY)).await;
    assert_eq!(refusal, (409, "swarm is not locked".to_owned()));
}

#[tokio::test]
async fn root_ca_is_rotated_when_force_rotate_counter_is_changed() {
    let client = Client::manager();
    update(&client, "", |_| {}).await;
    assert_eq!(client.rotations.load(Ordering::SeqCst), 0);
    update(&client, "", |spec| spec["CAConfig"]["ForceRotate"] = json!(1)).await;
    assert_eq!(client.rotations.load(Ordering::SeqCst), 1);
    let swarm = client.get("/swarm").await;
    assert_eq!(swarm["RootRotationInProgress"], false);
    let info = &swarm["TLSInfo"];
    assert!(
        info["TrustRoot"]
            .as_str()
            .unwrap()
            .starts_with("-----BEGIN CERTIFICATE-----\n"),
        "{info}"
    );
    let node = client.get("/nodes/n1").await;
    assert_eq!(
        node["Description"]["TLSInfo"], *info,
        "the node's certificate should be issued by the cluster's root"
    );
    assert!(!info["CertIssuerSubject"].as_str().unwrap().is_empty());
}

#[tokio::test]
async fn dry_run_of_force_new_cluster_returns_a_preview() {
    let client = Client::manager();
    let body = json!({"ForceNewCluster": true}).to_string();
    let preview = client.post("/swarm/init?dryRun=1", &body).await;
    assert_eq!(
        preview,
        json!({"Dropped": [{"Addr": "192.0.2.12:2377"}, {}], "Uncertain": 2,
            "Index": client.replicated.store().index(), "Nodes": 1, "Services": 0, "Networks": 1, "Tasks": 0})
    );
    assert_eq!(
        client.post("/swarm/init", &body).await,
        "0000000000000000000000001"
    );
    let (status, message) = client.refusal("POST", "/swarm/init?dryRun=1", "{}").await;
    assert_eq!(
        (status, message.as_str()),
        (400, "invalid value for dryRun: requires ForceNewCluster")
    );
}

#[tokio::test]
async fn manager_status_follows_raft_state() {
    let client = Client::manager();
    let status = || async { client.get("/nodes/n1").await["ManagerStatus"].clone() };
    let seen = |leader, is_local_leader, recently_active: &[u64]| {
        let recently_active: BTreeSet<u64> = recently_active.iter().copied().collect();
        client.replicated.peers.send_replace(Peers {
            leader,
            is_local_leader,
            recently_active,
        });
    };
    for (leader, is_local_leader, recently_active, expected) in [
        (
            Some(1),
            true,
            vec![],
            json!({"Leader": true, "Reachability": "reachable"}),
        ),
        (Some(2), true, vec![1], json!({"Reachability": "reachable"})),
        (Some(2), true, vec![], json!({"Reachability": "unreachable"})),
        (Some(2), false, vec![2], json!({"Reachability": "unknown"})),
    ] {
        seen(leader, is_local_leader, &recently_active);
        let mut expected = expected;
        expected["Addr"] = json!("192.0.2.11:2377");
        assert_eq!(status().await, expected);
    }
}

#[tokio::test]
async fn node_list_filters_behave_as_in_docker() {
    let client = Client::manager();
    for (filter, found) in [
        (r#"{"role":["manager"]}"#, 1),
        (r#"{"role":["worker"]}"#, 0),
        (r#"{"role":["worker","manager"]}"#, 1),
        (r#"{"membership":["accepted"]}"#, 1),
        (r#"{"membership":["pending"]}"#, 0),
        (r#"{"name":["n1"]}"#, 1),
        (r#"{"node.label":["zone=a"]}"#, 0),
        (r#"{"label":["x"]}"#, 0),
    ] {
        let listed = client
            .get(&format!("/nodes?filters={}", super::engine::escape(filter)))
            .await;
        assert_eq!(listed.as_array().unwrap().len(), found, "{filter}");
    }
    for (filter, expected) in [
        (r#"{"role":["king"]}"#, "Invalid filter 'role=king'"),
        (r#"{"membership":["x"]}"#, "Invalid filter 'membership=x'"),
    ] {
        let path = format!("/nodes?filters={}", super::engine::escape(filter));
        assert_eq!(client.refusal("GET", &path, "").await, (400, expected.to_owned()));
    }
}

#[tokio::test]
async fn info_warns_when_manager_cannot_accept_writes() {
    let client = Client::manager();
    assert_eq!(client.get("/info").await["Warnings"], json!([]));
    *client.replicated.alarm.lock().unwrap() = Some("no space left for /x: free some".to_owned());
    let warned = client.get("/info").await["Warnings"].clone();
    assert_eq!(
        warned,
        json!(["WARNING: this manager cannot accept writes: no space left for /x: free some"])
    );
}
