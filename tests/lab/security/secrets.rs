//! End-to-end tests of secrets and configs, from their creation with the CLI to their use in tasks. The commands are
//! sent to both the leader and a follower.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mesh_lab::layout::Machine;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::support::harness::{Lab, RunningTask, is_in_docker, meshctl_stdin, node_name};
use crate::support::plaintext::{contains_bytes, files_containing};

/// Node number of the manager that is a Raft follower when the test cluster starts.
const FOLLOWER: u8 = 2;

/// Splits each row of a table at whitespace, skipping the header.
fn rows(table: &str) -> Vec<Vec<&str>> {
    table
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().collect())
        .collect()
}

/// Manages secrets and configs through a manager that is not the leader. Also checks that the limits on secret and
/// config names and sizes match Swarm's.
#[test]
fn secrets_and_configs_can_be_managed_through_follower() {
    let lab = Lab::with_managers("contents", 2, 2);
    let with_stdin = |words: &[&str], input: &str| meshctl_stdin(&lab.socket(FOLLOWER), words, input);
    let key = with_stdin(&["secret", "create", "-l", "tier=back", "key", "-"], "hunter2\n").ok();
    let next = with_stdin(&["secret", "create", "key.v2", "-"], "hunter3\n").ok();
    let largest = "x".repeat(1000 << 10);
    with_stdin(&["config", "create", "app", "-"], &largest).ok();
    assert_eq!((key.trim().len(), next.trim().len()), (25, 25));
    for (words, input, refusal) in [
        (["secret", "create", "key", "-"], "x", "secret key already exists"),
        (
            ["secret", "create", "a b", "-"],
            "x",
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed",
        ),
        (
            ["secret", "create", "none", "-"],
            "",
            "secret data must be larger than 0 and less than 512000 bytes",
        ),
        (
            ["secret", "create", "big", "-"],
            &largest[..500 << 10],
            "secret data must be larger than 0",
        ),
        (
            ["config", "create", "big", "-"],
            &"x".repeat((1000 << 10) + 1),
            "config data must be larger than 0",
        ),
    ] {
        let refused = with_stdin(&words, input);
        let line = format!("Error response from daemon: {refusal}");
        assert!(
            refused.code == 1 && refused.stderr.starts_with(&line),
            "{refused:?}"
        );
    }

    for node in [1, FOLLOWER] {
        let listed = lab.ctl_on(node, &["secret", "ls"]).ok();
        let found: Vec<_> = rows(&listed).iter().map(|row| (row[0], row[1])).collect();
        assert_eq!(found, [(key.trim(), "key"), (next.trim(), "key.v2")]);
        let shown = lab.ctl_on(node, &["secret", "inspect", "key"]).ok();
        assert!(
            shown.contains("\"tier\": \"back\"") && !shown.contains("Data"),
            "{shown}"
        );
        let data = lab
            .ctl_on(node, &["config", "inspect", "--format", "{{.Spec.Data}}", "app"])
            .ok();
        assert_eq!(BASE64_STANDARD.decode(data.trim()).unwrap(), largest.as_bytes());
    }

    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "0",
        "--secret",
        "key",
    ];
    let config = [
        "--config",
        "source=app,target=/etc/app,mode=0440",
        "mesh/whoami:1",
    ];
    lab.ctl_on(FOLLOWER, &[&create[..], &config].concat()).ok();
    let page = lab.ctl(&["service", "inspect", "--pretty", "web"]).ok();
    let files = "Configs:\n Target:\t/etc/app\n  Source:\tapp\nSecrets:\n Target:\tkey\n  Source:\tkey\n";
    assert!(page.contains(files), "{page}");
    let refused = lab.ctl_on(FOLLOWER, &["secret", "rm", "key"]);
    let words = "Error response from daemon: secret 'key' is in use by the following service: web";
    assert!(
        refused.code == 1 && refused.stderr.starts_with(words),
        "{refused:?}"
    );

    let swap = [
        "service",
        "update",
        "-d",
        "--secret-rm",
        "key",
        "--secret-add",
        "source=key.v2,target=key",
    ];
    lab.ctl(&[&swap[..], &["--config-rm", "app", "web"]].concat())
        .ok();
    let container = lab.api(1, "/services/web")["Spec"]["TaskTemplate"]["ContainerSpec"].clone();
    assert_eq!(container["Secrets"][0]["SecretID"], next.trim());
    assert_eq!(container["Configs"], serde_json::json!([]));
    lab.wait("the old secret to become removable", || {
        let removed = lab.ctl_on(FOLLOWER, &["secret", "rm", "key"]);
        (removed.code == 0).then_some(removed.stdout)
    });
    let back = lab.ctl(&["service", "rollback", "-d", "web"]);
    let words = "Error response from daemon: secret not found: key";
    assert!(back.code == 1 && back.stderr.starts_with(words), "{back:?}");
    lab.ctl(&["service", "rm", "web"]).ok();
    let removed = lab.ctl_on(FOLLOWER, &["secret", "rm", "key.v2", "nope"]);
    assert_eq!((removed.code, removed.stdout.as_str()), (1, "key.v2\n"));
    lab.ctl(&["config", "rm", "app"]).ok();
    assert_eq!(lab.ctl_on(FOLLOWER, &["secret", "ls", "-q"]).ok(), "");
}

