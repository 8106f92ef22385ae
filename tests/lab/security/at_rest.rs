//! Tests encryption at rest. A manager's disk must hold no sensitive data in plaintext. With autolock, the disk must
//! not hold a usable decryption key either.

use std::fs;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use mesh_identity::KeyFile;
use serde_json::Value;

use crate::support::harness::{Lab, meshctl_stdin, node_name};
use crate::support::nodes::{managers_ready, on};
use crate::support::plaintext::{contains_bytes, files, files_containing};
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami};

const MANAGERS: u8 = 3;

/// A distinctive name that the tests store in the cluster and then search for on disk. `PASSWORD`, `SECRET` and
/// `CONFIG` are used in the same way.
const NAME: &str = "quillwort";
const PASSWORD: &str = "zygodactyl";
const SECRET: &str = "hippocrepiform";
const CONFIG: &str = "borborygmus";

/// Prefix of an unlock key.
const PREFIX: &str = "SWMKEY-1-";

/// Number of log entries between snapshots. It is low enough for the test to trigger snapshots.
const SNAPSHOT_INTERVAL: &str = "20";

/// Creates a secret, a config, and enough services to trigger Raft snapshots. Each service uses the secret and the
/// config, and has a password in its environment. Returns the strings that must not appear on disk, including the
/// secret parts of the join tokens.
fn create_sensitive_data(lab: &Lab) -> Vec<String> {
    lab.ctl(&["swarm", "update", "--snapshot-interval", SNAPSHOT_INTERVAL])
        .ok();
    for (kind, data) in [("secret", SECRET), ("config", CONFIG)] {
        let create = [kind, "create", &format!("{NAME}-{kind}"), "-"];
        meshctl_stdin(&lab.socket(MANAGERS), &create, data).ok();
    }
    let password = format!("SECRET={PASSWORD}");
    let (secret, config) = (format!("{NAME}-secret"), format!("{NAME}-config"));
    for number in 0..40 {
        let name = format!("{NAME}-{number}");
        let create = [
            "service",
            "create",
            "-d",
            "-q",
            "--name",
            &name,
            "--replicas",
            "0",
            "--env",
            &password,
        ];
        let image = ["--secret", &secret, "--config", &config, "mesh/whoami:1"];
        lab.ctl(&[&create[..], &image].concat()).ok();
    }
    let token = |role: &str| {
        let token = lab.ctl(&["swarm", "join-token", "-q", role]).ok();
        token.trim().rsplit('-').next().unwrap().to_owned()
    };
    let encoded = [SECRET, CONFIG].map(|data| BASE64_STANDARD_NO_PAD.encode(data));
    let given = [NAME, PASSWORD, SECRET, CONFIG].map(str::to_owned);
    [
        given.to_vec(),
        encoded.to_vec(),
        vec![token("worker"), token("manager")],
    ]
    .concat()
}

/// Enables autolock for the cluster, and waits until the key file of every manager is encrypted. Returns the cluster's
/// unlock key.
fn lock(lab: &Lab) -> String {
    assert!(
        (1..=MANAGERS).all(|node| !is_locked(lab, node)),
        "autolock should be off by default"
    );
    let output = lab.ctl(&["swarm", "update", "--autolock=true"]).ok();
    let key = lab.ctl(&["swarm", "unlock-key", "-q"]).ok().trim().to_owned();
    assert!(
        key.starts_with(PREFIX) && key.len() == 52,
        "the unlock key should have Swarm's format: {key}"
    );
    assert!(
        output.contains(&key),
        "enabling autolock should print the key: {output}"
    );
    lab.wait("every manager to encrypt its key file", || {
        (1..=MANAGERS).all(|node| is_locked(lab, node)).then_some(())
    });
    key
}

fn is_locked(lab: &Lab, node: u8) -> bool {
    let bytes = fs::read(lab.disk(node).join("cluster/identity/manager.keys")).unwrap();
    KeyFile::from_bytes(&bytes).unwrap().is_locked()
}

