//! Test helpers. Each test gets a node with its own directories, cgroup and mount namespace, so that it cannot affect
//! the machine. Everything is removed afterwards, even if the test fails.

use std::fs;
use std::io::{Read, Seek, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use mesh_model::id::TaskId;
use mesh_runtime::Runtime;
use mesh_runtime::exec::{ExecCommand, ExecSession};
use mesh_runtime::images::{Images, Import};
use mesh_runtime::logs::LogQuery;
use mesh_runtime::native::{NativeConfig, NativeImages, NativeRuntime};
use mesh_runtime::task::{RunState, RuntimeEvent, TaskLaunch};
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Maximum time to wait for a condition that the test expects to become true. The timeout only keeps a failing test
/// from hanging.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

static NODES: AtomicU32 = AtomicU32::new(0);

pub struct Node {
    pub dir: PathBuf,
    pub config: NativeConfig,
}

/// Runs `test` with a new node in a private mount namespace, and cleans up afterwards.
pub fn on_node<F: Future<Output = ()>>(test: impl FnOnce(&'static Node) -> F) {
    let unset: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS).expect("these tests run as root");
    mount(unset, "/", unset, MsFlags::MS_REC | MsFlags::MS_PRIVATE, unset).expect("private mounts");
    let number = NODES.fetch_add(1, Ordering::Relaxed);
    let name = format!("mesh-runtime-test-{}-{number}", std::process::id());
    let dir = std::env::temp_dir().join(&name);
    let config = NativeConfig {
        run_dir: dir.join("run"),
        data_dir: dir.join("data"),
        cgroup_prefix: format!("{name}/node"),
        exe: PathBuf::from(env!("CARGO_BIN_EXE_runtime-shim")),
        oci_runtime: "runc".into(),
        api_socket: dir.join("run/api.sock"),
    };
    fs::create_dir_all(&config.run_dir).expect("run directory");
    mount(
        Some("run"),
        &config.run_dir,
        Some("tmpfs"),
        MsFlags::empty(),
        unset,
    )
    .expect("tmpfs");
    let cleanup = Cleanup {
        dir: dir.clone(),
        cgroup: name,
    };
    let node: &'static Node = Box::leak(Box::new(Node { dir, config }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("tokio");
    runtime.block_on(test(node));
    drop(runtime);
    drop(cleanup);
}

struct Cleanup {
    dir: PathBuf,
    cgroup: String,
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        for mount in cgroup_mounts() {
            let top = mount.join(&self.cgroup);
            if fs::write(top.join("cgroup.kill"), "1").is_ok() {
                wait_unpopulated(&top);
            }
        }
        // Remove the test node's cgroups. They are empty now that its processes have been killed.
        for mount in cgroup_mounts() {
            remove_cgroup(&mount.join(&self.cgroup));
        }
        let _run = nix::mount::umount2(&self.dir.join("run"), nix::mount::MntFlags::MNT_DETACH);
        let _gone = fs::remove_dir_all(&self.dir);
    }
}

fn remove_cgroup(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    let _gone = fs::remove_dir(path);
}

/// Waits until a cgroup v2 group has no processes. Returns immediately for any other path.
pub fn wait_unpopulated(group: &Path) {
    let Ok(mut events) = fs::File::open(group.join("cgroup.events")) else {
        return;
    };
    loop {
        // Read `cgroup.events` through the same descriptor that is polled below. Reading clears the descriptor's
        // pending `POLLPRI` event.
        let mut text = String::new();
        if events
            .rewind()
            .and_then(|()| events.read_to_string(&mut text))
            .is_err()
        {
            return;
        }
        if text.contains("populated 0") {
            return;
        }
        let limit = PollTimeout::try_from(TEST_TIMEOUT).expect("timeout");
        let changed = poll(&mut [PollFd::new(events.as_fd(), PollFlags::POLLPRI)], limit);
        assert_ne!(changed, Ok(0), "every process of {} ends", group.display());
    }
}

/// Returns the mount points of all cgroup hierarchies.
pub fn cgroup_mounts() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
    let cgroups = mounts.lines().filter(|line| line.contains(" - cgroup"));
    cgroups
        .filter_map(|line| line.split(' ').nth(4).map(PathBuf::from))
        .collect()
}

impl Node {
    pub async fn open(&self) -> NativeRuntime {
        NativeRuntime::open(self.config.clone()).await.expect("open")
    }

    /// Waits until this node's cgroups have no processes.
    pub fn wait_no_processes(&self) {
        for mount in cgroup_mounts() {
            wait_unpopulated(&mount.join(&self.config.cgroup_prefix));
        }
    }

    /// Returns the state directory of a task.
    pub fn task_dir(&self, task: TaskId) -> PathBuf {
        self.config.run_dir.join("tasks").join(task.to_string())
    }