/// The content of the test secret, a word that occurs nowhere else. The test searches the node's files for this word
/// and must not find it. To show that the search works, the test also searches for `CANARY`, the value of an ordinary
/// environment variable, and must find it.
const SECRET: &str = "hippocrepiform";
const CANARY: &str = "quillwort";

/// Returns whether `path` is a secret file on tmpfs that the Docker Engine mounts into a container.
fn is_container_secret(path: &Path) -> bool {
    let is_in_memory = statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
    is_in_docker() && is_in_memory && path.parent().is_some_and(|dir| dir.ends_with("files"))
}

/// The secret must not appear in the nodes' data and run directories, in logs or in API responses. The only exception
/// is the tmpfs file that the Docker Engine mounts into a container.
#[test]
fn secret_is_readable_only_inside_its_tasks() {
    let lab = Lab::up("bring", 2);
    meshctl_stdin(&lab.socket(1), &["secret", "create", "key", "-"], SECRET).ok();
    meshctl_stdin(&lab.socket(1), &["config", "create", "app", "-"], "debug = true").ok();
    let canary = format!("CANARY={CANARY}");
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--replicas-max-per-node",
        "1",
        "-e",
        &canary,
    ];
    let files = [
        "--secret",
        "source=key,mode=0400",
        "--config",
        "source=app,target=/etc/app",
        "mesh/whoami:1",
    ];
    lab.ctl(&[&create[..], &files].concat()).ok();
    let check = |tasks: &[RunningTask]| {
        for task in tasks {
            let read =
                |path: &str| std::fs::read_to_string(format!("/proc/{}/root{path}", task.pid)).unwrap();
            assert_eq!(
                (read("/run/secrets/key"), read("/etc/app")),
                (SECRET.to_owned(), "debug = true".to_owned())
            );
        }
    };
    let tasks = lab.running("web");
    assert_eq!(tasks.len(), 2);
    check(&tasks);

    // Restart the daemon of node 2 and kill the task there. To start the replacement task, the daemon must get the
    // secret from the managers again.
    for fault in ["kill", "start"] {
        lab.fault(&[fault, "n2"]);
    }
    let killed = tasks.iter().find(|task| task.node == 2).unwrap();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(killed.pid.try_into().unwrap()),
        nix::sys::signal::SIGKILL,
    )
    .unwrap();
    let again = lab.wait("a replacement task", || {
        let tasks = lab.running("web");
        (tasks.len() == 2 && tasks.iter().all(|task| task.id != killed.id)).then_some(tasks)
    });
    check(&again);

    for node in [1, 2] {
        let run = PathBuf::from("/run/mesh");
        let in_run = lab.inside(Machine::Node(node_name(node)), || {
            [SECRET, CANARY].map(|marker| files_containing(&run, marker.as_bytes()))
        });
        let [secret, canary] = in_run;
        let in_run = [
            secret
                .into_iter()
                .filter(|path| !is_container_secret(path))
                .collect(),
            canary,
        ];
        let on_disk = [SECRET, CANARY].map(|marker| files_containing(&lab.disk(node), marker.as_bytes()));
        assert_eq!(
            [&in_run[0], &on_disk[0]],
            [&Vec::<PathBuf>::new(); 2],
            "found the secret in files on n{node}"
        );
        assert!(
            !in_run[1].is_empty() && !on_disk[1].is_empty(),
            "the search should find the canary"
        );
        assert!(!contains_bytes(&lab.log(node), SECRET.as_bytes()));
    }
    assert!(!lab.ctl(&["secret", "inspect", "key"]).ok().contains(SECRET));
    for task in &again {
        let answers = [
            ["service", "inspect", "web"],
            ["container", "inspect", &format!("web.{}", task.value["Slot"])],
        ]
        .map(|words| lab.ctl(&words).ok());
        let task_answer = lab.api(1, &format!("/tasks/{}", task.id)).to_string();
        for text in answers.into_iter().chain([task_answer, environments(task.pid)]) {
            assert!(text.contains(CANARY) && !text.contains(SECRET), "{text}");
        }
    }
    if is_in_docker() {
        let [secret, canary] =
            [SECRET, CANARY].map(|marker| files_containing(&lab.engine_data(), marker.as_bytes()));
        assert!(
            secret.is_empty() && !canary.is_empty(),
            "the Docker Engine's data should contain the canary but not the secret: {secret:?}"
        );
    }
}

/// Returns the environment variables and command lines of two processes: the task's process `pid`, and its parent, the
/// supervisor process (shim).
fn environments(pid: i64) -> String {
    let read = |pid: &str, file| {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/{file}")).unwrap()).into_owned()
    };
    let (pid, status) = (pid.to_string(), read(&pid.to_string(), "status"));
    let shim = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))
        .unwrap()
        .trim();
    [pid.as_str(), shim]
        .map(|pid| read(pid, "environ") + &read(pid, "cmdline"))
        .concat()
}
