//! Tests disaster recovery: managers that have lost their disks, and managers restored from old backups.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde_json::json;

use crate::support::call::{Outcome, call};
use crate::support::harness::{Lab, RunningTask, node_name, number};
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::tasks::task_ids;
use crate::support::traffic::whoami;

/// API path that lists only swarm-scoped networks. Without the filter, a Docker node also lists its engine's networks.
const OVERLAYS: &str = "/networks?filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D";

/// Number of nodes in the test cluster: three managers and a worker.
const NODES: u8 = 4;

/// A time in which managers with a quorum would elect a leader.
const LONGER_THAN_ELECTION: Duration = Duration::from_secs(12);

/// Two of three managers lose their disks. `--dry-run` previews the recovery, and new managers can join the survivor
/// afterwards.
#[test]
fn force_new_cluster_restores_quorum_when_only_one_manager_survives() {
    let lab = Lab::with_managers("recovery", NODES, 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(
        &[
            &create[..],
            &["web", "--mode", "global", "-p", "8080:80", "mesh/whoami:1"],
        ]
        .concat(),
    )
    .ok();
    let survivors: Vec<RunningTask> = lab
        .running("web")
        .into_iter()
        .filter(|task| [1, NODES].contains(&task.node))
        .collect();
    assert_eq!(survivors.len(), 2);
    let networks = lab.cluster(OVERLAYS);
    let tokens = ["worker", "manager"].map(|role| lab.ctl(&["swarm", "join-token", "-q", role]).ok());

    for node in [2, 3].map(|node| node_name(node).to_string()) {
        lab.fault(&["crash", &node]);
        lab.fault(&["wipe", &node]);
    }
    assert!(survivors.iter().all(is_alive), "{survivors:?}");
    assert_rejects_writes(&lab);

    let force = [
        "swarm",
        "init",
        "--force-new-cluster",
        "--advertise-addr",
        "192.0.2.11",
    ];
    let result = lab.ctl(&[&force[..], &["--dry-run"]].concat()).ok();
    for fragment in ["Kept: 4 nodes", "n2", "n3", "Nothing was changed"] {
        assert!(
            result.contains(fragment),
            "the dry run output should contain {fragment:?}: {result}"
        );
    }
    assert_rejects_writes(&lab);
    lab.ctl(&force).ok();

    lab.wait("n1 to become the leader", || {
        managers_ready(&lab, 1).then_some(())
    });
    lab.wait("the surviving tasks to be reported as running", || {
        let now: Vec<_> = lab
            .running("web")
            .into_iter()
            .map(|task| (task.id, task.node, task.pid))
            .collect();
        survivors
            .iter()
            .all(|task| now.contains(&(task.id.clone(), task.node, task.pid)))
            .then_some(())
    });
    wait_for_survivors(&lab, &survivors);
    assert_eq!(lab.cluster(OVERLAYS), networks);
    assert_eq!(
        ["worker", "manager"].map(|role| lab.ctl(&["swarm", "join-token", "-q", role]).ok()),
        tokens
    );
    add_managers(&lab);
    let now = task_ids(&lab, "web");
    assert!(
        survivors
            .iter()
            .all(|task| now.contains(&task.id) && is_alive(task)),
        "{survivors:?}, now {now:?}"
    );
    fail_over_to_new_managers(&lab);
}

/// A manager that is restored from an old backup has lost log entries that it had acknowledged. It must therefore
/// rejoin as a new Raft member.
#[test]
fn restored_manager_rejoins_as_new_member() {
    let lab = Lab::with_managers("olddisk", 3, 3);
    let old = [1, 2, 3]
        .into_iter()
        .find(|manager| *manager != leader(&lab))
        .unwrap();
    let name = node_name(old).to_string();
    let disk = lab.disk(old);
    let copy = disk.with_extension("copy");
    let write = |from: u32| {
        for number in from..from + 50 {
            lab.ctl(&["config", "create", &format!("c{number}"), "/etc/hostname"])
                .ok();
        }
    };
    write(0);
    lab.fault(&["term", &name]);
    copy_tree(&disk, &copy);
    lab.fault(&["start", &name]);
    lab.wait("all managers to be reachable", || {
        managers_ready(&lab, 3).then_some(())
    });
    write(50);
    lab.fault(&["term", &name]);
    std::fs::remove_dir_all(&disk).unwrap();
    std::fs::rename(&copy, &disk).unwrap();
    lab.fault(&["start", &name]);
    lab.wait("all managers to be reachable", || {
        managers_ready(&lab, 3).then_some(())
    });
    let log = String::from_utf8_lossy(&lab.log(old)).into_owned();
    assert!(log.contains("its state was restored from an older copy"), "{log}");
    // Check that the restored manager is a voter again. Kill the other follower, so that the leader can commit a write
    // only with the restored manager's vote.
    let other = [1, 2, 3]
        .into_iter()
        .find(|manager| *manager != leader(&lab) && *manager != old)
        .unwrap();
    lab.fault(&["kill", &node_name(other).to_string()]);
    lab.wait("a write through the restored manager to succeed", || {
        (lab.ctl_on(old, &["config", "create", "last", "/etc/hostname"])
            .code
            == 0)
            .then_some(())
    });
    assert_eq!(lab.api(old, "/configs").as_array().unwrap().len(), 101);
}

/// Stops each manager in turn, copies its data directory and restarts it. Returns the paths of the copies.
fn back_up(lab: &Lab, managers: &[u8]) -> Vec<(u8, PathBuf)> {
    let copied = managers.iter().map(|manager| {
        let (name, disk) = (node_name(*manager).to_string(), lab.disk(*manager));
        let copy = disk.with_extension("copy");
        lab.fault(&["term", &name]);
        copy_tree(&disk, &copy);
        lab.fault(&["start", &name]);
        lab.wait("the restarted manager to serve reads", || {
            lab.read(*manager, "/nodes")
        });
        (*manager, copy)
    });
    copied.collect()
}

/// Replaces the managers' data directories with their backups. These managers must be stopped.
fn restore(lab: &Lab, copies: Vec<(u8, PathBuf)>) {
    for (manager, copy) in copies {
        std::fs::remove_dir_all(lab.disk(manager)).unwrap();
        std::fs::rename(copy, lab.disk(manager)).unwrap();
    }
}

fn write(lab: &Lab, name: &str) {
    lab.ctl(&["config", "create", name, "/etc/hostname"]).ok();
}

/// Two of three managers are restored from backups. They must not elect a leader, because that leader would lack the
/// writes that were acknowledged after the backup.
#[test]
#[ignore = "slow"]
fn majority_of_managers_restored_from_backup_cannot_elect_a_leader() {
    let lab = Lab::with_managers("mostold", 3, 3);
    write(&lab, "before");
    let copies = back_up(&lab, &[2, 3]);
    write(&lab, "after");
    for name in ["n1", "n2", "n3"] {
        lab.fault(&["term", name]);
    }
    restore(&lab, copies);
    for name in ["n2", "n3"] {
        lab.fault(&["start", name]);
    }
    let suggests_recovery = |node: u8| {
        let result = lab.ctl_on(node, &["node", "ls"]);
        (result.code != 0 && result.stderr.contains("--force-new-cluster")).then_some(())
    };
    for node in [2, 3] {
        lab.wait("the restored manager to suggest --force-new-cluster", || {
            suggests_recovery(node)
        });
    }
    lab.fault(&["start", "n1"]);
    // The restored managers must not elect a leader.
    std::thread::sleep(LONGER_THAN_ELECTION);
    assert!(
        [2, 3].into_iter().all(|node| suggests_recovery(node).is_some()),
        "the restored managers should keep waiting for the operator"
    );
    lab.ctl(&[
        "swarm",
        "init",
        "--force-new-cluster",
        "--advertise-addr",
        "192.0.2.11",
    ])
    .ok();
    assert_eq!(
        lab.api(1, "/configs").as_array().unwrap().len(),
        2,
        "both acknowledged configs should exist"
    );
    lab.wait("all three nodes to be ready", || {
        let nodes = lab.api(1, "/nodes");
        let ready = nodes
            .as_array()
            .unwrap()
            .iter()
            .filter(|node| node["Status"]["State"] == "ready");
        (ready.count() == 3).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn restored_manager_in_two_manager_cluster_suggests_force_new_cluster() {
    let lab = Lab::with_managers("oneold", 2, 2);
    write(&lab, "before");
    let copies = back_up(&lab, &[2]);
    write(&lab, "after");
    lab.fault(&["term", "n2"]);
    restore(&lab, copies);
    lab.fault(&["start", "n2"]);
    lab.wait("the restored manager to suggest --force-new-cluster", || {
        lab.ctl_on(2, &["node", "ls"])
            .stderr
            .contains("--force-new-cluster")
            .then_some(())
    });
    lab.ctl(&[
        "swarm",
        "init",
        "--force-new-cluster",
        "--advertise-addr",
        "192.0.2.11",
    ])
    .ok();
    assert_eq!(lab.api(1, "/configs").as_array().unwrap().len(), 2);
}

fn copy_tree(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success(), "{}", from.display());
}

/// Adds two new managers to the lab, and removes the failed managers `n2` and `n3` from the cluster. Then checks that
/// the cluster accepts writes.
fn add_managers(lab: &Lab) {
    for _ in 0..2 {
        lab.lab(&["add", "--manager"]).ok();
    }
    for gone in ["n2", "n3"] {
        lab.ctl(&["node", "rm", "--force", gone]).ok();
    }
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "after",
        "--replicas",
        "2",
        "mesh/whoami:1",
    ])
    .ok();
    let nodes = lab.cluster("/nodes");
    let managers: BTreeSet<u8> = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["ManagerStatus"]["Reachability"] == "reachable")
        .map(number)
        .collect();
    assert_eq!(managers, [1, NODES + 1, NODES + 2].into());
}

