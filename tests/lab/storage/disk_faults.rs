//! Tests managers whose disk is frozen, full or has failed. The other nodes stay ready and no task is replaced. With three
//! managers, writes continue through every manager's socket. With one, workers restart their own tasks, and the
//! operator is notified.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::call::{Outcome, call};
use crate::support::disks::{Disks, Fault, path};
use crate::support::harness::{Lab, TIMEOUT, bin, count, number};
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::notifications::{Receiver, problems, set_url};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, load, whoami};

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

/// A test cluster in which each manager has its own disk and every node runs a task of one global service.
struct Trial<'a> {
    lab: &'a Lab,
    disks: Disks<'a>,
}

impl<'a> Trial<'a> {
    fn new(lab: &'a Lab, managers: u8) -> Self {
        let disks = Disks::mount(lab, managers, disk_size());
        let create = [
            "service",
            "create",
            "--name",
            "web",
            "--mode",
            "global",
            "-p",
            "8080:80",
            "mesh/whoami:1",
        ];
        lab.ctl(&create).ok();
        Self { lab, disks }
    }

    fn tasks(&self) -> Vec<(String, i64)> {
        let mut tasks: Vec<_> = self
            .lab
            .running("web")
            .into_iter()
            .map(|task| (task.id, task.pid))
            .collect();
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
            assert!(
                matches!(outcome, Outcome::Response { status: 204, .. }),
                "{path}: {outcome:?}"
            );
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
    let down = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["Status"]["State"] != "ready");
    down.map(|node| Unready {
        node: number(node),
        cannot_save: cannot_save(&node["Status"]),
    })
    .collect()
}

/// Returns the faults to inject, each with its round number. Every round has a frozen disk and then a full disk.
fn faults(rounds: usize) -> impl Iterator<Item = (usize, Fault)> {
    (0..rounds).flat_map(|round| [(round, Fault::Frozen), (round, Fault::Full)])
}

/// Creates [`WRITES`] configs through the API socket and returns the highest latency. Several writes are needed,
/// because a single write could fit into unused space in the managers' files even on a full disk.
fn next_writes(socket: &Path, name: &str) -> Duration {
    (0..WRITES)
        .map(|number| next_write(socket, &format!("{name}-{number}")))
        .max()
        .unwrap()
}