/// The test's services have no replicas, because a node stores the specs of its own tasks unencrypted. Only file
/// permissions protect those specs.
#[test]
fn manager_disk_has_no_plaintext_secrets() {
    let lab = Lab::with_managers("atrest", MANAGERS, MANAGERS);
    let mut words: Vec<Vec<u8>> = create_sensitive_data(&lab)
        .into_iter()
        .map(String::into_bytes)
        .collect();
    let key = lock(&lab);
    words.push(BASE64_STANDARD_NO_PAD.decode(&key[PREFIX.len()..]).unwrap());
    words.extend([key.as_str(), "PRIVATE KEY"].map(|marker| marker.as_bytes().to_vec()));
    for node in 1..=MANAGERS {
        let disk = lab.disk(node);
        let sizes = files(&disk.join("cluster/raft"))
            .into_iter()
            .map(|file| fs::metadata(file).unwrap().len());
        assert!(
            sizes.sum::<u64>() > 75_000,
            "n{node} should have a Raft log and snapshot"
        );
        assert!(
            !files_containing(&disk, own_id(&lab, node).as_bytes()).is_empty(),
            "the search should find the node ID"
        );
        for marker in &words {
            let shown = String::from_utf8_lossy(marker);
            assert_eq!(
                files_containing(&disk, marker),
                Vec::<PathBuf>::new(),
                "found {shown} on the disk of n{node}"
            );
            assert!(
                !contains_bytes(&lab.log(node), marker),
                "found {shown} in the log of n{node}"
            );
        }
    }
}

/// Returns a node's ID. The node stores its ID on disk in plaintext, so tests use the ID to check that their disk
/// search can find plaintext.
fn own_id(lab: &Lab, node: u8) -> String {
    lab.api(node, "/info")["Swarm"]["NodeID"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
fn locked_manager_keeps_serving_traffic_and_can_be_unlocked() {
    let lab = Lab::with_managers("autolock", MANAGERS, MANAGERS);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let key = lock(&lab);
    let tasks = task_ids(&lab, "web");
    let locked = 2;
    for fault in ["kill", "start"] {
        lab.fault(&[fault, &node_name(locked).to_string()]);
    }
    let refused = lab.ctl_on(locked, &["node", "ls"]);
    let words = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm \
                 unlock\" to unlock it.";
    assert!(refused.code == 1 && refused.stderr.contains(words), "{refused:?}");
    assert_eq!(
        lab.api(locked, "/info")["Swarm"]["LocalNodeState"],
        Value::from("locked")
    );
    let to = on(locked, 8080);
    assert_eq!(
        lab.client(|| responders(60, || whoami(to))),
        tasks,
        "a locked manager should keep serving published ports"
    );

    let other = if key[PREFIX.len()..].starts_with('A') {
        "B"
    } else {
        "A"
    };
    let wrong = format!("{PREFIX}{other}{}\n", &key[PREFIX.len() + 1..]);
    let wrong = meshctl_stdin(&lab.socket(locked), &["swarm", "unlock"], &wrong);
    assert_eq!(wrong.code, 1, "{wrong:?}");
    assert_eq!(
        lab.ctl_on(locked, &["node", "ls"]).code,
        1,
        "a wrong key should not unlock the manager"
    );
    meshctl_stdin(&lab.socket(locked), &["swarm", "unlock"], &format!("{key}\n")).ok();
    lab.wait("all managers to be reachable", || {
        managers_ready(&lab, MANAGERS).then_some(())
    });
    assert_eq!(
        task_ids(&lab, "web"),
        tasks,
        "locking should not replace any task"
    );
    let again = meshctl_stdin(&lab.socket(locked), &["swarm", "unlock"], &format!("{key}\n"));
    assert!(
        again.code == 1 && again.stderr.contains("swarm is not locked"),
        "{again:?}"
    );
}
