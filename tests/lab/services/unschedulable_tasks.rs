//! Tests the explanations for unschedulable tasks. `service create` shows the reason within a second, and `service ps`
//! shows it too. On the native runtime, the task is scheduled within a second after the cause is removed.

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use mesh_tests::KillOnDrop;

use crate::support::harness::{Lab, TIMEOUT, bin, is_in_docker, node_name};

const NODES: u8 = 3;

/// Time limit for reporting why a task is unschedulable, and for scheduling the task once that cause is removed.
const SECOND: Duration = Duration::from_secs(1);

/// A `meshctl service create` process that is waiting for its service to converge.
struct PendingCreate {
    child: KillOnDrop,
    begun: Instant,
    lines: Receiver<String>,
    printed: Vec<String>,
}

impl PendingCreate {
    fn for_service(lab: &Lab, name: &str, flags: &[&str]) -> Self {
        let host = format!("unix://{}", lab.socket(1).display());
        let begun = Instant::now();
        let mut child = Command::new(bin().join("meshctl"))
            .args(["-H", &host, "service", "create", "--name", name])
            .args(flags)
            .arg("mesh/whoami:1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let errors = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            // Pass each line of standard error to the test. Stop when sending fails, which means that the test has
            // dropped the receiver.
            errors
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self {
            child: KillOnDrop(child),
            begun,
            lines,
            printed: Vec::new(),
        }
    }

    /// Reads standard error until a line contains `text`, and returns the time since the command started. Panics after
    /// `timeout`.
    #[track_caller]
    fn wait_for_line(&mut self, text: &str, timeout: Duration) -> Duration {
        let deadline = Instant::now() + timeout;
        loop {
            match self
                .lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            {
                Ok(line) => self.printed.push(line),
                Err(why @ (RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected)) => {
                    panic!("the command did not print {text:?} ({why}): {:?}", self.printed);
                }
            }
            if self.printed.last().is_some_and(|line| line.contains(text)) {
                return self.begun.elapsed();
            }
        }
    }

    /// Waits until the command reports convergence and exits successfully.
    #[track_caller]
    fn converges(mut self) {
        self.wait_for_line("verify: ", TIMEOUT);
        assert!(self.child.wait().unwrap().success(), "{:?}", self.printed);
    }
}

/// Returns whether any task of the service is assigned to a node and has the desired state `running`.
fn is_placed(lab: &Lab, service: &str) -> bool {
    let tasks = lab.api(
        1,
        &format!("/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D"),
    );
    let placed = |task: &serde_json::Value| task["NodeID"].is_string() && task["DesiredState"] == "running";
    tasks.as_array().unwrap().iter().any(placed)
}

/// Creates an unschedulable service and checks that the reason `why` is reported. Then calls `fix`, which must remove
/// the cause, and checks that the service converges.
#[track_caller]
fn check_explanation(lab: &Lab, service: &str, flags: &[&str], why: &str, fix: impl FnOnce()) {
    let mut waiting = PendingCreate::for_service(lab, service, flags);
    let delay = waiting.wait_for_line(why, SECOND);
    let tasks = lab.ctl(&["service", "ps", "--no-trunc", service]).ok();
    assert!(
        tasks.contains(why),
        "`service create` printed the reason after {delay:?}, but `service ps` does not show it: {tasks}"
    );
    assert!(!is_placed(lab, service));

    fix();
    let fixed = Instant::now();
    // Allow more time for scheduling with the Docker runtime. The service may be waiting for the port or address of a
    // removed container, and the Docker Engine stops containers slowly.
    let limit = if is_in_docker() { TIMEOUT } else { SECOND };
    while !is_placed(lab, service) {
        assert!(fixed.elapsed() < limit, "{service} was not scheduled");
        std::thread::sleep(Duration::from_millis(10));
    }
    waiting.converges();
    let tasks = lab
        .ctl(&[
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "--no-trunc",
            service,
        ])
        .ok();
    assert!(!tasks.contains(why), "{tasks}");
    lab.ctl(&["service", "rm", service]).ok();
}

/// Listens on `port` on a node, and waits until the managers know that the port is in use.
fn occupy_port(lab: &Lab, node: u8, port: u16) -> TcpListener {
    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    let process = lab.inside(Machine::Node(node_name(node)), bind);
    let published = format!("{port}:80");
    lab.wait("the managers to learn that the port is in use", || {
        let probe = lab.ctl(&[
            "service",
            "create",
            "-d",
            "--name",
            "probe",
            "-p",
            &published,
            "mesh/whoami:1",
        ]);
        if probe.code == 0 {
            lab.ctl(&["service", "rm", "probe"]).ok();
        }
        probe
            .stderr
            .contains("is in use by a process on node")
            .then_some(())
    });
    process
}

/// Checks four reasons why a task cannot be scheduled: a missing node label, insufficient memory, a host port in use
/// and an exhausted subnet.
#[test]
#[ignore = "slow"]
fn unschedulable_task_shows_reason_and_runs_once_cause_is_removed() {
    let lab = Lab::up("explain", NODES);
    check_explanation(
        &lab,
        "nowhere",
        &["--constraint", "node.labels.zone==a"],
        "no suitable node (scheduling constraints not satisfied on 3 nodes)",
        || drop(lab.ctl(&["node", "update", "--label-add", "zone=a", "n2"]).ok()),
    );
    check_explanation(
        &lab,
        "huge",
        &["--reserve-memory", "9999g"],
        "no suitable node (insufficient resources on 3 nodes)",
        || {
            drop(
                lab.ctl(&["service", "update", "-d", "--reserve-memory", "64m", "huge"])
                    .ok(),
            );
        },
    );

    let port = ["-p", "mode=host,target=80,published=8088"];
    let first = [
        &["service", "create", "--name", "first", "--mode", "global"][..],
        &port,
        &["mesh/whoami:1"],
    ];
    lab.ctl(&first.concat()).ok();
    check_explanation(
        &lab,
        "second",
        &port,
        "no suitable node (host-mode port already in use on 3 nodes)",
        || {
            drop(lab.ctl(&["service", "rm", "first"]).ok());
        },
    );

    let process = occupy_port(&lab, 2, 8089);
    let held = [
        "-p",
        "mode=host,target=80,published=8089",
        "--constraint",
        "node.hostname==n2",
    ];
    check_explanation(
        &lab,
        "third",
        &held,
        "host-mode port already in use on 1 node",
        || drop(process),
    );

    // A /29 has eight addresses. The network, gateway and broadcast addresses are reserved. The tasks of the service
    // `full` take the remaining five.
    lab.ctl(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--subnet",
        "10.77.0.0/29",
        "tiny",
    ])
    .ok();
    let tiny = ["--network", "tiny", "--endpoint-mode", "dnsrr"];
    let full = [
        &["service", "create", "--name", "full", "--replicas", "5"][..],
        &tiny,
        &["mesh/whoami:1"],
    ];
    lab.ctl(&full.concat()).ok();
    check_explanation(
        &lab,
        "homeless",
        &tiny,
        "no available addresses on network tiny (10.77.0.0/29)",
        || {
            drop(lab.ctl(&["service", "rm", "full"]).ok());
        },
    );
}

#[test]
fn port_conflict_error_names_owning_service() {
    let lab = Lab::up("taken", 1);
    lab.ctl(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let refused = lab.ctl(&[
        "service",
        "create",
        "--name",
        "other",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ]);
    assert_eq!(refused.code, 1, "{refused:?}");
    assert_eq!(refused.stderr.lines().count(), 1, "{}", refused.stderr);
    assert!(
        refused
            .stderr
            .contains("port '8080' is already in use by service 'web'"),
        "{}",
        refused.stderr
    );
}
