//! Damages each kind of state file, follows the advice that meshd prints, and checks that the node is healthy again.
//!
//! [`FILES`] must list every kind of file that a healthy node has. `docs/operations/state-files.md` describes them.
//! `stop.json` exists only while a task stops, so the runtime's `grace_period.rs` tests it. meshd never reads the
//! scheduled backups, and `cluster_backup.rs` tests that a restore refuses a damaged one.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use tempfile::TempDir;

use self::Outcome::{Advice, Harmless, Repaired, TaskReplaced, Unchecked};
use self::Subject::{Manager, OnlyManager, Worker};
use crate::support::harness::{CmdOutput, Lab, RunningTask, TIMEOUT, count, in_docker, node_name};
use crate::support::images::empty_layer;
use crate::support::nodes::{managers_ready, on};
use crate::support::registry::{PASSWORD, Registry, USER};
use crate::support::traffic::whoami;

/// The node on which a file is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// A worker with the native runtime.
    Worker,
    /// One of three managers.
    Manager,
    /// The only node of a cluster, with the Docker runtime.
    OnlyManager,
}

/// The expected result of damaging a file and restarting meshd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Nothing visible happens.
    Harmless,
    /// meshd logs the file's path and recovers by itself. The node's task keeps running.
    Repaired,
    /// meshd logs the file's path and replaces the node's task.
    TaskReplaced,
    /// meshd logs the file's path with advice. The test runs the printed commands that start with these prefixes.
    Advice(&'static [&'static str]),
    /// The file belongs to a container or to runc, and meshd does not parse it. The test does not damage it.
    Unchecked,
}

const PULL: Outcome = Advice(&["meshctl image pull"]);
const REJOIN: Outcome = Advice(&[
    "systemctl stop",
    "mv",
    "systemctl start",
    "meshctl service update",
    "meshctl node rm",
    "meshctl swarm join-token",
]);
/// The advice to create a new cluster. The trailing backtick keeps the last prefix from matching `swarm init
/// --force-new-cluster`.
const RECREATE: Outcome = Advice(&["systemctl stop", "mv", "systemctl start", "meshctl swarm init`"]);