fn next_write(socket: &Path, name: &str) -> Duration {
    let start = Instant::now();
    let data = "eHh4".repeat(LARGE / 3);
    for attempt in 0.. {
        let body = json!({"Name": format!("{name}-{attempt}"), "Data": data});
        match call(socket, "POST", "/configs/create", Some(&body), NEXT_WRITE) {
            Outcome::Response {
                status: 200..=299, ..
            } => break,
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
        let writers = lab
            .sockets(1..=3)
            .into_iter()
            .zip(1..)
            .map(|(socket, manager): (_, u8)| {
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
            assert!(
                waits.iter().all(|wait| *wait <= MAX_WRITE_LATENCY),
                "{fault:?}: {waits:?}"
            );
            lab.wait("all managers to be reachable", || {
                managers_ready(&lab, 3).then_some(())
            });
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
    let refused_from = |first: usize| {
        (first..MAX_WRITES)
            .find(|number| is_refused(&write(*number, TIMEOUT)))
            .unwrap()
    };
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
    trial.lab.wait("all nodes to be ready", || {
        trial.unready(1).is_empty().then_some(())
    });
    println!(
        "{fault:?} disk on the only manager: {noticed} writes succeeded; the first write after the repair \
         took {wait:?}"
    );
}

/// Time within which the operator must learn of a fault.
const ALARM_TIMEOUT: Duration = Duration::from_mins(2);

/// Starts the service `web` on n2, and returns the ID of its task.
fn create_on_worker(lab: &Lab, options: &str) -> String {
    lab.must(&format!(
        "service create -q --name web --constraint node.hostname==n2 -p 8080:80 {options} mesh/whoami:1"
    ));
    lab.running("web").remove(0).id
}

/// Kills the process of the task `id` of `web`, and waits until the same task serves from a new process.
fn crash_and_await_restart(lab: &Lab, id: &str) {
    let pid = || {
        let container = lab.read(2, &format!("/containers/web.1.{id}/json"))?;
        let pid = i32::try_from(container["State"]["Pid"].as_i64()?).ok()?;
        (pid > 1).then_some(pid)
    };
    let old = lab.wait("the task's process", pid);
    kill(Pid::from_raw(old), Signal::SIGKILL).unwrap();
    lab.wait("the worker to restart its task", || {
        pid().filter(|new| *new != old)?;
        lab.client(|| whoami(on(2, 8080))).ok()
    });
}

fn is_view_stale(lab: &Lab) -> bool {
    problems(lab, 1)
        .iter()
        .any(|it| it["Kind"] == "stale-view" && it["Severity"] == "critical" && it["Subject"]["Name"] == "n1")
}

/// The report of the crash is the first write to the frozen disk, so the manager knows nothing of its fault yet.
#[test]
fn worker_restarts_task_whose_end_is_not_acknowledged() {
    let lab = Lab::up("unacked", 2);
    let disks = Disks::mount(&lab, 1, disk_size());
    let task = create_on_worker(&lab, "--restart-delay 1s");
    disks.inject(1, Fault::Frozen);
    crash_and_await_restart(&lab, &task);
    lab.wait("a stale view", || is_view_stale(&lab).then_some(()));
    let listed = lab.ctl(&["service", "ps", "web"]);
    assert!(
        listed.stderr.contains("cannot store changes"),
        "{}",
        listed.stderr
    );

    disks.repair(1, Fault::Frozen);
    lab.wait("the cluster to be well", || {
        let is_well = lab.running("web").len() == 1 && problems(&lab, 1).is_empty();
        lab.client(|| whoami(on(2, 8080))).ok().filter(|_| is_well)
    });
}

/// Requests per second with which a half-alive manager is compared with one that is switched off.
const RATE: u32 = 20;

/// Applies `impair` to the only manager of a new lab, and crashes a task. Returns the number of lost requests.
fn lost_requests(name: &str, impair: impl FnOnce(&Lab, &Disks<'_>)) -> usize {
    let lab = Lab::up(name, 2);
    let disks = Disks::mount(&lab, 1, disk_size());
    let task = create_on_worker(&lab, "");
    lab.wait_converged();
    let stop = AtomicBool::new(false);
    let (requests, outage) = thread::scope(|scope| {
        let stopped = StopOnDrop(&stop);
        let requests = scope.spawn(|| lab.client(|| load(&[on(2, 8080)], RATE, &stop)));
        impair(&lab, &disks);
        let crashed = Instant::now();
        crash_and_await_restart(&lab, &task);
        let outage = crashed.elapsed();
        drop(stopped);
        (requests.join().unwrap(), outage)
    });
    // A request that waits for its timeout keeps the client from sending the following ones, which are lost too.
    let due = usize::try_from((outage * RATE).as_secs()).unwrap();
    let lost = requests.failed.len().max(due);
    println!(
        "{name}: {} requests served, {lost} lost in {outage:?}",
        requests.done
    );
    lost
}

#[test]
#[ignore = "slow"]
fn half_alive_manager_loses_no_more_requests_than_dead_one() {
    let switched_off = lost_requests("mgroff", |lab, _| lab.fault(&["crash", "n1"]));
    let hung = lost_requests("mgrhung", |_, disks| disks.inject(1, Fault::Frozen));
    let failed = lost_requests("mgrfail", |_, disks| disks.inject(1, Fault::Failed));
    let new_session = lost_requests("mgrsess", |lab, disks| {
        disks.inject(1, Fault::Frozen);
        lab.fault(&["term", "n2"]);
        lab.fault(&["start", "n2"]);
        lab.wait_state(2, "active");
    });
    // The time that a process takes to start differs between runs, by less than a second.
    let limit = switched_off + RATE as usize;
    for lost in [hung, failed, new_session] {
        assert!(
            lost <= limit,
            "{lost} requests were lost, and {switched_off} without the manager"
        );
    }
}

/// Injects `fault` into the disk of an idle cluster's only manager. Checks that the operator learns of it, and that a
/// worker restarts even an at-most-once task, in a session that the manager has accepted during the fault.
fn check_alarm_and_restart(lab: &Lab, disks: &Disks<'_>, fault: Fault) -> Receiver {
    let task = create_on_worker(lab, "--label mesh.at-most-once=on");
    let receiver = Receiver::start(lab);
    set_url(lab, "heartbeat", &Receiver::url()).ok();
    lab.wait("the first periodic heartbeat", || {
        (receiver.heartbeats() > 1).then_some(())
    });

    disks.inject(1, fault);
    let heartbeats = receiver.heartbeats();
    lab.wait_up_to(ALARM_TIMEOUT, "a message", || {
        receiver.has(&["CRITICAL: node n1"]).then_some(())
    });
    assert!(is_view_stale(lab));
    lab.fault(&["term", "n2"]);
    lab.fault(&["start", "n2"]);
    lab.wait_state(2, "active");
    crash_and_await_restart(lab, &task);
    assert_eq!(receiver.heartbeats(), heartbeats);
    receiver
}

#[test]
#[ignore = "slow"]
fn failed_disk_of_only_manager_is_notified() {
    let lab = Lab::up("deaddisk", 2);
    let disks = Disks::mount(&lab, 1, disk_size());
    check_alarm_and_restart(&lab, &disks, Fault::Failed);
}

#[test]
#[ignore = "slow"]
fn hung_disk_of_only_manager_is_notified_once() {
    let lab = Lab::up("hungdisk", 2);
    let disks = Disks::mount(&lab, 1, disk_size());
    let receiver = check_alarm_and_restart(&lab, &disks, Fault::Frozen);
    receiver.take();
    disks.repair(1, Fault::Frozen);
    receiver.wait_for(&lab, &["ENDED", "node n1"]);
    assert!(receiver.heartbeats() > 0 && !receiver.has(&["CRITICAL"]));
    let history = lab.ctl(&["service", "ps", "-q", "web"]).ok();
    assert_eq!(history.lines().count(), 1, "the restarted task should be kept");
}

/// The replacement is first assigned to the same worker, which has not noticed its fault yet.
#[test]
fn crashed_task_leaves_worker_whose_disk_hangs() {
    let lab = Lab::up("hungnode", 2);
    let disks = Disks::mount_on_worker(&lab, 2, disk_size());
    lab.must("service create -q --name ballast --replicas 2 --constraint node.hostname==n1 mesh/whoami:1");
    lab.must("service create -q --name web -p 8080:80 mesh/whoami:1");
    let task = lab.running("web").remove(0);
    assert_eq!(task.node, 2);
    disks.inject(2, Fault::Frozen);
    kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), Signal::SIGKILL).unwrap();
    lab.wait("the task to move", || {
        lab.running("web").iter().find(|it| it.node == 1)?;
        lab.client(|| whoami(on(1, 8080))).ok()
    });
}
