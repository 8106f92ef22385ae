//! Runs an OCI runtime such as runc through its command line.
//!
//! The runtime always detaches. The calling shim is a child subreaper (prctl(2)), so it becomes the parent of the
//! container process when the runtime exits.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_child_subreaper;
use oci_spec::runtime::Process;
use rustix::fs::{FileType, MemfdFlags, Mode, OFlags, makedev, memfd_create, mknodat, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use serde::Deserialize;

use super::process::{has_executed, pidfd_of};
use super::task_dir::{TaskDir, TaskRecord};
use super::terminal;
use crate::error::{Origin, RuntimeError};
use crate::files::is_executable;

/// Maximum time for the OCI runtime to start a process, in milliseconds. The limit is needed because a task can stall
/// the runtime, for example with SIGSTOP.
const START_TIMEOUT_MS: u32 = 120_000;

/// Maximum number of bytes that are read from the OCI runtime's log.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Number of threads that runc may need inside a task's cgroup to start a process.
pub const RUNTIME_THREADS: u64 = 8;

/// Error texts that mean that the node has run out of a resource. The runtime reports errors only as text.
const RESOURCE_EXHAUSTION_ERRORS: [&str; 4] = [
    "resource temporarily unavailable",
    "too many open files",
    "cannot allocate memory",
    "no space left on device",
];

/// Returns the absolute path of an OCI runtime. A name without a slash is looked up in `PATH` and `/usr/sbin`.
///
/// Fails with [`RuntimeError::NoOciRuntime`] if there is no such executable.
pub fn find_runtime(name: &Path) -> Result<PathBuf, RuntimeError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|dir| dir.join(name));
    let found = candidates.find(|file| file.is_absolute() && is_executable(file));
    found.ok_or_else(|| RuntimeError::NoOciRuntime {
        name: name.to_owned(),
    })
}

/// The process to start.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// The container's main process. The OCI bundle in the task's directory defines this process.
    Bundle,
    /// An additional process in the running container.
    Exec(&'a Process),
}

/// A container process that is now a child of the calling process.
#[derive(Debug)]
pub struct Started {
    /// Process ID on the node.
    pub pid: u32,
    /// Master end of the process's terminal, if it has one.
    pub terminal: Option<OwnedFd>,
}

#[derive(Deserialize)]
struct LogEntry {
    level: String,
    msg: String,
}

/// Starts a container process with `streams` as its standard streams, or with a new terminal if `streams` is `None`.
/// Changes the working directory of the calling process.
///
/// Fails if the OCI runtime fails or times out, or if the file descriptor `cancel` becomes readable before the OCI
/// runtime exits. After an error, the container process may still be running as a child of the caller. The caller must
/// kill it.
pub fn start(
    record: &TaskRecord,
    dir: &TaskDir,
    target: Target<'_>,
    streams: Option<[Stdio; 3]>,
    cancel: Option<BorrowedFd<'_>>,
) -> Result<Started, RuntimeError> {
    let own = std::process::id();
    // Use a relative path for the console socket, because an absolute path could exceed the 108-byte limit for Unix
    // sockets. The code below changes the working directory to the task's directory, which also holds the PID file.
    let (pid_file, socket) = (format!("{own}.pid"), format!("{own}.console"));
    let run = || -> io::Result<Result<Started, RuntimeError>> {
        set_child_subreaper(true)?;
        std::env::set_current_dir(dir.path())?;
        let memory_file = || memfd_create(c"oci", MemfdFlags::CLOEXEC).map(File::from);
        let path_of = |file: &File| format!("/proc/{own}/fd/{}", file.as_raw_fd());
        let (log, description) = (memory_file()?, memory_file()?);
        let mut command = Command::new(&record.oci.runtime);
        command
            .arg("--root")
            .arg(dir.file("oci"))
            .args(["--log-format", "json", "--log", &path_of(&log)]);
        if let Target::Exec(process) = target {
            serde_json::to_writer(io::BufWriter::new(&description), process)?;
            command.args(["exec", "--process", &path_of(&description)]);
        } else {
            command.arg("run");
        }
        let console = streams
            .is_none()
            .then(|| UnixListener::bind(&socket))
            .transpose()?;
        command.args(console.iter().flat_map(|_| ["--console-socket", &socket]));
        command
            .args(["--detach", "--pid-file", &pid_file, &record.prepared.container_id])
            .env_clear();
        let [stdin, stdout, stderr] = streams.unwrap_or_else(|| [(); 3].map(|()| Stdio::null()));
        let mut runtime = command.stdin(stdin).stdout(stdout).stderr(stderr).spawn()?;
        if !wait_for_exit(
            runtime.id(),
            cancel,
            START_TIMEOUT_MS.try_into().unwrap_or(PollTimeout::MAX),
        )? {
            runtime.kill()?;
            runtime.wait()?;
            return Ok(Err(RuntimeError::start(
                Origin::Task,
                "the OCI runtime did not start the process in time".to_owned(),
            )));
        }
        let status = runtime.wait()?;
        if !status.success() {
            let message = last_error(log);
            return message
                .map(|message| Err(classify(record, message)))
                .ok_or_else(|| {
                    io::Error::other(format!(
                        "the OCI runtime failed ({status}) without logging an error"
                    ))
                });
        }
        let pid = fs::read_to_string(&pid_file)?
            .trim()
            .parse()
            .map_err(io::Error::other)?;
        let terminal = console.map(|listener| {
            listener.set_nonblocking(true)?;
            terminal::receive_now(listener.accept()?.0.as_fd())
        });
        Ok(Ok(Started {
            pid,
            terminal: terminal.transpose()?.flatten(),
        }))
    };
    let result = run();
    for name in [&pid_file, &socket] {
        let _absent = fs::remove_file(dir.file(name));
    }
    result.map_err(RuntimeError::io("run", &record.oci.runtime))?
}

