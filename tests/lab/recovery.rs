//! Two of three managers lose their disks: the third goes on alone with everything, and is joined by new ones.

use crate::call::{Said, call};
use crate::failover::{leader, whole};
use crate::harness::{Lab, RunningTask, node_name, number};
use crate::ingress::{on, task_ids};
use crate::traffic::whoami;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::kill;
use nix::unistd::Pid;
use serde_json::json;

/// The cluster's networks; a node with Docker lists those of its engine beside them.
const OVERLAYS: &str = "/networks?filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D";

/// Three managers and a worker.
const NODES: u8 = 4;

/// `--dry-run` says before what the command would do, and new managers join the one that was left.
#[test]
fn the_last_of_three_disks_brings_everything_back() {
    let lab = Lab::with_managers("recovery", NODES, 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(&[&create[..], &["web", "--mode", "global", "-p", "8080:80", "mesh/whoami:1"]].concat()).ok();
    let survivors: Vec<RunningTask> =
        lab.running("web").into_iter().filter(|task| [1, NODES].contains(&task.node)).collect();
    assert_eq!(survivors.len(), 2);
    let networks = lab.cluster(OVERLAYS);
    let tokens = ["worker", "manager"].map(|role| lab.ctl(&["swarm", "join-token", "-q", role]).ok());

    for node in [2, 3].map(|node| node_name(node).to_string()) {
        lab.fault(&["crash", &node]);
        lab.fault(&["wipe", &node]);
    }
    assert!(survivors.iter().all(is_alive), "{survivors:?}");
    refuses_writes(&lab);

    let force = ["swarm", "init", "--force-new-cluster", "--advertise-addr", "192.0.2.11"];
    let said = lab.ctl(&[&force[..], &["--dry-run"]].concat()).ok();
    for word in ["Kept: 4 nodes", "n2", "n3", "Nothing was changed"] {
        assert!(said.contains(word), "the dry run should name {word:?}: {said}");
    }
    refuses_writes(&lab);
    lab.ctl(&force).ok();

    lab.wait("n1 to lead alone", || whole(&lab, 1).then_some(()));
    lab.wait("the tasks to be seen running", || {
        let now: Vec<_> = lab.running("web").into_iter().map(|task| (task.id, task.node, task.pid)).collect();
        survivors.iter().all(|task| now.contains(&(task.id.clone(), task.node, task.pid))).then_some(())
    });
    answers(&lab, &survivors);
    assert_eq!(lab.cluster(OVERLAYS), networks);
    assert_eq!(["worker", "manager"].map(|role| lab.ctl(&["swarm", "join-token", "-q", role]).ok()), tokens);
    grow_again(&lab);
    let now = task_ids(&lab, "web");
    assert!(
        survivors.iter().all(|task| now.contains(&task.id) && is_alive(task)),
        "{survivors:?}, now {now:?}"
    );
    go_on_without_the_last(&lab);
}

/// The leader relies on what this manager had acknowledged, and it is not there any more.
#[test]
fn a_manager_with_an_old_disk_comes_again_as_a_new_one() {
    let lab = Lab::with_managers("olddisk", 3, 3);
    let old = [1, 2, 3].into_iter().find(|manager| *manager != leader(&lab)).unwrap();
    let name = node_name(old).to_string();
    let disk = lab.disk(old);
    let copy = disk.with_extension("copy");
    let write = |from: u32| {
        for number in from..from + 50 {
            lab.ctl(&["config", "create", &format!("c{number}"), "/etc/hostname"]).ok();
        }
    };
    write(0);
    lab.fault(&["term", &name]);
    copy_tree(&disk, &copy);
    lab.fault(&["start", &name]);
    lab.wait("every manager to count again", || whole(&lab, 3).then_some(()));
    write(50);
    lab.fault(&["term", &name]);
    std::fs::remove_dir_all(&disk).unwrap();
    std::fs::rename(&copy, &disk).unwrap();
    lab.fault(&["start", &name]);
    lab.wait("every manager to count again", || whole(&lab, 3).then_some(()));
    let log = String::from_utf8_lossy(&lab.log(old)).into_owned();
    assert!(log.contains("its disk was put back from an older copy"), "{log}");
    // It votes again: without another one the two go on.
    let other = [1, 2, 3].into_iter().find(|manager| *manager != leader(&lab) && *manager != old).unwrap();
    lab.fault(&["kill", &node_name(other).to_string()]);
    lab.wait("a write", || {
        (lab.ctl_on(old, &["config", "create", "last", "/etc/hostname"]).code == 0).then_some(())
    });
    assert_eq!(lab.api(old, "/configs").as_array().unwrap().len(), 101);
}

/// Stops a manager, or all of them one after the other, and copies their disks as they are then.
fn back_up(lab: &Lab, managers: &[u8]) -> Vec<(u8, PathBuf)> {
    let copied = managers.iter().map(|manager| {
        let (name, disk) = (node_name(*manager).to_string(), lab.disk(*manager));
        let copy = disk.with_extension("copy");
        lab.fault(&["term", &name]);
        copy_tree(&disk, &copy);
        lab.fault(&["start", &name]);
        lab.wait("a manager to count again", || lab.read(*manager, "/nodes"));
        (*manager, copy)
    });
    copied.collect()
}

/// Puts disks back from copies, while every meshd is stopped.
fn put_back(lab: &Lab, copies: Vec<(u8, PathBuf)>) {
    for (manager, copy) in copies {
        std::fs::remove_dir_all(lab.disk(manager)).unwrap();
        std::fs::rename(copy, lab.disk(manager)).unwrap();
    }
}

fn write(lab: &Lab, name: &str) {
    lab.ctl(&["config", "create", name, "/etc/hostname"]).ok();
}

/// What they would elect among themselves would not know what was acknowledged since.
#[test]
fn managers_that_were_mostly_put_back_from_old_copies_wait_for_the_user() {
    let lab = Lab::with_managers("mostold", 3, 3);
    write(&lab, "before");
    let copies = back_up(&lab, &[2, 3]);
    write(&lab, "after");
    for name in ["n1", "n2", "n3"] {
        lab.fault(&["term", name]);
    }
    put_back(&lab, copies);
    for name in ["n2", "n3"] {
        lab.fault(&["start", name]);
    }
    let says_so = |node: u8| {
        let said = lab.ctl_on(node, &["node", "ls"]);
        (said.code != 0 && said.stderr.contains("--force-new-cluster")).then_some(())
    };
    for node in [2, 3] {
        lab.wait("what to do", || says_so(node));
    }
    lab.fault(&["start", "n1"]);
    // Longer than an election takes.
    std::thread::sleep(Duration::from_secs(12));
    assert!([2, 3].into_iter().all(|node| says_so(node).is_some()), "they do not go on by themselves");
    lab.ctl(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "192.0.2.11"]).ok();
    assert_eq!(lab.api(1, "/configs").as_array().unwrap().len(), 2, "what was acknowledged is there");
    lab.wait("the others to be workers", || {
        let nodes = lab.api(1, "/nodes");
        let ready = nodes.as_array().unwrap().iter().filter(|node| node["Status"]["State"] == "ready");
        (ready.count() == 3).then_some(())
    });
}

