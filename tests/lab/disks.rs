//! A manager's disk hangs or is full. Nobody else notices: no node is down, no task is replaced, and the next write is
//! accepted through every manager's socket.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use serde_json::{Value, json};

use crate::call::{Said, call};
use crate::failover::{Raised, leader, whole};
use crate::harness::{Lab, PATIENCE, count, node_name, number};
use crate::ingress::on;
use crate::traffic::{flawless, load};

/// How long the next write may wait, whichever manager is asked.
const NEXT_WRITE: Duration = Duration::from_secs(2);

/// What fails the test: by then something else was waited for than the next leader. The figures are printed.
const LATEST: Duration = Duration::from_secs(5);

/// Writes through each socket after a fault, and their size in bytes.
const WRITES: usize = 8;
const LARGE: usize = 400 << 10;

/// Writes that no full disk has room for.
const MOST: usize = 1000;

/// Bytes that are still written on a full disk, at the least.
const KEPT: usize = 4 << 20;

/// Longer than a node may be silent before its tasks are replaced.
const LONG: Duration = Duration::from_secs(13);

/// Bytes of a manager's disk: all that is written in every round has room on it, several times.
fn disk_size() -> u64 {
    count(256, 1024) as u64 * (1 << 20)
}

/// The lab's managers have file systems of their own for their data directories.
struct Disks<'a>(&'a Lab);

impl<'a> Disks<'a> {
    /// Gives each of the first `managers` nodes one.
    fn mount(lab: &'a Lab, managers: u8) -> Self {
        let disks = Self(lab);
        for manager in 1..=managers {
            let (directory, name) = (lab.disk(manager), node_name(manager).to_string());
            let aside = directory.with_extension("aside");
            // In memory: on one real disk, what one manager writes would hold up the others.
            let image = Path::new("/dev/shm").join(format!("{}-{name}.img", lab.name()));
            std::fs::File::create(&image).unwrap().set_len(disk_size()).unwrap();
            run("mkfs.ext4", &["-q", "-m", "0", path(&image)]);
            lab.fault(&["term", &name]);
            std::fs::rename(&directory, &aside).unwrap();
            std::fs::create_dir(&directory).unwrap();
            disks.on(manager, || {
                run("mount", &["-o", "loop", path(&image), path(&directory)]);
                run("cp", &["-a", &format!("{}/.", path(&aside)), path(&directory)]);
                // By this a manager would see that it has a copy, and hold back.
                std::fs::remove_file(directory.join("cluster/raft/state.born")).unwrap();
            });
            // It lasts as long as it is mounted.
            std::fs::remove_file(&image).unwrap();
            lab.fault(&["start", &name]);
            lab.wait("every manager to count again", || whole(lab, managers).then_some(()));
        }
        disks
    }

    fn on<T: Send>(&self, manager: u8, work: impl FnOnce() -> T + Send) -> T {
        self.0.inside(Machine::Node(node_name(manager)), work)
    }

    fn break_one(&self, manager: u8, fault: Fault) {
        let directory = self.0.disk(manager);
        self.on(manager, || match fault {
            Fault::Frozen => run("fsfreeze", &["-f", path(&directory)]),
            Fault::Full => {
                let filler = format!("{}/filler", path(&directory));
                // Most of it without writing, which takes time.
                let room = nix::sys::statvfs::statvfs(&directory).unwrap();
                let most = room.blocks_available() * room.fragment_size() / 100 * 95;
                run("fallocate", &["-l", &most.to_string(), &filler]);
                let ran = Command::new("dd")
                    .args(["if=/dev/zero", &format!("of={filler}"), "bs=64k", "oflag=append", "conv=notrunc"])
                    .output()
                    .unwrap();
                assert!(!ran.status.success(), "the disk is full: {ran:?}");
            }
        });
    }

    fn mend(&self, manager: u8, fault: Fault) {
        let directory = self.0.disk(manager);
        self.on(manager, || match fault {
            Fault::Frozen => run("fsfreeze", &["-u", path(&directory)]),
            Fault::Full => std::fs::remove_file(directory.join("filler")).unwrap(),
        });
    }
}

