//! The harness of the lab tests. [`Lab`] starts a cluster with `meshctl lab up`, gives access to its API and
//! namespaces, and removes it when the test ends, panics or is killed.

use std::cell::RefCell;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mesh_dataplane::netns::Netns;
use mesh_lab::layout::{LabName, Layout, Machine, NodeName};
use mesh_lab::namespaces::Namespaces;
use mesh_lab::node_state::NodeState;
use mesh_lab::site::SiteKind;
use mesh_lab::state::LabState;
use mesh_tests::KillOnDrop;
use serde_json::Value;

use crate::support::call::{Outcome, call};

/// Ensures that only one lab (test cluster) runs at a time in this process. The lock matters only under `cargo test`.
/// Under cargo-nextest each test has its own process, and `.config/nextest.toml` decides which labs run together.
static LAB_LOCK: Mutex<()> = Mutex::new(());

/// Waits until no other lab (test cluster) is running in this process. The caller must hold the returned guard while
/// its own lab runs.
pub fn lock_labs() -> MutexGuard<'static, ()> {
    LAB_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

thread_local! {
    static RUNTIME: RefCell<Option<String>> = RefCell::new(std::env::var("MESH_RUNTIME").ok());
}

/// Runs `test` so that its labs (test clusters) use the Docker runtime. Set `MESH_RUNTIME=docker` to use that runtime
/// in all tests.
pub fn in_docker(test: impl FnOnce()) {
    RUNTIME.set(Some("docker".to_owned()));
    test();
}

/// Makes this test's labs use the native runtime, regardless of `MESH_RUNTIME`.
pub fn use_native_runtime() {
    RUNTIME.set(Some("native".to_owned()));
}

/// Returns whether this test's labs use the Docker runtime.
pub fn is_in_docker() -> bool {
    RUNTIME.with_borrow(|runtime| runtime.as_deref() == Some("docker"))
}

/// Returns `long` under `make test-full` and `short` otherwise. Scenarios are repeated only on the native runtime.
pub fn count(short: usize, long: usize) -> usize {
    if is_in_docker() {
        short
    } else {
        mesh_tests::count(short, long)
    }
}

/// Default timeout for API requests and sockets. [`Lab::wait`] allows three times as long.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A running lab, which is a test cluster of simulated machines. Dropping the value removes the lab, and prints
/// diagnostics if the test has panicked.
pub struct Lab {
    layout: Layout,
    /// The Docker Engine started by `start_default_engine`, if any.
    engine: Mutex<Option<Child>>,
    /// Whether the test has called [`Self::fault`], after which nodes may lag on purpose.
    has_had_fault: AtomicBool,
    _reaper: KillOnDrop,
    _turn: MutexGuard<'static, ()>,
}

/// Starts a process that removes a lab if the test dies without dropping it, as after a timeout or Ctrl-C.
fn start_reaper(name: &LabName) -> KillOnDrop {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("read -r _; exec \"$0\" lab --name {name} down")])
        .arg(bin().join("meshctl"));
    // The pipe closes when the test dies. Signals to the test's process group must not reach the shell.
    shell
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    KillOnDrop(shell.spawn().unwrap())
}

/// The exit code and output of a command. The code is -1 if a signal killed the command.
#[derive(Debug)]
pub struct CmdOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CmdOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl CmdOutput {
    /// Asserts that the command succeeded and returns its standard output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.stdout
    }
}

/// Returns the directory that contains `meshd` and `meshctl`: `MESH_BIN` if set, otherwise this build's output
/// directory.
pub fn bin() -> PathBuf {
    std::env::var_os("MESH_BIN").map_or_else(build_dir, PathBuf::from)
}

/// Returns the output directory of the build that contains this test. The test program is
/// `build/PACKAGE/HASH/out/NAME` in that directory.
pub fn build_dir() -> PathBuf {
    std::env::current_exe()
        .unwrap()
        .ancestors()
        .nth(5)
        .unwrap()
        .to_owned()
}

fn meshctl_command() -> Command {
    let program = bin().join("meshctl");
    assert!(
        program.is_file(),
        "{} is missing: `make test` builds it",
        program.display()
    );
    Command::new(program)
}

pub fn meshctl(arguments: &[&str]) -> CmdOutput {
    meshctl_command().args(arguments).output().unwrap().into()
}

/// Runs meshctl against `socket`, with `input` as its standard input.
pub fn meshctl_stdin(socket: &Path, arguments: &[&str], input: &str) -> CmdOutput {
    let host = format!("unix://{}", socket.display());
    let mut child = Command::new(bin().join("meshctl"))
        .args(["-H", &host])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap().into()
}

