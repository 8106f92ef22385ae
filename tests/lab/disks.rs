//! Tests managers whose disk is frozen or full. The other nodes stay ready and no task is replaced. With three
//! managers, writes continue through every manager's socket.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use serde_json::{Value, json};

use crate::call::{Outcome, call};
use crate::failover::{StopOnDrop, leader, managers_ready};
use crate::harness::{Lab, TIMEOUT, bin, count, node_name, number};
use crate::ingress::on;
use crate::traffic::{assert_no_failures, load};

/// Timeout of one API write attempt after a disk fault.
const NEXT_WRITE: Duration = Duration::from_secs(2);

/// Maximum latency of an API write before the test fails. The limit leaves enough time for a leader election.
const MAX_WRITE_LATENCY: Duration = Duration::from_secs(5);

/// Number of configs that the test creates on each manager after a disk fault. Each config contains `LARGE` bytes of
/// data.
const WRITES: usize = 8;
const LARGE: usize = 400 << 10;

/// Maximum number of API writes that the test sends while it waits for a manager with a disk fault to reject one.
const MAX_WRITES: usize = 1000;

/// Minimum number of bytes that Raft must still be able to write after the disk has filled up.
const RESERVED_BYTES: usize = 4 << 20;

/// Duration of a disk fault. It is long enough that a node's tasks would be replaced if the fault stopped the node's
/// heartbeats.
const LONG: Duration = Duration::from_secs(13);

/// Returns the size of a manager's disk in bytes. The disk also holds the built-in image, which is a copy of meshd.
fn disk_size() -> u64 {
    bin().join("meshd").metadata().unwrap().len() + count(128, 896) as u64 * (1 << 20)
}

/// Separate loop-mounted file systems for the managers' data directories.
pub struct Disks<'a>(&'a Lab);

impl<'a> Disks<'a> {
    /// Moves the data directory of each of the first `managers` nodes to a new ext4 file system of `bytes`.
    pub fn mount(lab: &'a Lab, managers: u8, bytes: u64) -> Self {
        let disks = Self(lab);
        for manager in 1..=managers {
            let (directory, name) = (lab.disk(manager), node_name(manager).to_string());
            let aside = directory.with_extension("aside");
            // Keep the disk image in memory. If all images were on one real disk, one manager's writes would delay the
            // other managers.
            let image = Path::new("/dev/shm").join(format!("{}-{name}.img", lab.name()));
            std::fs::File::create(&image).unwrap().set_len(bytes).unwrap();
            run("mkfs.ext4", &["-q", "-m", "0", path(&image)]);
            lab.fault(&["term", &name]);
            std::fs::create_dir(&aside).unwrap();
            disks.on(manager, || {
                run("mount", &["--bind", path(&directory), path(&aside)]);
                run("mount", &["-o", "loop", path(&image), path(&directory)]);
                run("cp", &["-a", &format!("{}/.", path(&aside)), path(&directory)]);
                // The lab's Docker Engine does not see a node's mounts, so the files that it needs stay on the host.
                if aside.join("docker").exists() {
                    run("mount", &["--bind", path(&aside.join("docker")), path(&directory.join("docker"))]);
                }
                // Remove the marker file that lets a manager detect that its data directory was copied. A manager that
                // detects a copy delays its start.
                std::fs::remove_file(directory.join("cluster/raft/state.born")).unwrap();
            });
            // Delete the disk image file now. The mounted file system keeps working, because the loop device holds the
            // file open.
            std::fs::remove_file(&image).unwrap();
            lab.fault(&["start", &name]);
            lab.wait("all managers to be reachable", || managers_ready(lab, managers).then_some(()));
        }
        disks
    }

    fn on<T: Send>(&self, manager: u8, work: impl FnOnce() -> T + Send) -> T {
        self.0.inside(Machine::Node(node_name(manager)), work)
    }

