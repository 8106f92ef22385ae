//! Encrypted networks, with the keys that nodes make and the process that encrypts.

use std::net::SocketAddrV4;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use crate::failover::Raised;
use crate::harness::{Lab, bin, count, node_name};
use crate::isolation::address;
use crate::traffic::{flawless, get, paced, whoami, whoami_udp};

/// Starts a task on each of two nodes; gives that of n1, and the address of the other.
fn deploy(lab: &Lab) -> (String, SocketAddrV4) {
    lab.must("network create -d overlay -o encrypted safe");
    lab.must("service create --name web --network safe --mode global mesh/whoami:1");
    let [near, far] =
        [1, 2].map(|node| lab.running("web").into_iter().find(|task| task.node == node).unwrap());
    (near.id, SocketAddrV4::new(address(&far), 80))
}

/// The process that encrypts for a node.
fn server(lab: &Lab, node: u8) -> Option<Pid> {
    let socket = lab
        .inside(Machine::Node(node_name(node)), || UnixStream::connect("/run/mesh/encryption.sock"))
        .ok()?;
    Some(Pid::from_raw(getsockopt(&socket, sockopt::PeerCredentials).ok()?.pid()))
}

fn keys(lab: &Lab, node: u8) -> String {
    lab.cluster(&format!("/nodes/n{node}"))["Description"]["Engine"]["Labels"]["overlay-keys"].to_string()
}

#[test]
fn restarts_of_daemons_and_rotations_of_keys_lose_no_datagram() {
    let lab = Lab::up("rotate", 2);
    let ((task, to), stop) = (deploy(&lab), AtomicBool::new(false));
    let ask = |_| whoami_udp(to).map(|_| Duration::ZERO).map_err(|error| error.to_string());
    let fetch = |_| get(to, "/bytes?n=200000").map(|_| Duration::ZERO).map_err(|error| error.to_string());
    let loads = std::thread::scope(|scope| {
        let stopped = Raised(&stop);
        let datagrams = scope.spawn(|| lab.inside_task(1, &task, || paced(500, &stop, ask)));
        let streams = scope.spawn(|| lab.inside_task(1, &task, || paced(20, &stop, fetch)));
        for node in ["n2", "n1"] {
            lab.fault(&["kill", node]);
            let mut start = Command::new(bin().join("meshctl"));
            start.env("MESHD_OVERLAY_KEY_ROTATION", format!("{}s", count(5, 10)));
            assert!(
                start
                    .args(["lab", "--name", &lab.name(), "fault", "start", node])
                    .status()
                    .unwrap()
                    .success()
            );
        }
        for _ in 0..count(2, 12) {
            let before = [1, 2].map(|node| (node, keys(&lab, node)));
            lab.wait("new keys", || before.iter().all(|(node, old)| keys(&lab, *node) != *old).then_some(()));
        }
        drop(stopped);
        [datagrams, streams].map(|load| load.join().unwrap())
    });
    println!("{} requests", flawless(&loads));
    assert_eq!(lab.must("doctor --format {{.Encryption}}"), "up\nup\n");
    assert_eq!(lab.api(1, "/mesh/v1/counters")["Paths"]["overlay-out"]["Packets"].as_u64().unwrap_or(0), 0);
}

#[test]
fn the_server_has_no_privileges_comes_back_without_managers_and_goes_with_its_network() {
    let lab = Lab::up("sealed", 2);
    lab.wait_converged();
    assert!(
        lab.inside(Machine::Node(node_name(2)), || std::net::UdpSocket::bind("192.0.2.12:7946")).is_err(),
        "its port is held"
    );
    let (task, to) = deploy(&lab);
    assert_eq!(lab.cluster("/networks/safe")["Options"]["encrypted"], "");
    lab.inside_task(1, &task, || whoami(to)).unwrap();
    let first = server(&lab, 2).unwrap();
    let status = std::fs::read_to_string(format!("/proc/{first}/status")).unwrap();
    assert!(status.contains("CapPrm:\t0000000000000000") && !status.contains("Uid:\t0"), "{status}");
    lab.fault(&["kill", "n1"]);
    kill(first, Signal::SIGKILL).unwrap();
    lab.wait("another server", || server(&lab, 2).filter(|pid| *pid != first));
    lab.wait("an answer", || lab.inside_task(1, &task, || whoami(to)).ok());
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    lab.must("service rm web");
    for node in [1, 2] {
        let is_left = || {
            lab.lab(&[
                "exec",
                &format!("n{node}"),
                "--",
                "sh",
                "-c",
                "ss -uln | grep '192.*:7946' || ip link show mesh-enc",
            ])
            .code
                == 0
        };
        lab.wait("server and device to go", || (!is_left()).then_some(()));
    }
}