#[test]
fn one_of_two_managers_with_an_old_disk_says_what_to_do() {
    let lab = Lab::with_managers("oneold", 2, 2);
    write(&lab, "before");
    let copies = back_up(&lab, &[2]);
    write(&lab, "after");
    lab.fault(&["term", "n2"]);
    put_back(&lab, copies);
    lab.fault(&["start", "n2"]);
    lab.wait("what to do", || {
        lab.ctl_on(2, &["node", "ls"]).stderr.contains("--force-new-cluster").then_some(())
    });
    lab.ctl(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "192.0.2.11"]).ok();
    assert_eq!(lab.api(1, "/configs").as_array().unwrap().len(), 2);
}

fn copy_tree(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success(), "{}", from.display());
}

/// Two new managers join.
fn grow_again(lab: &Lab) {
    for _ in 0..2 {
        lab.lab(&["add", "--manager"]).ok();
    }
    for gone in ["n2", "n3"] {
        lab.ctl(&["node", "rm", "--force", gone]).ok();
    }
    lab.ctl(&["service", "create", "--name", "after", "--replicas", "2", "mesh/whoami:1"]).ok();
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

/// The manager that was left is lost, too; the new ones have everything.
fn go_on_without_the_last(lab: &Lab) {
    lab.fault(&["kill", "n1"]);
    let write = ["service", "scale", "after=3"];
    lab.wait("a write without n1", || (lab.ctl_on(NODES + 1, &write).code == 0).then_some(()));
    assert_ne!(leader(lab), 1);
    lab.fault(&["start", "n1"]);
    for node in [1, NODES, NODES + 1, NODES + 2] {
        let to = on(node, 8080);
        lab.wait("every node to answer from four tasks", || {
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

/// The nodes that are left answer, through the tasks that are left and no others.
fn answers(lab: &Lab, survivors: &[RunningTask]) {
    let left: BTreeSet<String> = survivors.iter().map(|task| task.id.clone()).collect();
    for node in [1, NODES] {
        let to = on(node, 8080);
        lab.wait("the tasks that are left to answer, and no others", || {
            let seen = lab.client(|| (0..40).map(|_| whoami(to)).collect::<Result<Vec<_>, _>>()).ok()?;
            let tasks: BTreeSet<_> = seen.iter().map(|answer| answer["task"].clone()).collect();
            (tasks == left).then_some(())
        });
    }
    assert!(survivors.iter().all(is_alive), "{survivors:?}");
}

fn is_alive(task: &RunningTask) -> bool {
    kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), None).is_ok()
}

fn refuses_writes(lab: &Lab) {
    let spec = json!({
        "Name": "lost", "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1"}},
        "Mode": {"Replicated": {"Replicas": 0}},
    });
    let said = call(&lab.socket(1), "POST", "/services/create", Some(&spec), Duration::from_secs(15));
    assert!(matches!(said, Said::Answer { status: 503, .. }), "a minority accepts no write: {said:?}");
}