    fn inject(&self, manager: u8, fault: Fault) {
        let directory = self.0.disk(manager);
        self.on(manager, || match fault {
            Fault::Frozen => run("fsfreeze", &["-f", path(&directory)]),
            Fault::Full => {
                let filler = format!("{}/filler", path(&directory));
                // Fill most of the disk with `fallocate`, which is faster than writing data. `dd` fills the rest.
                let stats = nix::sys::statvfs::statvfs(&directory).unwrap();
                let most = stats.blocks_available() * stats.fragment_size() / 100 * 95;
                run("fallocate", &["-l", &most.to_string(), &filler]);
                let ran = Command::new("dd")
                    .args(["if=/dev/zero", &format!("of={filler}"), "bs=64k", "oflag=append", "conv=notrunc"])
                    .output()
                    .unwrap();
                assert!(!ran.status.success(), "dd should fail when the disk is full: {ran:?}");
            }
        });
    }

    fn repair(&self, manager: u8, fault: Fault) {
        let directory = self.0.disk(manager);
        self.on(manager, || match fault {
            Fault::Frozen => run("fsfreeze", &["-u", path(&directory)]),
            Fault::Full => std::fs::remove_file(directory.join("filler")).unwrap(),
        });
    }
}

impl Drop for Disks<'_> {
    /// Thaws all disks, because a frozen disk would block the removal of the lab.
    fn drop(&mut self) {
        for manager in 1..=3 {
            let directory = self.0.disk(manager);
            // Ignore the result, because `fsfreeze -u` fails if the disk is not frozen.
            self.on(manager, || drop(Command::new("fsfreeze").args(["-u", path(&directory)]).output()));
        }
    }
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[track_caller]
pub fn run(program: &str, arguments: &[&str]) {
    let ran = Command::new(program).args(arguments).output().unwrap();
    assert!(ran.status.success(), "{program} {arguments:?}: {ran:?}");
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Frozen,
    Full,
}

/// A test cluster in which each manager has its own disk and every node runs a task of one global service.
struct Trial<'a> {
    lab: &'a Lab,
    disks: Disks<'a>,
}

impl<'a> Trial<'a> {
    fn new(lab: &'a Lab, managers: u8) -> Self {
        let disks = Disks::mount(lab, managers, disk_size());
        let create =
            ["service", "create", "--name", "web", "--mode", "global", "-p", "8080:80", "mesh/whoami:1"];
        lab.ctl(&create).ok();
        Self { lab, disks }
    }

    fn tasks(&self) -> Vec<(String, i64)> {
        let mut tasks: Vec<_> = self.lab.running("web").into_iter().map(|task| (task.id, task.pid)).collect();
        tasks.sort();
        tasks
    }

    /// Removes the configs that the test created. Otherwise they would add up to hundreds of megabytes, and each Raft
    /// snapshot would take seconds.
    fn remove_writes(&self) {
        let socket = self.lab.socket(1);
        for config in self.lab.api(1, "/configs").as_array().unwrap() {
            let path = format!("/configs/{}", config["ID"].as_str().unwrap());
            let outcome = call(&socket, "DELETE", &path, None, TIMEOUT);
            assert!(matches!(outcome, Outcome::Response { status: 204, .. }), "{path}: {outcome:?}");
        }
    }

    /// Returns the nodes that are not ready according to the manager `observer`.
    fn unready(&self, observer: u8) -> Vec<Unready> {
        unready_of(&self.lab.api(observer, "/nodes"))
    }

