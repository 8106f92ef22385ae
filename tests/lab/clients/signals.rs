//! Tests how meshctl reacts to signals. Each test serves the API itself, in order to stop meshctl at an exact request.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use mesh_tests::KillOnDrop;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{LocalFlags, tcgetattr};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::support::harness::{TIMEOUT, bin, wait_or_kill};

const TERMINATION_SIGNALS: [Signal; 4] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
const LOGIN: &str = "login -u ann registry.example";

/// A response body that meshctl accepts as a manager node, a service and an exec instance.
const OBJECT: &str = r#"{"ID":"a","Spec":{"Name":"a","Role":"manager"},"ManagerStatus":{}}"#;

/// A running meshctl and the socket that receives its requests. Dropping the value kills the process.
struct Meshctl {
    process: KillOnDrop,
    api: UnixListener,
    dir: TempDir,
}

impl Meshctl {
    fn start(line: &str, stdin: impl Into<Stdio>) -> Self {
        Self::start_with("", line, stdin)
    }

    /// Starts meshctl through `wrapper`, a command that executes its arguments.
    fn start_with(wrapper: &str, line: &str, stdin: impl Into<Stdio>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("api.sock");
        let api = UnixListener::bind(&socket).unwrap();
        // Disable core dumps, which `SIGQUIT` would cause. Also restore the default signal actions, because a shell
        // starts background jobs with some signals ignored.
        let process = Command::new("prlimit")
            .args(["--core=0", "env", "--default-signal=HUP,INT,QUIT"])
            .args(wrapper.split_whitespace())
            .arg(bin().join("meshctl"))
            .args(["-H", &format!("unix://{}", socket.display())])
            .args(line.split(' '))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            process: KillOnDrop(process),
            api,
            dir,
        }
    }

    /// Replies with [`OBJECT`] until a request contains `text`. Returns the connection of that request.
    fn serve_until(&self, text: &str) -> UnixStream {
        loop {
            wait_readable(&self.api);
            let (mut connection, _) = self.api.accept().unwrap();
            if read_request(&connection).contains(text) {
                return connection;
            }
            write!(connection, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{OBJECT}").unwrap();
        }
    }

    fn wait_for_prompt(&self) {
        wait_readable(self.process.stderr.as_ref().unwrap());
    }

    /// Sends `signal` and waits for the process to exit.
    fn stop(&mut self, signal: Signal) -> ExitStatus {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
        self.wait()
    }

    fn wait(&mut self) -> ExitStatus {
        wait_or_kill(&mut self.process, TIMEOUT).expect("meshctl did not exit")
    }
}

#[track_caller]
fn wait_readable(source: &impl AsFd) {
    let mut sources = [PollFd::new(source.as_fd(), PollFlags::POLLIN)];
    assert_eq!(
        poll(&mut sources, PollTimeout::try_from(TIMEOUT).unwrap()),
        Ok(1),
        "meshctl sent nothing"
    );
}

/// Returns the request line and the body of an HTTP request.
fn read_request(connection: &UnixStream) -> String {
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut reader = BufReader::new(connection);
    let head: Vec<_> = (&mut reader)
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty())
        .collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    format!(
        "{}\n{}",
        head[0],
        io::read_to_string(reader.take(length.unwrap_or(0))).unwrap()
    )
}

/// Returns the master and the slave side of a new pseudo-terminal.
fn terminal() -> (File, File) {
    let terminal = openpty(None, None).unwrap();
    // Clone the descriptors to set `FD_CLOEXEC`, so that child processes do not inherit them.
    (
        terminal.master.try_clone().unwrap().into(),
        terminal.slave.try_clone().unwrap().into(),
    )
}

fn echoes(terminal: &File) -> bool {
    tcgetattr(terminal)
        .unwrap()
        .local_flags
        .contains(LocalFlags::ECHO)
}

