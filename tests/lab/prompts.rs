//! Tests the meshctl commands that read a secret from standard input.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::bin;

#[test]
fn sigint_ends_command_after_secret_was_read() {
    let socket = std::env::temp_dir().join(format!("mesh-prompt-{}.sock", std::process::id()));
    let daemon = UnixListener::bind(&socket).unwrap();
    // A test run in the background inherits an ignored `SIGINT` from its shell.
    let mut login = Command::new("env")
        .arg("--default-signal=INT")
        .arg(bin().join("meshctl"))
        .args(["-H", &format!("unix://{}", socket.display()), "login", "-u", "ann", "registry.example"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    login.stdin.take().unwrap().write_all(b"password\n").unwrap();
    let request = daemon.accept().unwrap();
    std::fs::remove_file(socket).unwrap();
    kill(Pid::from_raw(login.id().cast_signed()), Signal::SIGINT).unwrap();
    drop(request);
    assert_eq!(login.wait().unwrap().signal(), Some(Signal::SIGINT as i32));
}
