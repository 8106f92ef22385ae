//! Kills meshd, dockerd and shims (the processes that supervise each task) with `SIGKILL` in random order. The service
//! must recover, and no resources may leak. A task may be replaced only if its own shim was killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::{Lab, TIMEOUT, count, in_docker, is_in_docker, node_name};
use crate::support::nodes::on;
use crate::support::rng::Rng;
use crate::support::tasks::task_ids;
use crate::support::traffic::{responders, whoami};

const NODES: u8 = 2;
const TASKS: usize = 4;
/// Length of a task ID.
const TASK_ID_LEN: usize = 25;

/// The process to kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The meshd of a node.
    Daemon(u8),
    /// dockerd and its containerd.
    Engine,
    /// The meshd of one node, together with the dockerd that all nodes share.
    DaemonAndEngine(u8),
    /// The supervisor process (shim) of one task. Depending on the runtime, this is containerd's shim or the native
    /// shim.
    Shim,
}

/// A snapshot of the kernel and Docker resources that the lab uses, for detecting leaks.
#[derive(Debug, PartialEq, Eq)]
struct Resources {
    /// The network interfaces of each node.
    links: Vec<BTreeSet<String>>,
    /// The task network namespaces of each node.
    namespaces: Vec<BTreeSet<PathBuf>>,
    /// The mount points that each node's meshd sees.
    mounts: Vec<BTreeSet<String>>,
    cgroups: BTreeSet<PathBuf>,
    containers: BTreeSet<String>,
}

impl Resources {
    fn snapshot(lab: &Lab) -> Self {
        let nodes = || 1..=NODES;
        Self {
            links: nodes()
                .map(|node| lab.inside(Machine::Node(node_name(node)), links))
                .collect(),
            namespaces: nodes().map(|node| namespaces(lab, node)).collect(),
            mounts: nodes().map(|node| mounts(lab.daemon(node))).collect(),
            cgroups: cgroups(lab),
            containers: if is_in_docker() {
                lab.docker(&["ps", "-aq"]).lines().map(str::to_owned).collect()
            } else {
                BTreeSet::new()
            },
        }
    }

    /// Polls the lab's resources until they equal `wanted` or the timeout elapses, and returns the last snapshot.
    fn wait_for(wanted: &Self, lab: &Lab) -> Self {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let resources = Self::snapshot(lab);
            if resources == *wanted || Instant::now() > deadline {
                return resources;
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Returns the lab's cgroups in all hierarchies.
fn cgroups(lab: &Lab) -> BTreeSet<PathBuf> {
    let root = PathBuf::from("/sys/fs/cgroup");
    let hierarchies = entries("/sys/fs/cgroup").into_iter().chain([root]);
    hierarchies
        .flat_map(|hierarchy| subdirectories(&hierarchy.join(lab.cgroup())))
        .collect()
}

fn entries(dir: &str) -> BTreeSet<PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// Returns the number of open file descriptors of each meshd.
fn descriptors(lab: &Lab) -> Vec<usize> {
    (1..=NODES)
        .map(|node| entries(&format!("/proc/{}/fd", lab.daemon(node))).len())
        .collect()
}

fn links() -> BTreeSet<String> {
    let table = fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    table
        .lines()
        .skip(2)
        .filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()))
        .collect()
}

/// Returns the network namespaces of a node's tasks, excluding the DNS server's permanent namespace.
fn namespaces(lab: &Lab, node: u8) -> BTreeSet<PathBuf> {
    let all = lab.inside(Machine::Node(node_name(node)), || entries("/run/mesh/netns"));
    let is_task = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == TASK_ID_LEN);
    all.into_iter().filter(is_task).collect()
}

fn mounts(pid: i32) -> BTreeSet<String> {
    let table = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
    table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(str::to_owned)
        .collect()
}

/// Returns all directories under `dir`, recursively.
fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let inner = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    inner
        .filter(|path| path.is_dir())
        .flat_map(|path| [vec![path.clone()], subdirectories(&path)].concat())
        .collect()
}

/// Kills the processes that `victim` specifies. Restarts a killed meshd or Docker Engine, but not a killed shim. For a
/// shim, returns the ID of the task that it supervised.
fn kill_victim(lab: &Lab, victim: Victim) -> Option<String> {
    match victim {
        Victim::Daemon(node) => restart(lab, node, || ()),
        Victim::Engine => {
            lab.fault(&["kill-engine"]);
            lab.fault(&["start-engine"]);
        }
        Victim::DaemonAndEngine(node) => restart(lab, node, || {
            lab.fault(&["kill-engine"]);
            lab.fault(&["start-engine"]);
        }),
        Victim::Shim => {
            let task = lab.running("web").remove(0);
            kill(Pid::from_raw(parent(task.pid)), Signal::SIGKILL).unwrap();
            return Some(task.id);
        }
    }
    None
}