#[test]
#[ignore = "CI has the same test for a typed secret; run with `make test-full`"]
fn sigint_ends_command_after_secret_was_piped() {
    let mut login = Meshctl::start(LOGIN, Stdio::piped());
    login
        .process
        .stdin
        .take()
        .unwrap()
        .write_all(b"hunter2\n")
        .unwrap();
    let _request = login.serve_until("\"hunter2\"");
    assert_eq!(login.stop(Signal::SIGINT).signal(), Some(Signal::SIGINT as i32));
}

#[test]
fn sigint_ends_command_after_secret_was_typed() {
    let (mut master, slave) = terminal();
    let mut login = Meshctl::start(LOGIN, slave);
    login.wait_for_prompt();
    master.write_all(b"hunter2\n").unwrap();
    let _request = login.serve_until("\"hunter2\"");
    assert!(echoes(&master));
    assert_eq!(login.stop(Signal::SIGINT).signal(), Some(Signal::SIGINT as i32));
}

#[test]
fn signal_at_secret_prompt_restores_terminal_and_discards_input() {
    for signal in TERMINATION_SIGNALS {
        let (mut master, slave) = terminal();
        let mut login = Meshctl::start(LOGIN, slave.try_clone().unwrap());
        login.wait_for_prompt();
        assert!(!echoes(&master));
        master.write_all(b"hunt").unwrap();
        assert_eq!(login.stop(signal).signal(), Some(signal as i32));
        assert!(echoes(&master), "{signal}");
        master.write_all(b"ls\n").unwrap();
        assert_eq!(
            BufReader::new(slave).lines().next().unwrap().unwrap(),
            "ls",
            "the secret was not discarded"
        );
    }
}

#[test]
fn ctrl_c_at_secret_prompt_ends_pid_1_and_restores_controlling_terminal() {
    let (mut master, slave) = terminal();
    let mut login = Meshctl::start_with("unshare --pid --kill-child setsid --ctty", LOGIN, slave);
    login.wait_for_prompt();
    master.write_all(b"\x03").unwrap();
    assert_eq!(login.wait().code(), Some(130));
    assert!(echoes(&master));
}

#[test]
fn signal_during_exec_restores_terminal() {
    for signal in TERMINATION_SIGNALS {
        let (mut master, slave) = terminal();
        let mut exec = Meshctl::start("exec -it a sh", slave);
        let mut session = exec.serve_until("/start");
        session
            .write_all(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
            .unwrap();
        // meshctl relays input only after it has set up the terminal.
        master.write_all(b"\n").unwrap();
        wait_readable(&session);
        assert!(!echoes(&master));
        assert_eq!(exec.stop(signal).signal(), Some(signal as i32));
        assert!(echoes(&master), "{signal}");
    }
}

#[test]
fn sigint_during_wait_skips_remaining_objects() {
    for (line, path) in [
        ("node demote a b", "/watch"),
        ("service rebalance a b", "/rollout"),
    ] {
        let mut command = Meshctl::start(line, Stdio::null());
        let _watch = command.serve_until(path);
        assert_eq!(
            command.stop(Signal::SIGINT).signal(),
            Some(Signal::SIGINT as i32),
            "{line}"
        );
    }
}

#[test]
fn sigint_ends_logs_while_reconnecting() {
    let mut logs = Meshctl::start("logs -f --raw a", Stdio::null());
    let mut stream = logs.serve_until("/logs");
    std::fs::remove_file(logs.dir.path().join("api.sock")).unwrap();
    // Send one frame of 24 bytes, and then truncate the response.
    stream
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n")
        .unwrap();
    stream
        .write_all(b"\x01\0\0\0\0\0\0\x182026-01-01T00:00:00Z hi\n")
        .unwrap();
    wait_readable(logs.process.stdout.as_ref().unwrap());
    stream.shutdown(Shutdown::Write).unwrap();
    // meshctl closes the connection when it notices the truncation, and then waits to reconnect.
    stream.read_to_end(&mut Vec::new()).unwrap();
    assert_eq!(logs.stop(Signal::SIGINT).code(), Some(0));
}