/// Kills the surviving original manager and checks that the new managers take over.
fn fail_over_to_new_managers(lab: &Lab) {
    lab.fault(&["kill", "n1"]);
    let write = ["service", "scale", "after=3"];
    lab.wait("a write to succeed without n1", || {
        (lab.ctl_on(NODES + 1, &write).code == 0).then_some(())
    });
    assert_ne!(leader(lab), 1);
    lab.fault(&["start", "n1"]);
    for node in [1, NODES, NODES + 1, NODES + 2] {
        let to = on(node, 8080);
        lab.wait("every node to route to four tasks", || {
            (lab.client(|| (0..40).map(|_| whoami(to).ok()).collect::<Option<Vec<_>>>())?
                .iter()
                .map(|answer| &answer["task"])
                .collect::<BTreeSet<_>>()
                .len()
                == 4)
                .then_some(())
        });
    }
}

/// Waits until the published port on each remaining node forwards traffic to exactly the tasks in `survivors`.
fn wait_for_survivors(lab: &Lab, survivors: &[RunningTask]) {
    let left: BTreeSet<String> = survivors.iter().map(|task| task.id.clone()).collect();
    for node in [1, NODES] {
        let to = on(node, 8080);
        lab.wait("only the surviving tasks to respond", || {
            let seen = lab
                .client(|| (0..40).map(|_| whoami(to)).collect::<Result<Vec<_>, _>>())
                .ok()?;
            let tasks: BTreeSet<_> = seen.iter().map(|answer| answer["task"].clone()).collect();
            (tasks == left).then_some(())
        });
    }
    assert!(survivors.iter().all(is_alive), "{survivors:?}");
}

fn is_alive(task: &RunningTask) -> bool {
    kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), None).is_ok()
}

fn assert_rejects_writes(lab: &Lab) {
    let spec = json!({
        "Name": "lost", "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1"}},
        "Mode": {"Replicated": {"Replicas": 0}},
    });
    let result = call(
        &lab.socket(1),
        "POST",
        "/services/create",
        Some(&spec),
        Duration::from_secs(15),
    );
    assert!(
        matches!(result, Outcome::Response { status: 503, .. }),
        "a manager without quorum should reject writes: {result:?}"
    );
}