    /// Returns the files, cgroups and mounts that currently exist on this node for `task`.
    pub fn leftovers(&self, task: TaskId) -> Vec<String> {
        let name = task.to_string();
        let mut leftovers = Vec::new();
        let cgroups = cgroup_mounts()
            .into_iter()
            .map(|mount| mount.join(&self.config.cgroup_prefix));
        let dirs = ["run/tasks", "run/netns", "data/tasks"].map(|parent| self.dir.join(parent));
        for parent in cgroups.chain(dirs) {
            let path = parent.join(&name);
            if path.exists() {
                leftovers.push(path.display().to_string());
            }
        }
        // Read `thread-self`, because only this thread is in the test's mount namespace. The namespace also has copies
        // of other tests' mounts, so filter by this node's directory.
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").expect("mountinfo");
        let own = format!("{}/", self.dir.display());
        leftovers.extend(
            mounts
                .lines()
                .filter(|line| line.contains(&own) && line.contains(&name))
                .map(str::to_owned),
        );
        leftovers
    }

    /// Waits until the `whoami` test server in `task` logs that it is listening. Watches the log directory with
    /// inotify.
    pub fn wait_serving(&self, task: TaskId) {
        let dir = self.config.data_dir.join("logs").join(task.to_string());
        let changes = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).expect("inotify");
        changes.add_watch(&dir, AddWatchFlags::IN_MODIFY).expect("watch");
        let listens = || fs::read_to_string(dir.join("log")).is_ok_and(|log| log.contains("listening"));
        while !listens() {
            wait_readable(changes.as_fd());
            let _drained = changes.read_events();
        }
    }

    /// Runs `act` on a new thread in the task's network namespace.
    pub fn inside<T: Send>(&self, task: TaskId, act: impl FnOnce() -> T + Send) -> T {
        let netns = self.config.run_dir.join("netns").join(task.to_string());
        let netns = fs::File::open(netns).expect("namespace");
        let enter_and_act = || {
            setns(&netns, CloneFlags::CLONE_NEWNET).expect("setns");
            act()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_act).join().expect("joined"))
    }

    /// Sends a GET request for `path` to the task and waits for the start of a 200 response. Returns the open
    /// connection.
    pub fn stream(&self, task: TaskId, path: &str) -> TcpStream {
        self.inside(task, || {
            let mut stream = TcpStream::connect("127.0.0.1:80").expect("connect");
            stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
            write!(stream, "GET {path} HTTP/1.1\r\nHost: web\r\n\r\n").expect("request");
            let mut begun = [0; 12];
            stream.read_exact(&mut begun).expect("status line");
            assert_eq!(&begun, b"HTTP/1.1 200");
            stream
        })
    }

    /// Sends an HTTP request without a body to the task, and asserts status 200. `head` is the request line and the
    /// headers, without the final empty line.
    pub fn send_request(&self, task: TaskId, head: &str) {
        self.inside(task, || {
            let mut stream = TcpStream::connect("127.0.0.1:80").expect("connect");
            stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
            write!(stream, "{head}Connection: close\r\n\r\n").expect("request");
            let mut response = String::new();
            stream.read_to_string(&mut response).expect("response");
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        });
    }

    /// Returns a listener in the task's network namespace. Connections to it succeed but never get a response.
    pub fn listen(&self, task: TaskId, port: u16) -> TcpListener {
        self.inside(task, || TcpListener::bind(("127.0.0.1", port)).expect("listen"))
    }

    /// Returns the process ID of a task's shim, the process that supervises the task.
    pub fn shim_pid(&self, task: TaskId) -> i32 {
        let text = fs::read_to_string(self.task_dir(task).join("shim.json")).expect("shim.json");
        let mark: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        i32::try_from(mark["pid"].as_i64().expect("pid")).expect("pid")
    }
}

pub fn launch(bits: u128) -> TaskLaunch {
    let id = TaskId::from_bits(bits);
    TaskLaunch {
        id,
        name: format!("web.1.{id}"),
        image: "mesh/whoami:1".to_owned(),
        command: Vec::new(),
        args: Vec::new(),
        env: vec![format!("MESH_TASK_ID={id}"), "MESH_SERVICE_NAME=web".to_owned()],
        labels: std::collections::BTreeMap::default(),
        hostname: None,
        address: Some([10, 0, 0, 7].into()),
        dir: None,
        user: None,
        resources: mesh_model::spec::Resources::default(),
        stop_signal: None,
        stop_grace_period: Duration::from_secs(10),
        read_only: false,
        health: mesh_model::spec::HealthConfig::default(),
        resolv_conf: vec!["nameserver 169.254.53.53".to_owned()],
        hosts: vec!["10.0.0.9\tdb".to_owned()],
        options: mesh_model::spec::ContainerOptions::default(),
        networks: Vec::new(),
        host_ports: Vec::new(),
        standalone: None,
        stamps: [].into(),
        volume_creator: None,
        files: Vec::new(),
    }
}