impl Drop for Disks<'_> {
    /// Nothing could be taken down while a disk is frozen.
    fn drop(&mut self) {
        for manager in 1..=3 {
            let directory = self.0.disk(manager);
            // One that is not frozen says so.
            self.on(manager, || drop(Command::new("fsfreeze").args(["-u", path(&directory)]).output()));
        }
    }
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[track_caller]
fn run(program: &str, arguments: &[&str]) {
    let ran = Command::new(program).args(arguments).output().unwrap();
    assert!(ran.status.success(), "{program} {arguments:?}: {ran:?}");
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Frozen,
    Full,
}

/// A lab with a service on every node.
struct Trial<'a> {
    lab: &'a Lab,
    disks: Disks<'a>,
}

impl<'a> Trial<'a> {
    fn new(lab: &'a Lab, managers: u8) -> Self {
        let disks = Disks::mount(lab, managers);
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

    /// Removes what was written: with hundreds of megabytes, each snapshot would take the managers seconds.
    fn remove_writes(&self) {
        let socket = self.lab.socket(1);
        for config in self.lab.api(1, "/configs").as_array().unwrap() {
            let path = format!("/configs/{}", config["ID"].as_str().unwrap());
            let said = call(&socket, "DELETE", &path, None, PATIENCE);
            assert!(matches!(said, Said::Answer { status: 204, .. }), "{path}: {said:?}");
        }
    }

    /// The nodes that the managers call down.
    fn down(&self, ask: u8) -> Vec<u8> {
        down_of(&self.lab.api(ask, "/nodes"))
    }

    /// Does `work`, and gives the nodes, too, that a manager has called down at any look meanwhile.
    fn watched<T>(&self, ask: u8, work: impl FnOnce() -> T) -> (T, BTreeSet<u8>) {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let raised = Raised(&stop);
            let watcher = scope.spawn(|| {
                let mut down = BTreeSet::new();
                while !stop.load(Ordering::Relaxed) {
                    down.extend(self.lab.read(ask, "/nodes").iter().flat_map(down_of));
                    thread::sleep(Duration::from_millis(100));
                }
                down.into_iter().chain(self.down(ask)).collect()
            });
            let done = work();
            drop(raised);
            (done, watcher.join().unwrap())
        })
    }

    /// Does `work` while clients ask these nodes, and none of them in vain.
    fn under_load(&self, nodes: u8, work: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        let targets: Vec<_> = (1..=nodes).map(|node| on(node, 8080)).collect();
        thread::scope(|scope| {
            let raised = Raised(&stop);
            let traffic = scope.spawn(|| self.lab.client(|| load(&targets, 50, &stop)));
            work();
            drop(raised);
            flawless(&[traffic.join().unwrap()]);
        });
    }
}

fn down_of(nodes: &Value) -> Vec<u8> {
    let down = nodes.as_array().unwrap().iter().filter(|node| node["Status"]["State"] != "ready");
    down.map(number).collect()
}

/// Each fault, with the number of its round.
fn faults(rounds: usize) -> impl Iterator<Item = (usize, Fault)> {
    (0..rounds).flat_map(|round| [(round, Fault::Frozen), (round, Fault::Full)])
}

/// The longest time until a write is accepted through a socket, of as many writes as it takes to find out that a disk is
/// full: what the managers keep has some room inside.
fn next_writes(socket: &Path, name: &str) -> Duration {
    (0..WRITES).map(|number| next_write(socket, &format!("{name}-{number}"))).max().unwrap()
}