fn restart(lab: &Lab, node: u8, meanwhile: impl FnOnce()) {
    let name = node_name(node).to_string();
    lab.fault(&["kill", &name]);
    meanwhile();
    lab.fault(&["start", &name]);
    // Wait for every node to reconnect, because restarting the only manager ends the sessions of all nodes.
    (1..=NODES).for_each(|node| lab.wait_state(node, "active"));
}

fn parent(pid: i64) -> i32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

/// Returns a container's PID, start time and running state.
fn container_state(lab: &Lab, container: &str) -> String {
    lab.docker(&[
        "inspect",
        "--format",
        "{{.State.Pid}} {{.State.StartedAt}} {{.State.Running}}",
        container,
    ])
}

fn check_recovery(name: &str) {
    let lab = Lab::up(name, NODES);
    let mut victims = vec![Victim::Shim, Victim::Daemon(1), Victim::Daemon(2)];
    if is_in_docker() {
        victims.extend([
            Victim::Engine,
            Victim::DaemonAndEngine(1),
            Victim::DaemonAndEngine(2),
        ]);
    }
    // Restart the daemons before recording the baseline for leak detection. Otherwise, resources that a daemon holds
    // only after a restart would look like leaks.
    (1..=NODES).for_each(|node| restart(&lab, node, || ()));
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "-p",
        "8080:80",
        "--restart-delay",
        "0s",
        "--replicas",
    ];
    let create = || {
        lab.ctl(&[&create[..], &[&TASKS.to_string(), "mesh/whoami:1"]].concat())
            .ok()
    };
    let bare = cgroups(&lab);
    // Create and remove a service once before recording the baseline for leak detection. The first task creates
    // resources that are never released: its image and, with Docker, the parent cgroups.
    create();
    let foreign = is_in_docker().then(|| {
        let run = ["run", "-d", "--network", "none", "mesh/whoami:1"];
        lab.docker(&run).trim().to_owned()
    });
    let began = foreign.as_ref().map(|container| container_state(&lab, container));
    lab.ctl(&["service", "rm", "web"]).ok();
    let none_left = || {
        (1..=NODES)
            .all(|node| namespaces(&lab, node).is_empty())
            .then_some(())
    };
    lab.wait("the warm-up tasks to be removed", none_left);
    lab.wait("the cgroups of the warm-up tasks to be removed", || {
        (is_in_docker() || cgroups(&lab) == bare).then_some(())
    });
    let (before, descriptors_before) = (Resources::snapshot(&lab), descriptors(&lab));

    create();
    let seed = std::process::id();
    println!("seed {seed}");
    let mut random = Rng::new(u64::from(seed));
    for round in 0..count(3, 20) {
        let victim = if round == 0 {
            *victims.last().unwrap()
        } else {
            random.pick(&victims)
        };
        println!("{round}: {victim:?}");
        let tasks = task_ids(&lab, "web");
        let gone = kill_victim(&lab, victim);
        let now = lab.wait("all replicas to run", || {
            let now = task_ids(&lab, "web");
            (now.len() == TASKS && gone.as_ref().is_none_or(|gone| !now.contains(gone))).then_some(now)
        });
        assert_eq!(
            now.intersection(&tasks).count(),
            TASKS - usize::from(gone.is_some()),
            "{victim:?}"
        );
        lab.wait_converged();
        for node in 1..=NODES {
            let to = on(node, 8080);
            assert_eq!(
                lab.client(|| responders(40, || whoami(to))),
                now,
                "n{node} after {victim:?}"
            );
        }
    }

    lab.ctl(&["service", "rm", "web"]).ok();
    lab.wait("the tasks to be removed", none_left);
    assert_eq!(Resources::wait_for(&before, &lab), before);
    // Detect a per-task leak of file descriptors: fail if a daemon has gained at least as many descriptors as there are
    // tasks. Smaller increases are tolerated, because the number of open connections varies.
    for (before, now) in descriptors_before.into_iter().zip(descriptors(&lab)) {
        assert!(
            now < before + TASKS,
            "open file descriptors grew from {before} to {now}"
        );
    }
    assert_eq!(
        foreign.as_ref().map(|container| container_state(&lab, container)),
        began,
        "an unrelated container was restarted or stopped"
    );
}

#[test]
fn tasks_recover_after_daemons_and_shims_are_killed() {
    check_recovery("kills");
}

#[test]
#[ignore = "slow"]
fn docker_tasks_recover_after_daemons_and_shims_are_killed() {
    in_docker(|| check_recovery("dkills"));
}