    /// Runs `work` while polling the node list of the manager `observer`. Returns the result of `work`, and every node
    /// that was listed as not ready in the meantime.
    fn watched<T>(&self, observer: u8, work: impl FnOnce() -> T) -> (T, BTreeSet<Unready>) {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let stop_guard = StopOnDrop(&stop);
            let watcher = scope.spawn(|| {
                let mut down = BTreeSet::new();
                while !stop.load(Ordering::Relaxed) {
                    down.extend(self.lab.read(observer, "/nodes").iter().flat_map(unready_of));
                    thread::sleep(Duration::from_millis(100));
                }
                down.into_iter().chain(self.unready(observer)).collect()
            });
            let done = work();
            drop(stop_guard);
            (done, watcher.join().unwrap())
        })
    }

    /// Runs `work` while a client sends requests to the nodes numbered 1 to `nodes`. Asserts that no request fails.
    fn under_load(&self, nodes: u8, work: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        let targets: Vec<_> = (1..=nodes).map(|node| on(node, 8080)).collect();
        thread::scope(|scope| {
            let stop_guard = StopOnDrop(&stop);
            let traffic = scope.spawn(|| self.lab.client(|| load(&targets, 50, &stop)));
            work();
            drop(stop_guard);
            assert_no_failures(&[traffic.join().unwrap()]);
        });
    }
}

/// A node that is not ready.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Unready {
    node: u8,
    /// Whether the node is connected, and only refuses new tasks because it cannot save its state.
    cannot_save: bool,
}

fn unready_of(nodes: &Value) -> Vec<Unready> {
    let cannot_save = |status: &Value| {
        status["State"] == "unknown" && status["Message"].to_string().contains("cluster/view")
    };
    let down = nodes.as_array().unwrap().iter().filter(|node| node["Status"]["State"] != "ready");
    down.map(|node| Unready { node: number(node), cannot_save: cannot_save(&node["Status"]) }).collect()
}

/// Returns the faults to inject, each with its round number. Every round has a frozen disk and then a full disk.
fn faults(rounds: usize) -> impl Iterator<Item = (usize, Fault)> {
    (0..rounds).flat_map(|round| [(round, Fault::Frozen), (round, Fault::Full)])
}

/// Creates [`WRITES`] configs through the API socket and returns the highest latency. Several writes are needed,
/// because a single write could fit into unused space in the managers' files even on a full disk.
fn next_writes(socket: &Path, name: &str) -> Duration {
    (0..WRITES).map(|number| next_write(socket, &format!("{name}-{number}"))).max().unwrap()
}

fn next_write(socket: &Path, name: &str) -> Duration {
    let start = Instant::now();
    let data = "eHh4".repeat(LARGE / 3);
    for attempt in 0.. {
        let body = json!({"Name": format!("{name}-{attempt}"), "Data": data});
        match call(socket, "POST", "/configs/create", Some(&body), NEXT_WRITE) {
            Outcome::Response { status: 200..=299, .. } => break,
            outcome => assert!(
                start.elapsed() < 10 * NEXT_WRITE,
                "no write was accepted through {}: {outcome:?}",
                path(socket)
            ),
        }
        thread::sleep(Duration::from_millis(20));
    }
    start.elapsed()
}

/// Calls [`next_writes`] concurrently on the API sockets of all three managers. Returns the highest write latency of
/// each manager.
fn next_writes_of_all(lab: &Lab, name: &str) -> Vec<Duration> {
    thread::scope(|scope| {
        let writers = lab.sockets(1..=3).into_iter().zip(1..).map(|(socket, manager): (_, u8)| {
            scope.spawn(move || next_writes(&socket, &format!("{name}-{manager}")))
        });
        let writers: Vec<_> = writers.collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    })
}

#[test]
#[ignore = "slow"]
fn leader_disk_fault_does_not_disrupt_cluster() {
    let lab = Lab::with_managers("disk3", 4, 3);
    let trial = Trial::new(&lab, 3);
    let before = trial.tasks();
    trial.under_load(4, || {
        for (round, fault) in faults(count(1, 3)) {
            let faulty = leader(&lab);
            trial.disks.inject(faulty, fault);
            let (waits, down) = trial.watched(if faulty == 1 { 2 } else { 1 }, || {
                let waits = next_writes_of_all(&lab, &format!("{fault:?}{round}"));
                thread::sleep(if round == 0 { LONG } else { Duration::ZERO });
                waits
            });
            println!("{fault:?} disk on n{faulty}: highest write latencies {waits:?}");
            trial.disks.repair(faulty, fault);
            assert!(
                down.iter().all(|unready| unready.node == faulty),
                "nodes {down:?} were down, but only n{faulty} had a disk fault"
            );
            assert!(waits.iter().all(|wait| *wait <= MAX_WRITE_LATENCY), "{fault:?}: {waits:?}");
            lab.wait("all managers to be reachable", || managers_ready(&lab, 3).then_some(()));
            assert_eq!(trial.tasks(), before, "no task should be replaced");
            trial.remove_writes();
        }
    });
}