/// The state files, in the order in which they are damaged. Each row has one or more patterns, and all matching files
/// are damaged together. `data` is the data directory and `run` is the run directory. `*` matches one path component,
/// and a final `**` matches the rest of the path.
const FILES: &[(Subject, &str, Outcome)] = &[
    (Worker, "data/cluster/view.increment", Repaired),
    (
        Worker,
        "data/meshd.lock data/native/images/use.lock data/native/images/write.lock",
        Harmless,
    ),
    (
        Worker,
        "data/cluster/fetched-images/* data/native/logs/*/log data/native/logs/*/service",
        Harmless,
    ),
    (
        Worker,
        "data/cluster/node.json.copy data/cluster/identity/ca.crt.copy",
        Harmless,
    ),
    (
        Worker,
        "run/dns.log run/dns.sock.lock run/reserved-ports",
        Harmless,
    ),
    (Worker, "run/encryption.log run/encryption.sock.lock", Harmless),
    (
        Worker,
        "run/tasks/*/config.json run/tasks/*/shim.log run/tasks/*/exit.new",
        Harmless,
    ),
    (Worker, "data/node.json", Repaired),
    (Worker, "data/cluster/identity/ca.crt", Repaired),
    (Worker, "data/cluster/view", Repaired),
    (Worker, "run/dns.table", Repaired),
    (Worker, "run/encryption.keys", Repaired),
    (Worker, "data/native/images/layers/*/size.json", Repaired),
    (Worker, "data/native/images/layers/*/archive.zst", PULL),
    (Worker, "data/native/images/manifests/*", PULL),
    (Worker, "data/native/images/images/*", PULL),
    (Worker, "data/native/images/references.json", PULL),
    (
        Worker,
        "data/native/volumes/data/volume.json",
        Advice(&["meshctl volume create"]),
    ),
    (
        Worker,
        "data/native/volumes/moved/volume.json",
        Advice(&["meshctl volume create"]),
    ),
    (Worker, "data/native/stale-volumes/moved.spare", Harmless),
    (
        Worker,
        "data/native/stale-volumes/moved.json",
        Advice(&["meshctl volume backup", "meshctl volume restore"]),
    ),
    (Worker, "run/tasks/*/launch.json", TaskReplaced),
    (Worker, "run/tasks/*/shim.json", TaskReplaced),
    (Worker, "run/tasks/*/init.json", TaskReplaced),
    (Worker, "run/tasks/*/exit.json", TaskReplaced),
    (Worker, "data/cluster/identity/node.pem", REJOIN),
    (Worker, "data/node.json data/cluster/node.json.copy", REJOIN),
    (
        Worker,
        "data/native/volumes/*/_data/** data/native/tasks/** run/tasks/*/oci/**",
        Unchecked,
    ),
    (
        Worker,
        "data/native/layers/** data/native/images/layers/*/tree/**",
        Unchecked,
    ),
    (
        Manager,
        "data/cluster/raft/state.born data/cluster/raft/state.reserve",
        Harmless,
    ),
    (Manager, "run/manager-started", Harmless),
    (Manager, "data/cluster/raft/state.redb", Repaired),
    (Manager, "data/cluster/identity/manager.keys", REJOIN),
    (
        OnlyManager,
        "run/docker/*/started.json data/docker/images/write.lock",
        Harmless,
    ),
    (OnlyManager, "run/docker/*/task.json", TaskReplaced),
    (OnlyManager, "data/cluster/raft/state.redb", RECREATE),
    (OnlyManager, "data/cluster/identity/manager.keys", RECREATE),
    (
        OnlyManager,
        "run/docker/*/hostname run/docker/*/hosts run/docker/*/resolv.conf",
        Unchecked,
    ),
    (
        OnlyManager,
        "data/docker/layers/** data/docker/logs/**",
        Unchecked,
    ),
];

#[derive(Debug, Clone, Copy)]
enum Damage {
    Empty,
    Truncated,
    Garbage,
}

impl Damage {
    /// Returns the kind of damage to apply to a row of [`FILES`] in `round`. The kinds rotate, so each row gets all
    /// three kinds within three rounds.
    fn select(row: usize, round: usize) -> Self {
        [Self::Empty, Self::Truncated, Self::Garbage][(row + round) % 3]
    }

    /// Damages a file in place and returns its new contents.
    fn apply(self, path: &Path) -> Vec<u8> {
        let mut bytes = fs::read(path).unwrap();
        match self {
            Self::Empty => bytes.clear(),
            Self::Truncated => bytes.truncate(bytes.len() / 2),
            Self::Garbage => bytes = (0..=u8::MAX).rev().cycle().take(5000).collect(),
        }
        fs::write(path, &bytes).unwrap();
        bytes
    }
}

fn matches(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| {
        let mut parts = name.split('/');
        let is_prefix = pattern.split('/').all(|wanted| {
            parts
                .next()
                .is_some_and(|part| wanted == part || wanted.starts_with('*'))
        });
        is_prefix && (pattern.ends_with("**") || parts.next().is_none())
    })
}

/// Appends the name and path of each regular file below `dir` to `found`. Skips mounts, such as the BPF file system and
/// network namespaces, and the lab's own files.
fn walk(dir: &Path, name: &str, found: &mut Vec<(String, PathBuf)>) {
    let Ok(device) = fs::metadata(dir).map(|dir| dir.dev()) else {
        return;
    };
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = format!("{name}/{}", entry.file_name().display());
        match entry.metadata() {
            Ok(file) if file.dev() != device || name == "run/lab" || name == "data/resolv.conf" => {}
            Ok(file) if file.is_dir() => walk(&entry.path(), &name, found),
            Ok(file) if file.is_file() => found.push((name, entry.path())),
            _ => {}
        }
    }
}