/// Waits until a process that [`start`] returned has executed its program, or has exited.
///
/// runc exits slightly before its helper process calls execve(2). Until that call, a signal meant for the program would
/// reach the helper instead. For example, SIGTERM would make the helper exit with status 2.
pub fn wait_for_exec(pid: u32) -> io::Result<()> {
    let deadline = Instant::now() + Duration::from_millis(START_TIMEOUT_MS.into());
    while !has_executed(pid)? && !wait_for_exit(pid, None, PollTimeout::from(1u8))? {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}

/// Opens a new null device on a private file system, for use as the standard input of a container process.
///
/// The node's `/dev/null` is not used, because a task could change its owner and mode through the descriptor.
pub fn private_null() -> io::Result<Stdio> {
    let tmpfs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&tmpfs)?;
    let root = fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    mknodat(
        &root,
        "null",
        FileType::CharacterDevice,
        Mode::from_raw_mode(0o666),
        makedev(1, 3),
    )?;
    Ok(openat(&root, "null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Waits for a child to exit, without reaping it. Returns `false` if `cancel` becomes readable or `timeout` expires first.
pub fn wait_for_exit(child: u32, cancel: Option<BorrowedFd<'_>>, timeout: PollTimeout) -> io::Result<bool> {
    let pidfd = pidfd_of(child)?;
    let watched = [pidfd.as_fd()].into_iter().chain(cancel);
    let mut watched: Vec<_> = watched.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
    loop {
        match poll(&mut watched, timeout) {
            Err(Errno::EINTR) => {}
            result => return Ok(result? > 0 && watched[0].any() == Some(true)),
        }
    }
}

/// Returns the last error message in the runtime's log, without runc's generic prefix.
///
/// The log is a stream of JSON values. runc writes one on each line, and crun spreads each over several lines.
fn last_error(log: impl Read) -> Option<String> {
    let mut bytes = Vec::new();
    log.take(LOG_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    // A message can quote a path that is not UTF-8.
    let text = String::from_utf8_lossy(&bytes);
    let mut rest = text.as_ref();
    let mut message = None;
    while !rest.is_empty() {
        let mut entries = serde_json::Deserializer::from_str(rest).into_iter::<LogEntry>();
        let errors = entries
            .by_ref()
            .map_while(Result::ok)
            .filter(|entry| entry.level == "error");
        message = errors.last().map(|entry| entry.msg).or(message);
        // Continue after a line that starts no entry.
        rest = rest
            .get(entries.byte_offset()..)?
            .split_once('\n')
            .map_or("", |(_, later)| later);
    }
    Some(
        message?
            .rsplit("unable to start container process: ")
            .next()?
            .to_owned(),
    )
}

/// Converts an error message of the OCI runtime into a start error, and decides whether the node or the task is at
/// fault.
///
/// The node is at fault for a resource shortage, and the task is at fault for any other error. However, the task is
/// always at fault if it has a process limit of `RUNTIME_THREADS` or less. Such a low limit can itself cause the
/// shortage.
fn classify(record: &TaskRecord, message: String) -> RuntimeError {
    // To detect a resource shortage, examine only the text after the message's last colon. The earlier text can quote
    // names from the container image, and an attacker could craft those names to look like a shortage error.
    let cause = message.rsplit(": ").next().unwrap_or_default().to_lowercase();
    let is_limited = (1..=RUNTIME_THREADS).contains(&record.launch.resources.pids_limit);
    let is_shortage = !is_limited && RESOURCE_EXHAUSTION_ERRORS.contains(&cause.as_str());
    RuntimeError::start(if is_shortage { Origin::Node } else { Origin::Task }, message)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn last_error_is_read_from_runc_and_crun_logs() {
        let runc =
            br#"{"level":"error","msg":"runc run failed: unable to start container process: no program"}"#;
        let crun = b"{\n  \"msg\": \"no \xff\",\n  \"level\": \"error\"\n}";
        let warning = br#"{"level":"warning","msg":"late"}"#;
        let read = |parts: &[&[u8]]| last_error(parts.concat().as_slice());
        assert_eq!(read(&[runc, b"\n", warning]).unwrap(), "no program");
        assert_eq!(read(&[runc, crun, warning]).unwrap(), "no \u{fffd}");
        assert_eq!(
            read(&[warning, b"\nnot JSON\n{}\n", runc, b"\n{\"msg"]).unwrap(),
            "no program"
        );
        assert_eq!(read(&[warning]), None);
    }

    #[test]
    fn wait_for_exec_blocks_until_process_calls_execve() {
        let script = "exec 3<&0; (sleep 0.3; exec cat <&3) & echo $!; wait";
        let mut shell = Command::new("sh");
        let mut shell = shell
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut pid = String::new();
        BufReader::new(shell.stdout.as_mut().unwrap())
            .read_line(&mut pid)
            .unwrap();
        wait_for_exec(pid.trim().parse().unwrap()).unwrap();
        assert_eq!(
            fs::read_to_string(format!("/proc/{}/comm", pid.trim())).unwrap(),
            "cat\n"
        );
        shell.wait().unwrap();
    }
}