/// Returns the definition of a task that runs the shell script `script`. `bits` is the numeric task ID. The task's
/// image contains only busybox and its libraries.
pub async fn shell(node: &Node, bits: u128, script: &str) -> TaskLaunch {
    let mut archive = tar::Builder::new(Vec::new());
    let libraries = std::process::Command::new("ldd")
        .arg("/bin/busybox")
        .output()
        .expect("ldd")
        .stdout;
    for file in String::from_utf8_lossy(&libraries)
        .split_whitespace()
        .chain(["/bin/busybox"])
    {
        if let Some(name) = file.strip_prefix('/') {
            archive.append_path_with_name(file, name).expect("file");
        }
    }
    let import = Import {
        reference: Some("shell:1".to_owned()),
        changes: Vec::new(),
        message: String::new(),
    };
    let archive = crate::images::stream_archive(archive.into_inner().expect("archive"));
    NativeImages::new(node.config.clone())
        .import(archive, import)
        .await
        .expect("import");
    let command = [
        "/bin/busybox",
        "sh",
        "-c",
        &format!("busybox --install -s /bin; {script}"),
    ];
    TaskLaunch {
        image: "shell:1".to_owned(),
        command: command.map(str::to_owned).into(),
        ..launch(bits)
    }
}

/// Runs a task until it exits, removes it, and returns its log.
pub async fn run_to_end(runtime: &NativeRuntime, launch: &TaskLaunch) -> String {
    runtime.prepare(launch).await.expect("prepare");
    runtime.start(&launch.id).await.expect("start");
    let log = runtime
        .logs(
            &launch.id,
            LogQuery {
                follow: true,
                ..LogQuery::default()
            },
        )
        .await;
    let lines = log
        .expect("log")
        .map(|record| record.expect("record").text)
        .collect::<Vec<_>>();
    let lines = timeout(TEST_TIMEOUT, lines)
        .await
        .expect("the task exits")
        .concat();
    runtime.remove(&launch.id).await.expect("remove");
    String::from_utf8(lines).expect("text")
}

/// Prepares and starts a task, waits until it is listening, and returns its process ID.
pub async fn running(node: &Node, runtime: &NativeRuntime, launch: &TaskLaunch) -> u32 {
    let prepared = runtime.prepare(launch).await.expect("prepare");
    assert!(prepared.netns.exists());
    let pid = runtime.start(&launch.id).await.expect("start");
    node.wait_serving(launch.id);
    pid
}

/// Runs a command in a task, and returns its exit status and output.
pub async fn exec(runtime: &NativeRuntime, task: TaskId, argv: &[&str]) -> (i32, String) {
    finish(start(runtime, task, argv, ExecCommand::default()).await).await
}

/// Starts the command `argv` in a task, with the other settings from `options`.
pub async fn start(
    runtime: &NativeRuntime,
    task: TaskId,
    argv: &[&str],
    options: ExecCommand,
) -> ExecSession {
    let argv = argv.iter().map(|word| (*word).to_owned()).collect();
    runtime
        .exec(&task, &ExecCommand { argv, ..options })
        .await
        .expect("exec")
}

/// Waits for a command to exit, and returns its exit status and output.
pub async fn finish(session: ExecSession) -> (i32, String) {
    let output = session
        .output
        .map(|piece| piece.expect("output").1)
        .collect::<Vec<_>>();
    let (output, code) = timeout(TEST_TIMEOUT, async { tokio::join!(output, session.exit) })
        .await
        .expect("in time");
    (
        code.expect("exit status"),
        String::from_utf8(output.concat()).expect("text"),
    )
}

pub async fn state(runtime: &NativeRuntime, task: TaskId) -> Option<RunState> {
    let found = runtime.list().await;
    found
        .into_iter()
        .find(|found| found.launch.id == task)
        .map(|found| found.state)
}

pub async fn next(events: &mut mpsc::Receiver<RuntimeEvent>) -> RuntimeEvent {
    timeout(TEST_TIMEOUT, events.recv())
        .await
        .expect("an event in time")
        .expect("an event")
}

pub fn pidfd(pid: u32) -> OwnedFd {
    let pid = Pid::from_raw(i32::try_from(pid).expect("pid")).expect("pid");
    pidfd_open(pid, PidfdFlags::empty()).expect("pidfd")
}

/// Waits for the process behind a pidfd to exit. The process need not be a child of the test.
pub fn wait_end(process: &OwnedFd) {
    wait_readable(process.as_fd());
}

/// Waits until `fd` is readable. Panics after `TEST_TIMEOUT`.
pub fn wait_readable(fd: BorrowedFd<'_>) {
    let limit = PollTimeout::try_from(TEST_TIMEOUT).expect("timeout");
    let ready = poll(&mut [PollFd::new(fd, PollFlags::POLLIN)], limit).expect("poll");
    assert_eq!(ready, 1, "the descriptor becomes readable in time");
}

pub fn kill(pid: u32) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).expect("pid"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).expect("kill");
}

/// Returns a field of `/proc/PID/status`.
pub fn status(pid: u32, field: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.expect("field").trim().to_owned()
}
