//! Tests the notifications for systemd's watchdog. `tests/vm/systemd.sh` tests the unit with a real systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use mesh_tests::KillOnDrop;

use crate::support::harness::{Lab, TIMEOUT, meshctl_stdin};

/// A script that suspends one thread with `PTRACE_SEIZE` and `PTRACE_INTERRUPT`, until the script is killed.
const SUSPEND: &str = "
import ctypes, signal, sys
for request in 0x4206, 0x4207:
    assert ctypes.CDLL(None).ptrace(request, int(sys.argv[1]), None, None) == 0
signal.pause()";

fn suspend_thread(pid: i32, name: &str) -> KillOnDrop {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let found =
        threads.find(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name));
    KillOnDrop(
        Command::new("python3")
            .args(["-c", SUSPEND])
            .arg(found.unwrap().file_name())
            .spawn()
            .unwrap(),
    )
}

#[test]
#[ignore = "slow"]
fn watchdog_is_fed_unless_an_event_loop_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let [socket, systemctl, seen] = ["notify", "systemctl", "seen"].map(|name| dir.path().join(name));
    fs::write(&systemctl, format!("#!/bin/sh\nenv >{}\n", seen.display())).unwrap();
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let (systemd, (sender, pings)) = (UnixDatagram::bind(&socket).unwrap(), mpsc::channel());
    thread::spawn(move || {
        let mut message = [0; 64];
        while let Ok(length) = systemd.recv(&mut message) {
            if message[..length] == *b"WATCHDOG=1\n" && sender.send(()).is_err() {
                return;
            }
        }
    });
    let assert_fed = |state: &str| {
        pings.try_iter().for_each(drop);
        assert!((0..20).all(|_| pings.recv_timeout(TIMEOUT).is_ok()), "{state}");
    };
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let env = [
        ("PATH", path.as_str()),
        ("NOTIFY_SOCKET", socket.to_str().unwrap()),
        ("WATCHDOG_USEC", "1200000"),
    ];
    let lab = Lab::with_env("watchdog", &["--nodes=2", "--managers=2"], &env);
    lab.must("swarm update --autolock");
    let key = lab.must("swarm unlock-key -q");

    lab.fault(&["term", "n2"]);
    let seen = fs::read_to_string(seen).unwrap();
    assert!(
        !seen.contains("NOTIFY_SOCKET=") && !seen.contains("WATCHDOG_USEC="),
        "a child has the variables"
    );
    assert_fed("without a quorum");

    let suspended = suspend_thread(lab.daemon(1), "leader");
    lab.wait("the notifications to stop", || {
        pings.recv_timeout(Duration::from_secs(2)).err()
    });
    drop(suspended);
    assert_fed("after the hang");

    lab.fault(&["term", "n1"]);
    let variables = env[1..]
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join(" ");
    lab.shell("/", &format!("{variables} meshctl lab fault start n1"))
        .ok();
    lab.wait_state(1, "locked");
    assert_fed("while locked");
    meshctl_stdin(&lab.socket(1), &["swarm", "unlock"], &key).ok();
    lab.ctl(&["swarm", "leave", "--force"]).ok();
    assert_fed("without a cluster");
}
