//! Runs the Docker Engine of a lab with `--runtime docker`. All nodes share one dockerd, which has its own data
//! directory, socket and cgroup. Its networking is disabled, and it stops with the lab.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;

use crate::cgroup;
use crate::error::LabError;
use crate::layout::Layout;
use crate::namespaces::open_log;
use crate::process::{self, process_stat};

/// The `--runtime` value that requires a Docker Engine.
pub const RUNTIME: &str = "docker";

/// Timeout for dockerd to respond on its socket.
const START_DEADLINE: Duration = Duration::from_mins(1);

/// Timeout for dockerd and containerd to exit after `SIGKILL`.
const KILL_DEADLINE: Duration = Duration::from_secs(10);

/// Starts dockerd and waits until it responds. If it exits or times out, the error contains the last line of its log.
pub fn start(layout: &Layout) -> Result<(), LabError> {
    let run = layout.engine_run();
    fs::create_dir_all(&run).map_err(LabError::file("create", &run))?;
    let log_path = run.join("log");
    let log = open_log(&log_path)?;
    let mut command = Command::new("dockerd");
    command
        .args(layout.engine_flags())
        .args([
            "--bridge=none",
            "--iptables=false",
            "--ip6tables=false",
            "--ip-forward=false",
        ])
        .args(["--ip-masq=false", "--userland-proxy=false", "--live-restore"]);
    let mut dockerd = process::start(&mut command, log)?;
    cgroup::add(&layout.cgroup().join("engine"), dockerd.id())?;
    let deadline = Instant::now() + START_DEADLINE;
    while ping(layout).is_err() {
        let ended = dockerd.try_wait().is_ok_and(|ended| ended.is_some());
        if ended || Instant::now() > deadline {
            let log = fs::read_to_string(&log_path).unwrap_or_default();
            let message = log
                .lines()
                .last()
                .unwrap_or("did not respond on its socket")
                .to_owned();
            return Err(LabError::Step {
                step: "dockerd".to_owned(),
                message,
            });
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Requests `/_ping` from the lab's dockerd, which accepts connections seconds before it serves them. Fails if nothing
/// listens on the socket, or if dockerd does not respond within a second.
fn ping(layout: &Layout) -> io::Result<()> {
    let mut socket = UnixStream::connect(layout.engine_socket())?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
    socket.read_exact(&mut [0])
}

/// Sends `SIGKILL` to dockerd and waits until it and its containerd have exited.
pub fn kill(layout: &Layout) -> Result<(), LabError> {
    let run = layout.engine_run();
    let mut files = vec![run.join("pid")];
    // dockerd starts its own containerd only if the host does not run one.
    files.extend(Some(run.join("exec/containerd/containerd.pid")).filter(|file| file.exists()));
    let pids: Vec<i32> = files
        .iter()
        .map(|file| read_pid(file))
        .collect::<Result<_, _>>()?;
    signal::kill(Pid::from_raw(pids[0]), Signal::SIGKILL)
        .map_err(LabError::system("send SIGKILL to dockerd"))?;
    let deadline = Instant::now() + KILL_DEADLINE;
    while pids
        .iter()
        .any(|pid| process_stat(*pid).is_some_and(|stat| !stat.has_ended()))
    {
        if Instant::now() > deadline {
            return Err(LabError::Step {
                step: "kill dockerd".to_owned(),
                message: "dockerd or containerd is still running after SIGKILL".to_owned(),
            });
        }
        thread::sleep(Duration::from_millis(5));
    }
    // Remove the stale PID files. If other processes reused these PIDs, the next dockerd would wrongly conclude that a
    // daemon is already running.
    files
        .iter()
        .try_for_each(|file| fs::remove_file(file).map_err(LabError::file("remove", file)))
}

fn read_pid(file: &Path) -> Result<i32, LabError> {
    let text = fs::read_to_string(file).map_err(LabError::file("read", file))?;
    let number = text.trim().parse();
    number.map_err(|_| LabError::CorruptState {
        path: file.to_owned(),
        reason: format!("{text:?} is not a PID"),
    })
}
