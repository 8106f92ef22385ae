//! `kill -9` of whatever runs the tasks, in random order: what was asked for is there again, tasks that nobody killed
//! are the same ones, and afterwards nothing is held that was not held before.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::{Lab, PATIENCE, count, in_docker, is_in_docker, node_name};
use crate::ingress::{on, task_ids};
use crate::traffic::{met, whoami};
use crate::walk::model::Rng;

const NODES: u8 = 2;
const TASKS: usize = 4;
/// Letters of a task's id.
const TASK_ID: usize = 25;

/// What is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The meshd of a node.
    Daemon(u8),
    /// dockerd, and its containerd with it.
    Engine,
    /// Both at once.
    DaemonAndEngine(u8),
    /// The process that holds a task: containerd's shim or ours.
    Shim,
}

/// What the lab holds of the kernel and of the engine.
#[derive(Debug, PartialEq, Eq)]
struct Held {
    /// Links of each node.
    links: Vec<BTreeSet<String>>,
    /// Namespaces of tasks, of each node.
    namespaces: Vec<BTreeSet<PathBuf>>,
    /// Mounts that each node's meshd sees.
    mounts: Vec<BTreeSet<String>>,
    cgroups: BTreeSet<PathBuf>,
    containers: BTreeSet<String>,
}

impl Held {
    fn by(lab: &Lab) -> Self {
        let nodes = || 1..=NODES;
        Self {
            links: nodes().map(|node| lab.inside(Machine::Node(node_name(node)), links)).collect(),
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

    /// What the lab holds once it is `wanted`, or when patience ends.
    fn once_it_is(wanted: &Self, lab: &Lab) -> Self {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let held = Self::by(lab);
            if held == *wanted || Instant::now() > deadline {
                return held;
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Groups of the lab in every hierarchy.
fn cgroups(lab: &Lab) -> BTreeSet<PathBuf> {
    let root = PathBuf::from("/sys/fs/cgroup");
    let hierarchies = entries("/sys/fs/cgroup").into_iter().chain([root]);
    hierarchies.flat_map(|hierarchy| below(&hierarchy.join(lab.cgroup()))).collect()
}

fn entries(dir: &str) -> BTreeSet<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// How many each meshd has open.
fn descriptors(lab: &Lab) -> Vec<usize> {
    (1..=NODES).map(|node| entries(&format!("/proc/{}/fd", lab.daemon(node))).len()).collect()
}

fn links() -> BTreeSet<String> {
    let table = fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    table.lines().skip(2).filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect()
}

/// The DNS server's is not among them, which stays.
fn namespaces(lab: &Lab, node: u8) -> BTreeSet<PathBuf> {
    let all = lab.inside(Machine::Node(node_name(node)), || entries("/run/mesh/netns"));
    let is_task = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == TASK_ID);
    all.into_iter().filter(is_task).collect()
}

fn mounts(pid: i32) -> BTreeSet<String> {
    let table = fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(str::to_owned).collect()
}

/// Every directory below `dir`.
fn below(dir: &Path) -> Vec<PathBuf> {
    let inner = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    inner.filter(|path| path.is_dir()).flat_map(|path| [vec![path.clone()], below(&path)].concat()).collect()
}

/// Kills the victim and starts it again, if it does not come by itself. Gives the task that went with it.
fn strike(lab: &Lab, victim: Victim) -> Option<String> {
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
    // The only manager's restart ends the sessions of all.
    (1..=NODES).for_each(|node| lab.wait_state(node, "active"));
}

fn parent(pid: i64) -> i32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().parse().unwrap()
}

/// Process and start of a container.
fn life(lab: &Lab, container: &str) -> String {
    lab.docker(&["inspect", "--format", "{{.State.Pid}} {{.State.StartedAt}} {{.State.Running}}", container])
}

fn survives(name: &str) {
    let lab = Lab::up(name, NODES);
    let mut victims = vec![Victim::Shim, Victim::Daemon(1), Victim::Daemon(2)];
    if is_in_docker() {
        victims.extend([Victim::Engine, Victim::DaemonAndEngine(1), Victim::DaemonAndEngine(2)]);
    }
    // A daemon that was started again holds what it found.
    (1..=NODES).for_each(|node| restart(&lab, node, || ()));
    let create =
        ["service", "create", "--name", "web", "-p", "8080:80", "--restart-delay", "0s", "--replicas"];
    let create = || lab.ctl(&[&create[..], &[&TASKS.to_string(), "mesh/whoami:1"]].concat()).ok();
    let bare = cgroups(&lab);
    // The first task brings what stays: its image, and in Docker the groups of all tasks.
    create();
    let foreign = is_in_docker().then(|| {
        let run = ["run", "-d", "--network", "none", "mesh/whoami:1"];
        lab.docker(&run).trim().to_owned()
    });
    let began = foreign.as_ref().map(|container| life(&lab, container));
    lab.ctl(&["service", "rm", "web"]).ok();
    let none_left = || (1..=NODES).all(|node| namespaces(&lab, node).is_empty()).then_some(());
    lab.wait("the first tasks to go", none_left);
    lab.wait("their groups to follow", || (is_in_docker() || cgroups(&lab) == bare).then_some(()));
    let (before, few) = (Held::by(&lab), descriptors(&lab));

    create();
    let seed = std::process::id();
    println!("seed {seed}");
    let mut random = Rng::new(u64::from(seed));
    for round in 0..count(3, 20) {
        let victim = if round == 0 { *victims.last().unwrap() } else { random.pick(&victims) };
        println!("{round}: {victim:?}");
        let tasks = task_ids(&lab, "web");
        let gone = strike(&lab, victim);
        let now = lab.wait("all tasks", || {
            let now = task_ids(&lab, "web");
            (now.len() == TASKS && gone.as_ref().is_none_or(|gone| !now.contains(gone))).then_some(now)
        });
        assert_eq!(now.intersection(&tasks).count(), TASKS - usize::from(gone.is_some()), "{victim:?}");
        lab.wait_converged();
        for node in 1..=NODES {
            let to = on(node, 8080);
            assert_eq!(lab.client(|| met(40, || whoami(to))), now, "n{node} after {victim:?}");
        }
    }

    lab.ctl(&["service", "rm", "web"]).ok();
    lab.wait("the tasks to go", none_left);
    assert_eq!(Held::once_it_is(&before, &lab), before);
    // Connections come and go, but no task leaves one behind.
    for (before, now) in few.into_iter().zip(descriptors(&lab)) {
        assert!(now < before + TASKS, "{before} descriptors became {now}");
    }
    assert_eq!(foreign.as_ref().map(|container| life(&lab, container)), began, "somebody else's container");
}

#[test]
fn tasks_outlive_the_daemons_and_their_shims() {
    survives("kills");
}

#[test]
fn containers_outlive_the_daemons_and_their_shims() {
    in_docker(|| survives("dkills"));
}
