//! Runs Docker's CLI, and meshctl commands that continue in the background.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use mesh_tests::KillOnDrop;
use tempfile::NamedTempFile;

use crate::support::harness::{CmdOutput, Lab, TIMEOUT, bin};

/// Runs the `docker` CLI against a node's meshd socket.
pub fn docker(lab: &Lab, node: u8, arguments: &[&str]) -> CmdOutput {
    let host = format!("unix://{}", lab.socket(node).display());
    Command::new("docker")
        .args(["-H", &host])
        .args(arguments)
        .output()
        .unwrap()
        .into()
}

/// A meshctl process that runs in the background against the lab's second node, `n2`. Dropping the value kills the
/// process.
pub struct Background {
    pub child: KillOnDrop,
    written: NamedTempFile,
}

impl Background {
    pub fn start(lab: &Lab, arguments: &[&str]) -> Self {
        let written = NamedTempFile::new().unwrap();
        let file = || written.as_file().try_clone().unwrap();
        let mut command = Command::new(bin().join("meshctl"));
        command
            .args(["-H", &format!("unix://{}", lab.socket(2).display())])
            .args(arguments);
        Self {
            child: KillOnDrop(command.stdout(file()).stderr(file()).spawn().unwrap()),
            written,
        }
    }

    /// Returns all output so far if it contains `text`.
    pub fn output_containing(&self, text: &str) -> Option<String> {
        fs::read_to_string(self.written.path())
            .ok()
            .filter(|all| all.contains(text))
    }
}

/// A meshctl process that is killed when it is dropped.
pub struct Session {
    pub child: KillOnDrop,
    first_line: String,
}

impl Session {
    /// Starts `command` and waits for its first line of output.
    pub fn start(command: &mut Command) -> Self {
        let child = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut session = Self {
            child,
            first_line: String::new(),
        };
        BufReader::new(session.child.stdout.as_mut().unwrap())
            .read_line(&mut session.first_line)
            .unwrap();
        assert!(!session.first_line.is_empty(), "{command:?} ended early");
        session
    }

    /// Connects to the local port of `port-forward`.
    pub fn connect(&self) -> std::io::Result<TcpStream> {
        let stream = TcpStream::connect(self.first_line.split(' ').nth(2).unwrap())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }

    /// Opens a connection to port 7000 of the service `web`, and returns the client's end and the task's end.
    pub fn both_ends(&self, lab: &Lab) -> [TcpStream; 2] {
        let task = &lab.running("web")[0];
        let listener = lab.inside_task(task.node, &task.id, || {
            TcpListener::bind("127.0.0.1:7000").unwrap()
        });
        listener.set_nonblocking(true).unwrap();
        let ends = [
            self.connect().unwrap(),
            lab.wait("the forwarded connection", || listener.accept().ok()).0,
        ];
        ends[1].set_read_timeout(Some(TIMEOUT)).unwrap();
        ends
    }

    /// Checks that `port-forward` reaches port 7000 of the service `web`, and that either end can close first.
    pub fn assert_forwards(&self, lab: &Lab) {
        let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        for first in [0, 1] {
            let ends = self.both_ends(lab);
            for sender in [first, 1 - first] {
                let (mut from, mut to, mut received) = (&ends[sender], &ends[1 - sender], Vec::new());
                std::thread::scope(|scope| {
                    scope.spawn(|| {
                        from.write_all(&sent)
                            .and_then(|()| from.shutdown(Shutdown::Write))
                            .unwrap();
                    });
                    to.read_to_end(&mut received).unwrap();
                });
                assert!(
                    received == sent,
                    "received {} bytes from end {sender}",
                    received.len()
                );
            }
        }
    }
}
