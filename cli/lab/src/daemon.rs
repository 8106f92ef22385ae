//! Starts a node's meshd in the node's namespaces and cgroup, and sends signals to it.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cgroup;
use crate::error::LabError;
use crate::layout::{Layout, Machine, NodeName};
use crate::namespaces::{Namespaces, open_log};
use crate::process::{self, process_stat};
use crate::state::{NodeRecord, NodeSettings};

/// The `--max-connections` value of each node. It is small because all nodes share the host's memory.
const MAX_CONNECTIONS: &str = "131072";

/// Timeout for a new meshd to listen on its socket.
const START_DEADLINE: Duration = Duration::from_secs(30);

/// The environment variable that overrides the path of meshd.
pub const PROGRAM_VARIABLE: &str = "MESH_MESHD";

/// Returns the path of meshd: `MESH_MESHD` if set, otherwise the file next to meshctl or the first match in `PATH`.
pub fn program() -> Result<PathBuf, LabError> {
    if let Some(path) = std::env::var_os(PROGRAM_VARIABLE) {
        return Ok(path.into());
    }
    let own = std::env::current_exe().map_err(LabError::file("find", "/proc/self/exe"))?;
    let beside = own.with_file_name("meshd");
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::iter::once(beside.clone())
        .chain(std::env::split_paths(&path).map(|dir| dir.join("meshd")))
        .find(|candidate| candidate.is_file())
        .ok_or(LabError::NoDaemon { tried: beside })
}

/// Starts a node's meshd, stores its PID in `record` and waits until it listens on its socket.
pub fn start(layout: &Layout, record: &mut NodeRecord, settings: &NodeSettings) -> Result<(), LabError> {
    let node = record.name;
    let NodeSettings {
        program,
        runtime,
        xdp,
        ..
    } = settings;
    let log = open_log(&layout.log(node))?;
    let disk = layout.disk(node);
    fs::create_dir_all(&disk).map_err(LabError::file("create", &disk))?;
    let group = layout.node_cgroup(node);
    let space = Namespaces::at(layout.namespaces_dir(Machine::Node(node)));
    let mut child = space.inside(|| {
        let mut meshd = Command::new(program);
        meshd
            // Use an empty configuration, so that the lab ignores the settings of a meshd installed on this host.
            .args(["--config", "/dev/null"])
            .args(["--host", &format!("unix://{}", layout.socket(node).display())])
            .arg("--data-dir")
            .arg(&disk)
            .args(record.advertise_flag())
            .args(["--runtime", runtime.as_str()])
            .args(["--xdp", xdp])
            .args(["--max-connections", MAX_CONNECTIONS])
            .args(["--metrics-addr", "0.0.0.0"])
            .args([
                "--docker-host",
                &format!("unix://{}", layout.engine_socket().display()),
            ])
            .arg("--docker-dir")
            .arg(layout.container_files(node))
            .arg("--cgroup-parent")
            .arg(&group);
        process::start(&mut meshd, log)
    })??;
    cgroup::add(&group.join("daemon"), child.id())?;
    // Raise meshd's CPU weight. Its cgroup is a sibling of the tasks' cgroups, so many busy tasks could starve it.
    cgroup::raise_cpu_weight(&group.join("daemon"))?;
    record.pid = i32::try_from(child.id()).unwrap_or(0);
    record.started = process_stat(record.pid).map_or(0, |stat| stat.started);
    wait_ready(layout, node, &mut child)
}

/// Waits until meshd's socket accepts connections. Fails if meshd exits or the wait times out. The error contains the
/// last line of meshd's log.
fn wait_ready(layout: &Layout, node: NodeName, child: &mut Child) -> Result<(), LabError> {
    let deadline = Instant::now() + START_DEADLINE;
    let failed = |what| {
        let last = log_tail(layout, node, 1).unwrap_or_else(|| "the log is empty".to_owned());
        LabError::Daemon {
            node,
            what,
            last,
            log: layout.log(node),
        }
    };
    loop {
        if UnixStream::connect(layout.socket(node)).is_ok() {
            return Ok(());
        }
        if child.try_wait().is_ok_and(|ended| ended.is_some()) {
            return Err(failed("exited during startup"));
        }
        if Instant::now() > deadline {
            return Err(failed("did not start listening on its socket"));
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the last `count` non-empty lines of a node's log, or `None` if the log is missing or empty.
pub fn log_tail(layout: &Layout, node: NodeName, count: usize) -> Option<String> {
    let bytes = fs::read(layout.log(node)).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    (!lines.is_empty()).then(|| lines[lines.len().saturating_sub(count)..].join("\n"))
}

/// Sends a signal to a node's meshd. Does nothing if the process has already exited.
pub fn signal(record: &NodeRecord, signal: Signal) -> Result<(), LabError> {
    let alive = process_stat(record.pid).is_some_and(|stat| stat.started == record.started);
    if !alive {
        return Ok(());
    }
    match kill(Pid::from_raw(record.pid), signal) {
        Ok(()) | Err(nix::Error::ESRCH) => Ok(()),
        Err(source) => Err(LabError::System {
            what: format!("send a signal to meshd on {}", record.name),
            source,
        }),
    }
}

/// Waits up to `limit` for a node's meshd to exit, and returns whether it did. A zombie counts as exited.
pub fn wait_for_exit(record: &NodeRecord, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while process_stat(record.pid).is_some_and(|stat| stat.started == record.started && !stat.has_ended()) {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(5));
    }
    true
}
