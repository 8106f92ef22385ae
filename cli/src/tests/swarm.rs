//! Tests for the output and requests of `meshctl swarm`.

use super::fake_daemon::FakeDaemon;

const INFO: &str = r#"{"Swarm":{"NodeID":"n1id","LocalNodeState":"active","ControlAvailable":true}}"#;
const NODE: &str =
    r#"{"ID":"n1id","ManagerStatus":{"Leader":true,"Reachability":"reachable","Addr":"192.0.2.11:2377"}}"#;
const SWARM: &str = r#"{"ID":"c","Version":{"Index":7},"Spec":{"Name":"default","Orchestration":
    {"TaskHistoryRetentionLimit":5},"EncryptionConfig":{"AutoLockManagers":false}},"TLSInfo":{"TrustRoot":"ROOT\n",
    "CertIssuerPublicKey":"old"},"JoinTokens":{"Worker":"SWMTKN-1-w","Manager":"SWMTKN-1-m"}}"#;

fn locked() -> String {
    SWARM.replace("false", "true")
}

#[tokio::test]
async fn init_prints_join_and_unlock_instructions() {
    let daemon = FakeDaemon::new(&[
        ("POST /swarm/init", 200, "\"n1id\"\n"),
        ("GET /swarm", 200, SWARM),
        ("GET /info", 200, INFO),
        ("GET /nodes/n1id", 200, NODE),
        ("GET /swarm/unlockkey", 200, r#"{"UnlockKey":"SWMKEY-1-abc"}"#),
    ]);
    assert_eq!(
        daemon
            .meshctl(&["swarm", "init", "--autolock", "--cert-expiry", "720h"])
            .await,
        "Swarm initialized: current node (n1id) is now a manager.\n\
         Encryption between nodes is off, because this node advertises a private address.\n\
         If the network is not trusted, run 'meshctl swarm update --encryption on'.\n\
         IPv6 is off, because a node with a private IPv4 address can have a public IPv6 address.\n\
         To open published ports on IPv6 too, run 'meshctl swarm update --ipv6 on'.\n\n\
         To add a worker to this swarm, run the following command:\n\n    \
         meshctl swarm join --token SWMTKN-1-w 192.0.2.11:2377\n\n\
         To add a manager to this swarm, run 'meshctl swarm join-token manager' and follow the instructions.\n\n\
         To unlock a swarm manager after it restarts, run the `meshctl swarm unlock`\n\
         command and provide the following key:\n\n    SWMKEY-1-abc\n\n\
         Remember to store this key in a password manager, since without it you\n\
         will not be able to restart the manager.\n"
    );
    let sent = daemon.changes().remove(0);
    for part in [
        r#""AutoLockManagers":true"#,
        r#""NodeCertExpiry":2592000000000000"#,
        r#""SubnetSize":24"#,
    ] {
        assert!(sent.contains(part), "{sent}");
    }
}

#[tokio::test]
async fn invalid_flags_fail_without_changing_swarm() {
    let daemon = FakeDaemon::new(&[]);
    for (words, output) in [
        (
            &["swarm", "init", "--max-snapshots", "3"][..],
            "invalid --max-snapshots 3: only 0 is supported, because each snapshot replaces the one before it\n",
        ),
        (
            &["swarm", "update", "--external-ca", "protocol=cfssl,url=https://x"],
            "--external-ca is not supported: node certificates are always signed by the managers\n",
        ),
        (
            &["swarm", "update"],
            "nothing to update: use a flag such as --task-history-limit (see `meshctl swarm update --help`)\n",
        ),
        (
            &["swarm", "ca", "--cert-expiry", "1h"],
            "`--cert-expiry` flag requires the `--rotate` flag to update the CA (to change only the \
             expiry, use `meshctl swarm update --cert-expiry`)\n",
        ),
        (
            &["swarm", "ca", "--rotate", "--ca-cert", "x.pem"],
            "--ca-cert is not supported: the managers create the root certificate and its key themselves\n",
        ),
    ] {
        assert_eq!(daemon.meshctl(words).await, output);
    }
    let output = daemon.meshctl(&["swarm", "init", "--dry-run"]).await;
    assert!(output.contains("--force-new-cluster"), "{output}");
    assert_eq!(daemon.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn unlock_key_is_printed_when_autolock_is_enabled_or_key_is_rotated() {
    let (open, locked) = (SWARM, locked());
    let key = r#"{"UnlockKey":"SWMKEY-1-abc"}"#;
    let daemon = FakeDaemon::new(&[
        ("GET /swarm", 200, open),
        ("GET /swarm", 200, &locked),
        ("POST /swarm/update", 200, ""),
        ("GET /swarm/unlockkey", 200, key),
    ]);
    let output = daemon.meshctl(&["swarm", "update", "--autolock"]).await;
    assert!(
        output.starts_with("Swarm updated.\nTo unlock a swarm manager after it restarts"),
        "{output}"
    );
    assert_eq!(
        daemon.meshctl(&["swarm", "unlock-key", "-q"]).await,
        "SWMKEY-1-abc\n"
    );
    daemon.changes();
    let output = daemon.meshctl(&["swarm", "unlock-key", "--rotate"]).await;
    assert!(
        output.starts_with("Successfully rotated manager unlock key.\n\nTo unlock a swarm manager"),
        "{output}"
    );
    let sent = daemon.changes().remove(0);
    assert!(
        sent.contains("version=7") && sent.contains("rotateManagerUnlockKey=true"),
        "{sent}"
    );
}

#[tokio::test]
async fn unlock_key_command_fails_if_autolock_is_disabled() {
    let daemon = FakeDaemon::new(&[
        ("GET /swarm", 200, SWARM),
        ("GET /swarm/unlockkey", 200, r#"{"UnlockKey":""}"#),
    ]);
    assert_eq!(
        daemon.meshctl(&["swarm", "unlock-key"]).await,
        "no unlock key is set (turn on autolock with `meshctl swarm update --autolock`)\n"
    );
    assert_eq!(
        daemon.meshctl(&["swarm", "unlock-key", "--rotate"]).await,
        "cannot rotate because autolock is not turned on (turn it on with `meshctl swarm update --autolock`)\n"
    );
    assert_eq!(daemon.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn unlock_command_fails_if_node_is_not_locked() {
    let state = |word: &str| INFO.replace("active", word);
    let daemon = FakeDaemon::new(&[
        ("GET /info", 200, &state("inactive")),
        ("GET /info", 200, &state("active")),
    ]);
    assert_eq!(
        daemon.meshctl(&["swarm", "unlock"]).await,
        "this node is not part of a swarm\n"
    );
    assert_eq!(
        daemon.meshctl(&["swarm", "unlock"]).await,
        "swarm is not locked\n"
    );
    assert_eq!(daemon.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn join_token_command_prints_and_rotates_token() {
    let daemon = FakeDaemon::new(&[
        ("GET /swarm", 200, SWARM),
        ("GET /info", 200, INFO),
        ("GET /nodes/n1id", 200, NODE),
        ("POST /swarm/update", 200, ""),
    ]);
    assert_eq!(
        daemon.meshctl(&["swarm", "join-token", "-q", "manager"]).await,
        "SWMTKN-1-m\n"
    );
    assert_eq!(
        daemon
            .meshctl(&["swarm", "join-token", "--rotate", "manager"])
            .await,
        "Successfully rotated manager join token.\n\nTo add a manager to this swarm, run the following command:\n\n    \
         meshctl swarm join --token SWMTKN-1-m 192.0.2.11:2377\n\n"
    );
    let sent = daemon.changes().remove(0);
    assert!(
        sent.contains("rotateWorkerToken=false&rotateManagerToken=true"),
        "{sent}"
    );
}

#[tokio::test]
async fn ca_rotate_command_waits_until_all_nodes_have_new_certificates() {
    let changing = SWARM
        .replace("\"old\"", "\"new\"")
        .replace(r#""JoinTokens""#, r#""RootRotationInProgress":true,"JoinTokens""#);
    let done = SWARM.replace("\"old\"", "\"new\"").replace("ROOT", "NEW ROOT");
    let node = |key: &str| {
        format!(
            r#"[{{"Description":{{"TLSInfo":{{"CertIssuerPublicKey":"{key}"}}}},"Status":{{"State":"ready"}}}}]"#
        )
    };
    let daemon = FakeDaemon::new(&[
        ("GET /swarm", 200, SWARM),
        ("GET /swarm", 200, &changing),
        ("GET /swarm", 200, &done),
        ("POST /swarm/update", 200, ""),
        ("GET /nodes", 200, &node("old")),
        ("GET /nodes", 200, &node("new")),
    ]);
    assert_eq!(
        daemon.meshctl(&["swarm", "ca", "--rotate"]).await,
        "rotated TLS certificates: 0/1 nodes\nrotated TLS certificates: 1/1 nodes\nNEW ROOT\n"
    );
    let sent = daemon.changes().remove(0);
    assert!(sent.contains(r#""ForceRotate":1"#), "{sent}");
    assert_eq!(daemon.meshctl(&["swarm", "ca"]).await, "NEW ROOT\n");
}

#[tokio::test]
async fn force_new_cluster_dry_run_prints_preview() {
    let preview =
        r#"{"Dropped":[{"NodeID":"b","Hostname":"n2","Addr":"192.0.2.12:2377"}],"Index":9,"Nodes":2}"#;
    let daemon = FakeDaemon::new(&[("POST /swarm/init", 200, preview)]);
    let output = daemon
        .meshctl(&["swarm", "init", "--force-new-cluster", "--dry-run"])
        .await;
    assert!(
        output.contains("Nothing was changed.") && output.contains("  n2 b 192.0.2.12:2377\n"),
        "{output}"
    );
    let sent = daemon.changes().remove(0);
    assert!(
        sent.starts_with("POST /swarm/init?dryRun=1 ") && sent.contains(r#""ForceNewCluster":true"#),
        "{sent}"
    );
}

#[tokio::test]
async fn join_rejects_empty_token() {
    let daemon = FakeDaemon::new(&[]);
    let output = daemon
        .meshctl(&["swarm", "join", "--token", "", "192.0.2.11"])
        .await;
    assert!(output.contains("the join token is empty"), "{output}");
}

#[tokio::test]
async fn join_command_sends_its_options_and_prints_node_role() {
    let worker = INFO.replace("true", "false");
    let daemon = FakeDaemon::new(&[("POST /swarm/join", 200, ""), ("GET /info", 200, &worker)]);
    let words = [
        "swarm",
        "join",
        "--token",
        "SWMTKN-1-x",
        "--availability",
        "drain",
        "--data-path-addr",
        "eth1",
    ];
    let output = daemon.meshctl(&[&words[..], &["192.0.2.11"]].concat()).await;
    assert_eq!(output, "This node joined a swarm as a worker.\n");
    let sent = daemon.changes().remove(0);
    for part in [
        r#""Availability":"drain""#,
        r#""DataPathAddr":"eth1""#,
        r#""RemoteAddrs":["192.0.2.11"]"#,
    ] {
        assert!(sent.contains(part), "{sent}");
    }
}

#[tokio::test]
async fn encryption_update_waits_and_names_down_nodes() {
    let swarm =
        |status| format!(r#"{{"Spec":{{"Labels":{{"mesh.encryption":"on"}}}},"Encryption":{status}}}"#);
    let daemon = FakeDaemon::new(&[
        ("GET /swarm", 200, SWARM),
        ("GET /swarm", 200, &swarm(r#"{"Stage":"on","Waiting":["n2"]}"#)),
        ("GET /swarm", 200, &swarm(r#"{"Stage":"on","DownNodes":["n3"]}"#)),
        ("POST /swarm/update", 200, ""),
    ]);
    let output = daemon.meshctl(&["swarm", "update", "--encryption", "on"]).await;
    assert!(
        output.contains("node n3 is down") && output.contains("nodes is on."),
        "{output}"
    );
    let output = daemon.meshctl(&["swarm", "update", "--encryption", "off"]).await;
    assert!(output.contains("encryption was not turned off"), "{output}");
}

#[tokio::test]
async fn options_of_version_5_change_nothing_before_finalizing() {
    let daemon = FakeDaemon::new(&[("GET /mesh/v1/upgrade", 200, r#"{"ClusterVersion":4}"#)]);
    for command in [
        "notify set webhook --events",
        "notify set webhook --type slack",
        "user add --role deployer --stack a --stack b ci",
    ] {
        let output = daemon.meshctl(&command.split(' ').collect::<Vec<_>>()).await;
        assert!(output.contains("needs cluster version 5"), "{output}");
    }
    assert_eq!(daemon.changes(), [""; 0]);
}