fn next_write(socket: &Path, name: &str) -> Duration {
    let start = Instant::now();
    let data = "eHh4".repeat(LARGE / 3);
    for attempt in 0.. {
        let body = json!({"Name": format!("{name}-{attempt}"), "Data": data});
        match call(socket, "POST", "/configs/create", Some(&body), NEXT_WRITE) {
            Said::Answer { status: 200..=299, .. } => break,
            said => assert!(
                start.elapsed() < 10 * NEXT_WRITE,
                "no write is accepted at {}: {said:?}",
                path(socket)
            ),
        }
        thread::sleep(Duration::from_millis(20));
    }
    start.elapsed()
}

/// [`next_writes`] through each of three managers at once.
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
fn a_leader_without_its_disk_is_no_leader_and_nobody_else_suffers() {
    let lab = Lab::with_managers("disk3", 4, 3);
    let trial = Trial::new(&lab, 3);
    let before = trial.tasks();
    trial.under_load(4, || {
        for (round, fault) in faults(count(1, 10)) {
            let leads = leader(&lab);
            trial.disks.break_one(leads, fault);
            let (waits, down) = trial.watched(if leads == 1 { 2 } else { 1 }, || {
                let waits = next_writes_of_all(&lab, &format!("{fault:?}{round}"));
                thread::sleep(if round == 0 { LONG } else { Duration::ZERO });
                waits
            });
            println!("{fault:?} disk of n{leads}: next writes after {waits:?}");
            trial.disks.mend(leads, fault);
            assert!(down.iter().all(|node| *node == leads), "down: {down:?}, with the fault at n{leads}");
            assert!(waits.iter().all(|wait| *wait <= LATEST), "{fault:?}: {waits:?}");
            lab.wait("every manager to count again", || whole(&lab, 3).then_some(()));
            assert_eq!(trial.tasks(), before, "no task was replaced");
            trial.remove_writes();
        }
    });
}

#[test]
fn an_only_manager_without_its_disk_serves_on_and_takes_no_writes() {
    // A round fills the state file, which then doubles: ten rounds on one disk would have to write 25 GB.
    for _ in 0..count(1, 5) {
        let lab = Lab::up("disk1", 3);
        let trial = Trial::new(&lab, 1);
        let before = trial.tasks();
        trial.under_load(3, || {
            for (round, fault) in faults(count(1, 2)) {
                only_manager_meets(&trial, fault, round);
                assert_eq!(trial.tasks(), before, "no task was replaced");
                trial.remove_writes();
            }
        });
    }
}

fn only_manager_meets(trial: &Trial<'_>, fault: Fault, round: usize) {
    let socket = trial.lab.socket(1);
    trial.disks.break_one(1, fault);
    let write = |number: usize, limit| {
        let body = json!({"Name": format!("{fault:?}{round}-{number}"), "Data": "eHh4".repeat(LARGE / 3)});
        call(&socket, "POST", "/configs/create", Some(&body), limit)
    };
    let is_refused = |said: &Said| matches!(said, Said::Answer { status: 503, .. });
    // The first that meets the fault is told that its outcome is not known, once the manager is sure. When it tries again it
    // may find room once more inside its file.
    let refused_from =
        |first: usize| (first..MOST).find(|number| is_refused(&write(*number, PATIENCE))).unwrap();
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
    assert!(down.is_empty(), "{fault:?}: {down:?} were down");
    // Whoever fills a disk, a task or another program, leaves raft the space that is kept for it.
    let is_kept = matches!(fault, Fault::Frozen) || noticed * LARGE >= KEPT;
    assert!(is_kept, "only {noticed} writes had room");
    let start = Instant::now();
    while start.elapsed() < LONG {
        // The disk is repaired only after this loop, so a read that waited for the disk would time out.
        assert_eq!(trial.down(1), [0; 0], "{fault:?}");
        thread::sleep(Duration::from_millis(200));
    }
    let said = write(last + 1, Duration::from_secs(1));
    trial.disks.mend(1, fault);
    assert!(is_refused(&said), "{fault:?}: {said:?}");
    let wait = next_write(&socket, &format!("after-{fault:?}{round}"));
    println!(
        "{fault:?} disk of the only manager: {noticed} writes had room; once mended, the next after {wait:?}"
    );
}