#[test]
#[ignore = "slow"]
fn single_manager_is_read_only_during_disk_fault() {
    // Use a fresh cluster for each repetition, so that a full disk causes write errors quickly. Each repetition
    // enlarges the manager's state file and leaves unused space in it. On a reused cluster, the test would have to fill
    // that space before any write failed.
    for _ in 0..count(1, 2) {
        let lab = Lab::up("disk1", 3);
        let trial = Trial::new(&lab, 1);
        let before = trial.tasks();
        trial.under_load(3, || {
            for (round, fault) in faults(count(1, 2)) {
                check_single_manager_fault(&trial, fault, round);
                assert_eq!(trial.tasks(), before, "no task should be replaced");
                trial.remove_writes();
            }
        });
    }
}

fn check_single_manager_fault(trial: &Trial<'_>, fault: Fault, round: usize) {
    let socket = trial.lab.socket(1);
    trial.disks.inject(1, fault);
    // If its agent writes to the full disk, the manager's own node becomes unschedulable (guarantee F23).
    let is_allowed =
        |unready: &Unready| matches!(fault, Fault::Full) && unready.node == 1 && unready.cannot_save;
    let write = |number: usize, limit| {
        let body = json!({"Name": format!("{fault:?}{round}-{number}"), "Data": "eHh4".repeat(LARGE / 3)});
        call(&socket, "POST", "/configs/create", Some(&body), limit)
    };
    let is_refused = |outcome: &Outcome| matches!(outcome, Outcome::Response { status: 503, .. });
    // Once the manager has detected the disk fault, it rejects writes with status 503. A later write may still succeed
    // if the manager finds free space inside its state file. So keep writing until two consecutive writes are rejected.
    let refused_from =
        |first: usize| (first..MAX_WRITES).find(|number| is_refused(&write(*number, TIMEOUT))).unwrap();
    let ((noticed, last), down) = trial.watched(1, || {
        let noticed = refused_from(0);
        let mut last = noticed;
        loop {
            thread::sleep(NEXT_WRITE);
            let next = refused_from(last + 1);
            if next == last + 1 {
                return (noticed, next);
            }
            last = next;
        }
    });
    assert!(down.iter().all(is_allowed), "{fault:?}: {down:?}");
    // The manager reserves disk space for Raft in advance. Check that this reserve let the manager write at least
    // `RESERVED_BYTES` after another process had filled the disk.
    let has_reserve = matches!(fault, Fault::Frozen) || noticed * LARGE >= RESERVED_BYTES;
    assert!(has_reserve, "only {noticed} writes succeeded on the full disk");
    let start = Instant::now();
    while start.elapsed() < LONG {
        // Check that the manager still serves reads and keeps its nodes. The disk is repaired only after this
        // loop, so a read that waited for the disk would time out.
        let down = trial.unready(1);
        assert!(down.iter().all(is_allowed), "{fault:?}: {down:?}");
        thread::sleep(Duration::from_millis(200));
    }
    // The manager knows of the fault, so it must refuse sooner than the five seconds in which it detects a stall.
    let outcome = write(last + 1, Duration::from_secs(4));
    trial.disks.repair(1, fault);
    assert!(is_refused(&outcome), "{fault:?}: {outcome:?}");
    let wait = next_write(&socket, &format!("after-{fault:?}{round}"));
    trial.lab.wait("all nodes to be ready", || trial.unready(1).is_empty().then_some(()));
    println!(
        "{fault:?} disk on the only manager: {noticed} writes succeeded; the first write after the repair \
         took {wait:?}"
    );
}