/// A lab node that runs one task of the service `web`, which has a volume.
struct Node<'a> {
    lab: &'a Lab,
    subject: Subject,
    number: u8,
    /// An image that the node has pulled from a registry.
    image: Option<String>,
    /// Working directory of the commands. It also holds the registry credentials.
    home: TempDir,
}

impl<'a> Node<'a> {
    fn new(lab: &'a Lab, subject: Subject, number: u8) -> Self {
        Self {
            lab,
            subject,
            number,
            image: None,
            home: tempfile::tempdir().unwrap(),
        }
    }

    /// Runs a shell command in which meshctl connects to the node `number`.
    fn run_on(&self, number: u8, command: &str) -> CmdOutput {
        let socket = self.lab.socket(number);
        self.lab.shell(
            &self.home,
            &format!(
                "export DOCKER_CONFIG=$PWD MESH_HOST=unix://{}\n{command}",
                socket.display()
            ),
        )
    }

    fn run(&self, command: &str) -> CmdOutput {
        self.run_on(self.number, command)
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.lab.inside(Machine::Node(node_name(self.number)), work)
    }

    fn files(&self) -> Vec<(String, PathBuf)> {
        let docker = self
            .lab
            .engine_socket()
            .with_file_name(format!("n{}", self.number));
        self.inside(|| {
            let mut found = Vec::new();
            walk(&self.lab.disk(self.number), "data", &mut found);
            walk(Path::new("/run/mesh"), "run", &mut found);
            walk(&docker, "run/docker", &mut found);
            found
        })
    }

    /// Asserts that [`FILES`] lists every file of the node. Waits for temporary files to disappear.
    fn assert_files_are_listed(&self) {
        let deadline = Instant::now() + TIMEOUT;
        self.lab.wait_up_to(2 * TIMEOUT, "all files to be listed", || {
            let names = self.files().into_iter().map(|(name, _)| name);
            let unlisted: Vec<_> = names
                .filter(|name| !FILES.iter().any(|row| matches(row.1, name)))
                .collect();
            assert!(
                unlisted.is_empty() || Instant::now() < deadline,
                "add these files to FILES: {unlisted:#?}"
            );
            unlisted.is_empty().then_some(())
        });
    }

    /// Returns the logs of meshd and the DNS server.
    fn logs(&self) -> [String; 2] {
        let dns = self.inside(|| fs::read("/run/mesh/dns.log").unwrap_or_default());
        [self.lab.log(self.number), dns].map(|log| String::from_utf8_lossy(&log).into_owned())
    }

    fn stop(&self) {
        if self.lab.running_nodes().contains(&self.number) {
            self.lab.fault(&["term", &format!("n{}", self.number)]);
        }
    }

    /// Starts meshd, and waits until it serves requests or has exited.
    fn start(&self) {
        self.lab.lab(&["fault", "start", &format!("n{}", self.number)]);
        self.lab.wait("meshd to start or exit", || {
            let has_exited = !self.lab.running_nodes().contains(&self.number);
            (has_exited || self.lab.read(self.number, "/info").is_some()).then_some(())
        });
    }

    /// Kills the DNS server. A server reads the file `dns.table` only at startup, so a running server would not notice
    /// damage to the file.
    fn kill_dns_server(&self) {
        let connect = || self.inside(|| UnixStream::connect("/run/mesh/dns.sock"));
        let server = getsockopt(&connect().unwrap(), sockopt::PeerCredentials)
            .unwrap()
            .pid();
        kill(Pid::from_raw(server), Signal::SIGKILL).unwrap();
        self.lab.wait("the DNS server to exit", || connect().err());
    }

    /// Waits for the node's task to serve requests, and returns it.
    fn task(&self) -> RunningTask {
        self.lab.wait("the node's task to serve requests", || {
            let task = self
                .lab
                .running("web")
                .into_iter()
                .find(|task| task.node == self.number)?;
            let reply = self.lab.client(|| whoami(on(self.number, 8080))).ok()?;
            (reply["task"] == task.id).then_some(task)
        })
    }