/// Returns whether a command line changes services without detaching.
fn waits_for_nodes(words: &[&str]) -> bool {
    let is_change = |pair: &[&str]| {
        matches!(
            pair,
            [
                "service" | "stack",
                "create" | "deploy" | "rebalance" | "rm" | "rollback" | "scale" | "update"
            ]
        )
    };
    words.windows(2).any(is_change) && !words.iter().any(|word| matches!(*word, "-d" | "--detach"))
}

/// Waits for `child` to exit and returns its status. After `timeout`, kills the process and returns `None`.
pub fn wait_or_kill(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        match child.try_wait().unwrap() {
            Some(status) => return Some(status),
            None if Instant::now() > deadline => {
                child.kill().unwrap();
                child.wait().unwrap();
                return None;
            }
            None => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

/// Returns the name of the node with this number, such as `n1`.
pub fn node_name(number: u8) -> NodeName {
    NodeName::numbered(number).unwrap()
}

impl Lab {
    /// Starts a lab (test cluster) in which node `n1` is the only manager. `nodes` is the total number of nodes.
    pub fn up(name: &str, nodes: u8) -> Self {
        Self::with_managers(name, nodes, 1)
    }

    /// Starts a lab (test cluster). `nodes` is the total number of nodes, and `managers` is the number of managers
    /// among them. The managers have the lowest node numbers. The process ID is appended to `name`, so that concurrent
    /// runs do not collide.
    pub fn with_managers(name: &str, nodes: u8, managers: u8) -> Self {
        Self::with(
            name,
            &["--nodes", &nodes.to_string(), "--managers", &managers.to_string()],
        )
    }

    /// Starts a single-node lab that uses the native runtime, regardless of `MESH_RUNTIME`.
    pub fn native(name: &str) -> Self {
        Self::native_with_managers(name, 1, 1)
    }

    /// Starts a lab like [`Self::with_managers`] that uses the native runtime, regardless of `MESH_RUNTIME`.
    pub fn native_with_managers(name: &str, nodes: u8, managers: u8) -> Self {
        use_native_runtime();
        Self::with_managers(name, nodes, managers)
    }

    /// Starts an encrypted lab with the dual-stack manager n1, and one worker for each of `sites`, starting with n2.
    pub fn with_sites(name: &str, sites: &[SiteKind]) -> Self {
        let mut options = vec![
            format!("--nodes={}", sites.len() + 1),
            "--encryption=on".to_owned(),
        ];
        options.extend(
            sites
                .iter()
                .zip(2..)
                .map(|(kind, node)| format!("--site=n{node}={kind}")),
        );
        Self::with(name, &options.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Starts a lab, passing `options` to `meshctl lab up`.
    pub fn with(name: &str, options: &[&str]) -> Self {
        Self::with_env(name, options, &[])
    }

    /// Starts a lab whose daemons inherit the environment variables `env`.
    pub fn with_env(name: &str, options: &[&str], env: &[(&str, &str)]) -> Self {
        let lab = Self::reserve(name);
        let runtime = RUNTIME.with_borrow(Clone::clone);
        let runtime: Vec<&str> = runtime
            .iter()
            .flat_map(|runtime| ["--runtime", runtime])
            .collect();
        let mut up = meshctl_command();
        up.args(["lab", "--name", &lab.name(), "up"])
            .args(options)
            .args(runtime)
            .envs(env.iter().copied());
        CmdOutput::from(up.output().unwrap()).ok();
        if let Ok(mode) = std::env::var("MESH_INGRESS_REPLY") {
            lab.must(&format!("swarm update --ingress-reply {mode}"));
        }
        if lab.api(1, "/info")["Swarm"]["Cluster"]["Encryption"]["Stage"] == "on" {
            lab.wait_for_tunnels();
        }
        lab
    }

    /// Waits until all nodes have completed their handshakes. Until then, a node avoids the tasks of a new peer.
    fn wait_for_tunnels(&self) {
        let nodes = self.running_nodes();
        for node in &nodes {
            self.wait(&format!("the encrypted tunnels of n{node}"), || {
                let paths = self.api(*node, "/mesh/v1/paths");
                let working = paths.as_array()?.iter().filter(|path| path["Encrypted"] == true);
                (working.count() == nodes.len() - 1).then_some(())
            });
        }
    }

    /// Reserves a unique name without starting a lab. If the test starts a lab with that name, dropping the returned
    /// value removes that lab.
    pub fn reserve(name: &str) -> Self {
        assert!(
            name.len() <= 8,
            "lab name {name:?} is longer than 8 characters, which leaves no space for the process ID"
        );
        let turn = lock_labs();
        let name: LabName = format!("{name}-{}", std::process::id()).parse().unwrap();
        Self {
            _reaper: start_reaper(&name),
            layout: Layout { name },
            engine: Mutex::default(),
            has_had_fault: AtomicBool::new(false),
            _turn: turn,
        }
    }

    /// Runs a bash script in `dir`, and stops at the first command that fails. meshctl connects to node n1.
    pub fn shell(&self, dir: impl AsRef<Path>, script: &str) -> CmdOutput {
        let output = Command::new("bash")
            .args(["-euxo", "pipefail", "-c", script])
            .current_dir(dir)
            .env(
                "PATH",
                format!("{}:{}", bin().display(), std::env::var("PATH").unwrap()),
            )
            .env("MESH_LAB", self.name())
            .env("MESH_HOST", format!("unix://{}", self.socket(1).display()))
            .output();
        let ran = CmdOutput::from(output.unwrap());
        let waits = |line: &str| waits_for_nodes(&line.split_whitespace().collect::<Vec<_>>());
        if ran.code == 0 && script.lines().any(waits) {
            self.wait_for_slow_nodes(1);
        }
        ran
    }

    pub fn name(&self) -> String {
        self.layout.name.to_string()
    }

    pub fn lab(&self, arguments: &[&str]) -> CmdOutput {
        let name = self.name();
        meshctl(&[&["lab", "--name", &name], arguments].concat())
    }

    /// Runs the `docker` CLI against the lab's Docker Engine, asserts success and returns the standard output.
    #[track_caller]
    pub fn docker(&self, arguments: &[&str]) -> String {
        let engine = format!("unix://{}", self.layout.engine_socket().display());
        let ran: CmdOutput = Command::new("docker")
            .args(["-H", &engine])
            .args(arguments)
            .output()
            .unwrap()
            .into();
        ran.ok()
    }

    pub fn engine_socket(&self) -> PathBuf {
        self.layout.engine_socket()
    }

    /// Starts the lab's Docker Engine on `node`. The engine uses default settings except for its paths and cgroups. It
    /// is stopped when the lab is shut down.
    pub fn start_default_engine(&self, node: u8) {
        let (name, node) = (self.name(), node_name(node).to_string());
        std::fs::create_dir_all(self.layout.engine_run()).unwrap();
        let log = std::fs::File::create(self.layout.engine_run().join("log")).unwrap();
        let child = Command::new(bin().join("meshctl"))
            .args(["lab", "--name", &name, "exec", &node, "--", "dockerd"])
            .args(self.layout.engine_flags())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        *self.engine.lock().unwrap() = Some(child);
        self.wait("the Docker Engine to respond", || {
            let outcome = call(&self.engine_socket(), "GET", "/_ping", None, TIMEOUT);
            matches!(outcome, Outcome::Response { status: 200, .. }).then_some(())
        });
    }

    /// Returns the path of the lab's cgroup, relative to the cgroup root.
    pub fn cgroup(&self) -> PathBuf {
        self.layout.cgroup()
    }

    pub fn fault(&self, arguments: &[&str]) {
        self.has_had_fault.store(true, Ordering::Relaxed);
        self.lab(&[&["fault"], arguments].concat()).ok();
    }

    /// Runs meshctl against the lab's first node, `n1`.
    pub fn ctl(&self, arguments: &[&str]) -> CmdOutput {
        self.ctl_on(1, arguments)
    }

    /// Runs meshctl against the first node, `n1`, with the whitespace-separated arguments in `line`. Asserts success
    /// and returns the standard output.
    #[track_caller]
    pub fn must(&self, line: &str) -> String {
        self.ctl(&line.split_whitespace().collect::<Vec<_>>()).ok()
    }

    /// Runs meshctl against `node`.
    pub fn ctl_on(&self, node: u8, arguments: &[&str]) -> CmdOutput {
        let host = format!("unix://{}", self.socket(node).display());
        let ran = meshctl(&[&["-H", &host], arguments].concat());
        if ran.code == 0 && waits_for_nodes(arguments) {
            self.wait_for_slow_nodes(node);
        }
        ran
    }

    /// Waits until `manager` reports no lagging node, because meshctl gives up after two seconds. Does nothing once the
    /// test has injected a fault. Such a test calls [`Self::wait_converged`] when it expects the cluster to have recovered.
    fn wait_for_slow_nodes(&self, manager: u8) {
        if self.has_had_fault.load(Ordering::Relaxed) {
            return;
        }
        self.wait("slow nodes to apply the command's changes", || {
            match call(
                &self.socket(manager),
                "GET",
                "/mesh/v1/convergence?timeout=10s",
                None,
                TIMEOUT,
            ) {
                Outcome::Response { body, .. } if body["Converged"] == false => None,
                Outcome::Unknown(_) => None,
                // A script may have used another manager, so this node may be a worker or have no meshd.
                _ => Some(()),
            }
        });
    }

    pub fn socket(&self, node: u8) -> PathBuf {
        self.layout.socket(node_name(node))
    }

    pub fn sockets(&self, nodes: impl IntoIterator<Item = u8>) -> Vec<PathBuf> {
        nodes.into_iter().map(|node| self.socket(node)).collect()
    }

    /// Returns a node's data directory.
    pub fn disk(&self, node: u8) -> PathBuf {
        self.layout.disk(node_name(node))
    }

    /// Returns the directory in which the Docker Engine stores images and containers.
    pub fn engine_data(&self) -> PathBuf {
        self.layout.engine_data()
    }

    /// Returns the log of a node's meshd.
    pub fn log(&self, node: u8) -> Vec<u8> {
        std::fs::read(self.layout.log(node_name(node))).unwrap()
    }

    /// Returns the PID of a node's meshd.
    pub fn daemon(&self, node: u8) -> i32 {
        let state = LabState::load(&self.layout).unwrap();
        state
            .nodes
            .iter()
            .find(|record| record.name == node_name(node))
            .unwrap()
            .pid
    }

    /// Sends `GET path` to a node's API and returns the JSON body. Panics unless the status is 200.
    #[track_caller]
    pub fn api(&self, node: u8, path: &str) -> Value {
        match call(&self.socket(node), "GET", path, None, TIMEOUT) {
            Outcome::Response { status: 200, body } => body,
            other => panic!("GET {path} of n{node}: {other:?}"),
        }
    }

    /// Returns the numbers of the nodes whose meshd is running, in ascending order.
    pub fn running_nodes(&self) -> Vec<u8> {
        let state = LabState::load(&self.layout).unwrap();
        let running = state
            .nodes
            .iter()
            .filter(|record| record.state() == NodeState::Running);
        running.map(|record| record.name.number()).collect()
    }

    /// Sends `GET path` to the running nodes until one responds with status 200, and returns the JSON body. Panics on
    /// timeout.
    #[track_caller]
    pub fn cluster(&self, path: &str) -> Value {
        self.wait(&format!("a manager to respond to GET {path}"), || {
            self.running_nodes()
                .into_iter()
                .find_map(|node| self.read(node, path))
        })
    }

    /// Sends `GET path` to a node's API. Returns `None` unless the node responds with status 200 within one second.
    pub fn read(&self, node: u8, path: &str) -> Option<Value> {
        match call(&self.socket(node), "GET", path, None, Duration::from_secs(1)) {
            Outcome::Response { status: 200, body } => Some(body),
            _ => None,
        }
    }

    /// Runs `work` inside the namespaces of a simulated machine, such as a node or the external client.
    pub fn inside<T: Send>(&self, machine: Machine, work: impl FnOnce() -> T + Send) -> T {
        Namespaces::at(self.layout.namespaces_dir(machine))
            .inside(work)
            .unwrap()
    }

    pub fn client<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.inside(Machine::Client, work)
    }

    /// Runs `work` in the network namespace of a task that runs on `node`.
    pub fn inside_task<T: Send>(&self, node: u8, task: &str, work: impl FnOnce() -> T + Send) -> T {
        let path = Path::new("/run/mesh/netns").join(task);
        self.inside(Machine::Node(node_name(node)), || {
            Netns::open(&path).unwrap().run(work).unwrap()
        })
    }

    /// Returns the service's running tasks. A task counts as running only if both its current state and its desired
    /// state are `running`.
    #[track_caller]
    pub fn running(&self, service: &str) -> Vec<RunningTask> {
        let nodes = self.cluster("/nodes");
        let number = |id: &str| {
            let node = nodes
                .as_array()
                .unwrap()
                .iter()
                .find(|node| node["ID"] == id)
                .unwrap();
            number(node)
        };
        let tasks = self.cluster(&format!(
            "/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D"
        ));
        let running =
            |task: &&Value| task["Status"]["State"] == "running" && task["DesiredState"] == "running";
        tasks
            .as_array()
            .unwrap()
            .iter()
            .filter(running)
            .map(|task| RunningTask {
                id: task["ID"].as_str().unwrap().to_owned(),
                node: number(task["NodeID"].as_str().unwrap()),
                pid: task["Status"]["ContainerStatus"]["PID"].as_i64().unwrap(),
                value: task.clone(),
            })
            .collect()
    }

    /// Waits until every active node has applied the managers' current state. Until then, a node's load balancer may be
    /// out of date: it can lack a running task or still contain a dead one.
    #[track_caller]
    pub fn wait_converged(&self) {
        self.wait("every node to apply all changes", || {
            let status = self.cluster("/mesh/v1/convergence?timeout=500ms");
            (status["Converged"] == true).then_some(())
        });
    }

    /// Waits until `node` reports `state` as its cluster membership state (`LocalNodeState`).
    ///
    /// A node becomes `active` once it has a session with a manager. `wait_converged` ignores nodes that are not active
    /// yet.
    #[track_caller]
    pub fn wait_state(&self, node: u8, state: &str) {
        self.wait(&format!("n{node} to be {state}"), || {
            (self.api(node, "/info")["Swarm"]["LocalNodeState"] == state).then_some(())
        });
    }

    /// Waits until the managers report a node as `state` (`ready` or `down`) and every active node has applied the
    /// change.
    #[track_caller]
    pub fn wait_node_status(&self, node: u8, state: &str) {
        self.wait(&format!("the managers to report n{node} as {state}"), || {
            (self.cluster(&format!("/nodes/n{node}"))["Status"]["State"] == state).then_some(())
        });
        self.wait_converged();
    }

    /// Polls `condition` every 20 ms until it returns a value. After three times [`TIMEOUT`], panics with "timed out
    /// waiting for" followed by `what`. On a saturated machine, meshd alone can need 30 seconds to start.
    #[track_caller]
    pub fn wait<T>(&self, what: &str, condition: impl FnMut() -> Option<T>) -> T {
        self.wait_up_to(3 * TIMEOUT, what, condition)
    }

    /// Polls `condition` every 20 ms until it returns a value. Panics after `timeout`.
    #[track_caller]
    pub fn wait_up_to<T>(
        &self,
        timeout: Duration,
        what: &str,
        mut condition: impl FnMut() -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(value) = condition() {
                return value;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for {what} after {timeout:?} in lab {}",
                self.name()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns diagnostics for a failed test: the node and service lists and the last 15 lines of each meshd log.
    fn report(&self) -> String {
        let Ok(state) = LabState::load(&self.layout) else {
            return "the lab is not running".to_owned();
        };
        let node = self.running_nodes().first().copied().unwrap_or(1);
        let commands = [["node", "ls"], ["service", "ls"]].map(|words| {
            let ran = self.ctl_on(node, &words);
            format!("--- {}\n{}{}", words.join(" "), ran.stdout, ran.stderr)
        });
        let logs = state.nodes.iter().map(|record| {
            let log = std::fs::read_to_string(self.layout.log(record.name)).unwrap_or_default();
            // Omit the audit log, which would displace all other lines in a test that makes many requests.
            let lines: Vec<&str> = log
                .lines()
                .filter(|line| !line.contains("API request user="))
                .collect();
            let last = lines[lines.len().saturating_sub(15)..].join("\n");
            format!("--- log of {} ({})\n{last}\n", record.name, record.state())
        });
        commands.into_iter().chain(logs).collect()
    }
}

/// Returns the node's number, such as 2 for the hostname `n2`. `node` is a node object from the API.
#[track_caller]
pub fn number(node: &Value) -> u8 {
    node["Description"]["Hostname"].as_str().unwrap()[1..]
        .parse()
        .unwrap()
}

/// A running task. `value` is the task object from the API.
#[derive(Debug, Clone)]
pub struct RunningTask {
    pub id: String,
    pub node: u8,
    pub pid: i64,
    pub value: Value,
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Print the lab's report to stdout, which test runners show before stderr. The panic message on stderr then
            // comes last, so it remains visible if CI keeps only the end of the log.
            println!("{}", self.report());
        }
        if !self.layout.run().exists() {
            return;
        }
        let down = self.lab(&["down"]);
        if let Some(mut engine) = self.engine.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // Kill the Docker Engine in case `lab down` failed to stop it. Ignore errors, because the engine has
            // normally exited already.
            let _ = (engine.kill(), engine.wait());
        }
        assert!(down.code == 0 || std::thread::panicking(), "lab down: {down:?}");
    }
}
