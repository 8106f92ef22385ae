//! Tests a gateway whose routes and tasks may be out of date.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};

use crate::support::gateway::{HOST, URL, create_web, curl, under_load, wait_served};
use crate::support::harness::{CmdOutput, Lab, node_name};
use crate::support::nodes::on;
use crate::support::processes::pid;

/// A time in which a gateway would become stale and check its tasks, if meshd did not confirm its table.
const LONGER_THAN_STALENESS: Duration = Duration::from_secs(7);

#[track_caller]
fn wait_refused(lab: &Lab, node: u8, port: u16) {
    lab.wait(&format!("n{node}:{port} to refuse connections"), || {
        let error = lab.client(|| TcpStream::connect(on(node, port))).err()?;
        (error.kind() == ErrorKind::ConnectionRefused).then_some(())
    });
}

fn status(lab: &Lab, node: u8) -> String {
    curl(lab, node, URL, &["-o", "/dev/null", "-w", "%{http_code}"]).stdout
}

#[test]
#[ignore = "slow"]
fn stale_gateway_without_tasks_refuses_connections() {
    let lab = Lab::up("gwstale", 2);
    let authority = create_web(&lab, "--constraint node.role==manager");
    wait_served(&lab, [1, 2], URL);

    lab.fault(&["stop", "n2"]);
    under_load(&lab, &authority, &[2], "GET /", || {
        thread::sleep(LONGER_THAN_STALENESS);
    });
    lab.must("service update -q --image mesh/whoami:2 web");
    // No request has reached the gateway since its task has gone.
    wait_refused(&lab, 2, 443);
    wait_refused(&lab, 2, 80);
    let mut both = Command::new("curl");
    both.args([
        "-fsSk",
        "--noproxy",
        "*",
        "--resolve",
        &format!("{HOST}:443:192.0.2.12,192.0.2.11"),
        URL,
    ]);
    assert!(
        CmdOutput::from(lab.client(|| both.output()).unwrap())
            .ok()
            .contains("version=2")
    );
    let taken = lab.inside(Machine::Node(node_name(2)), || TcpListener::bind("0.0.0.0:443"));
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::AddrInUse);
    lab.fault(&["start", "n2"]);
    wait_served(&lab, [2], URL);

    // Only the loss of the manager makes a gateway without tasks refuse connections.
    lab.wait_node_status(2, "ready");
    lab.must("service scale web=0");
    lab.wait("the gateway to be current", || {
        (status(&lab, 2) == "503").then_some(())
    });
    let begun = Instant::now();
    while begun.elapsed() < LONGER_THAN_STALENESS {
        assert_eq!(status(&lab, 2), "503");
        thread::sleep(Duration::from_millis(200));
    }
    lab.fault(&["kill", "n1"]);
    wait_refused(&lab, 2, 443);
    kill(pid(&lab, 2, "gateway").unwrap(), Signal::SIGKILL).unwrap();
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    lab.must("service scale web=1");
    wait_served(&lab, [1, 2], URL);
}