    /// Runs the commands that read the volume records and every file of the image store.
    fn read_stores(&self) -> CmdOutput {
        let image = self.image.iter().map(|image| {
            let by_digest = format!("$(meshctl image inspect -f '{{{{index .RepoDigests 0}}}}' {image})");
            format!("meshctl image save -o saved.tar {by_digest}")
        });
        self.run(&format!(
            "meshctl volume ls\nmeshctl image ls\n{}",
            image.collect::<String>()
        ))
    }

    /// Waits until the node is healthy, and returns its task.
    fn assert_healthy(&self) -> RunningTask {
        let managers = if self.subject == OnlyManager { 1 } else { 3 };
        self.lab.wait_state(self.number, "active");
        self.lab.wait("all managers to be reachable", || {
            managers_ready(self.lab, managers).then_some(())
        });
        self.lab.wait_node_status(self.number, "ready");
        self.read_stores().ok();
        assert_eq!(
            self.run("meshctl volume inspect -f '{{len .Labels}}' data").ok(),
            "0\n"
        );
        let corrupt_marks = self
            .run("meshctl volume ls -q --filter label=mesh.stale=moving")
            .ok();
        assert_eq!(corrupt_marks, "");
        let task = self.task();
        assert_eq!(
            fs::read_to_string(format!("/proc/{}/root/data/kept", task.pid)).unwrap(),
            "user data"
        );
        task
    }

    /// Runs the commands that `message` quotes in backticks and that start with one of `prefixes`.
    fn follow(&self, message: &str, prefixes: &[&str]) {
        for prefix in prefixes {
            let start = message
                .find(&format!("`{prefix}"))
                .unwrap_or_else(|| panic!("no `{prefix} in {message}"));
            let command = message[start..].split('`').nth(1).unwrap();
            let command = command
                .replace("SERVICE", "pinned")
                .replace("IMAGE", self.image.as_deref().unwrap_or(""))
                .replace("NODE", &node_name(self.number).to_string());
            println!("  $ {command}");
            match *prefix {
                "systemctl stop" => self.stop(),
                "systemctl start" => self.start(),
                "meshctl service update"
                | "meshctl node rm"
                | "meshctl volume backup"
                | "meshctl volume restore" => drop(self.run_on(1, &command).ok()),
                "meshctl swarm join-token" => {
                    let printed = self.run_on(1, &command).ok();
                    self.run(printed.lines().find(|line| line.contains("--token")).unwrap())
                        .ok();
                }
                _ => drop(self.run(&command).ok()),
            }
        }
    }

    /// Damages the files that match `patterns` while meshd is stopped, and recovers the node as `outcome` describes.
    fn recover_from(&self, patterns: &str, damage: Damage, outcome: Outcome) {
        println!("n{}: {damage:?} {patterns}", self.number);
        let (before, logged) = (self.task(), self.logs().map(|log| log.len()));
        self.stop();
        if patterns == "run/dns.table" {
            self.kill_dns_server();
        } else if patterns == "run/tasks/*/exit.json" {
            kill(Pid::from_raw(before.pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
            let has_exited = || self.files().iter().any(|(name, _)| matches(patterns, name));
            self.lab
                .wait("the shim to record the exit", || has_exited().then_some(()));
        }
        let mut files = self.files();
        files.retain(|(name, _)| matches(patterns, name));
        for pattern in patterns.split(' ') {
            assert!(
                files.iter().any(|(name, _)| matches(pattern, name)),
                "no file matches {pattern}"
            );
        }
        let damaged: Vec<_> = self.inside(|| files.iter().map(|(_, path)| damage.apply(path)).collect());
        self.start();
        if outcome != Harmless {
            let message = self.lab.wait("meshd to log the path of the damaged file", || {
                self.read_stores();
                let logs = self.logs();
                let mut lines = logs
                    .iter()
                    .zip(logged)
                    .flat_map(|(log, start)| log[start..].lines());
                let has_path = |line: &&str| {
                    files
                        .iter()
                        .any(|(_, path)| line.contains(path.to_str().unwrap()))
                };
                lines.find(has_path).map(str::to_owned)
            });
            println!("  {message}");
            if let Advice(prefixes) = outcome {
                if self.lab.running_nodes().contains(&self.number) {
                    self.run("meshctl volume ls\nmeshctl image ls").ok();
                }
                self.follow(&message, prefixes);
            }
        }
        if outcome == RECREATE {
            let kept = self
                .files()
                .into_iter()
                .filter(|(name, _)| name.starts_with("data/cluster.corrupt-"));
            let kept: BTreeSet<_> = kept.map(|(_, path)| fs::read(path).unwrap()).collect();
            assert!(
                damaged.iter().all(|bytes| kept.contains(bytes)),
                "the old cluster state must be kept"
            );
            deploy(self.lab);
        }
        let is_replaced = [TaskReplaced, REJOIN, RECREATE].contains(&outcome);
        assert_eq!(self.assert_healthy().pid != before.pid, is_replaced);
    }

    /// Damages each file that `FILES` lists for this kind of node, and checks the recovery. Consecutive `Harmless` rows
    /// share one restart of meshd.
    fn recover_from_all(&self, round: usize) {
        fs::write(format!("/proc/{}/root/data/kept", self.task().pid), "user data").unwrap();
        self.assert_files_are_listed();
        let rows: Vec<_> = FILES
            .iter()
            .filter(|row| row.0 == self.subject && row.2 != Unchecked)
            .collect();
        for (index, rows) in rows
            .chunk_by(|a, b| (a.2, b.2) == (Harmless, Harmless))
            .enumerate()
        {
            let patterns: Vec<_> = rows.iter().map(|row| row.1).collect();
            self.recover_from(&patterns.join(" "), Damage::select(index, round), rows[0].2);
        }
    }
}

/// Creates the service `web`, which has a task and a volume on every node.
fn deploy(lab: &Lab) {
    lab.must("network create -d overlay -o encrypted safe");
    lab.must(
        "service create --name web --mode global --network safe --restart-delay 10ms --mount source=data,target=/data \
         --publish mode=host,published=8080,target=80 mesh/whoami:1",
    );
}

#[test]
#[ignore = "slow"]
fn worker_and_manager_recover_from_each_damaged_state_file() {
    for round in 0..count(1, 3) {
        let lab = Lab::native_with_managers("files", 4, 3);
        let registry = Registry::start(&lab);
        let layer = empty_layer(&lab);
        lab.client(|| registry.push_with_layer("1", "1", &layer));
        fs::remove_file(layer).unwrap();
        let image = format!("{}/app:1", registry.address);
        let worker = Node {
            image: Some(image.clone()),
            ..Node::new(&lab, Worker, 4)
        };
        deploy(&lab);
        // Make the worker fetch an image for a task, and publish a port on the ingress network.
        let pinned = format!(
            "meshctl login -u {USER} -p {PASSWORD} {}\nmeshctl service create -d --name pinned -p 8081:80 \
             --with-registry-auth --restart-condition none --constraint node.hostname==n4 {image}",
            registry.address
        );
        worker.run_on(1, &pinned).ok();
        lab.wait("the worker to fetch the image", || {
            worker
                .files()
                .iter()
                .any(|(name, _)| name.contains("fetched-images"))
                .then_some(())
        });
        lab.must("service update -d --replicas 0 pinned");
        worker.run(&format!("meshctl image pull {image}")).ok();
        // Move a volume away from the worker, so that the worker has a file in `stale-volumes`.
        worker.run("meshctl volume create moved").ok();
        lab.must("volume move moved n1");
        worker.recover_from_all(round);
        Node::new(&lab, Manager, 3).recover_from_all(round);
    }
}

#[test]
#[ignore = "slow"]
fn single_manager_on_docker_recovers_from_each_damaged_state_file() {
    // Each round damages the files in another way, so the rounds are not repetitions.
    for round in 0..count(1, 3) {
        in_docker(|| {
            let lab = Lab::up("files1", 1);
            deploy(&lab);
            Node::new(&lab, OnlyManager, 1).recover_from_all(round);
        });
    }
}
