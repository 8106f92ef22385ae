//! Tests that floods which overflow the queues of the encrypted tunnel make no node look dead.

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{setsockopt, sockopt};

use crate::support::encryption::tunnel_process;
use crate::support::harness::{Lab, count};
use crate::support::nodes::on;

/// Sends two bursts per second to n1, each with about 20 MB of `datagram`. Panics if a path goes down.
///
/// The encryption server of n1 is paused during each burst, so that its queues overflow however fast it is.
fn flood(lab: &Lab, port: u16, datagram: &[u8]) {
    let (socket, batch) = (
        lab.client(|| UdpSocket::bind("0.0.0.0:0")).unwrap(),
        datagram.repeat(50),
    );
    setsockopt(
        &socket,
        sockopt::UdpGsoSegment,
        &datagram.len().try_into().unwrap(),
    )
    .unwrap();
    let server = tunnel_process(lab, 1).unwrap();
    for _ in 0..count(5, 60) {
        kill(server, Signal::SIGSTOP).unwrap();
        for _ in 0..(20 << 20) / batch.len() {
            socket.send_to(&batch, on(1, port)).unwrap();
        }
        kill(server, Signal::SIGCONT).unwrap();
        for _ in 0..5 {
            assert_eq!(working_paths(lab), 6, "flood on port {port}");
            thread::sleep(Duration::from_millis(100));
        }
    }
}

fn working_paths(lab: &Lab) -> usize {
    let paths = (1..=3).flat_map(|node| lab.api(node, "/mesh/v1/paths").as_array().unwrap().clone());
    paths
        .filter(|path| path["Route"] == "Direct" || path["Route"] == "Relayed")
        .count()
}

/// Returns the number of datagrams that each of the two tunnel sockets of n1 has dropped.
fn socket_drops(lab: &Lab) -> Vec<u64> {
    let sockets = lab
        .lab(&[
            "exec",
            "n1",
            "--",
            "grep",
            "-hs",
            ":1F0A ",
            "/proc/net/udp",
            "/proc/net/udp6",
        ])
        .stdout;
    sockets
        .lines()
        .map(|line| line.split_whitespace().last().unwrap().parse().unwrap())
        .collect()
}

#[test]
#[ignore = "slow"]
fn floods_make_no_node_look_dead() {
    let lab = Lab::with("tunflood", &["--nodes=3", "--encryption=on"]);
    lab.must("service create --name sink --constraint node.hostname==n2 -p 9000:9/udp mesh/whoami:1");
    lab.wait("all tunnels to work", || (working_paths(&lab) == 6).then_some(()));
    // The first byte is the type of a WireGuard message: an initiation or data.
    for kind in [1, 4] {
        flood(&lab, 7946, &[&[kind][..], &[0; 147]].concat());
    }
    let drops = socket_drops(&lab);
    println!("the sockets dropped {drops:?} batches");
    assert!(
        drops.contains(&0) && drops.iter().any(|dropped| *dropped > 0),
        "one queue should overflow"
    );
    flood(&lab, 9000, &[0; 1200]);
    lab.fault(&["link", "n2", "--rate", "1mbit"]);
    flood(&lab, 9000, &[0; 1200]);
    let arrived = &lab.api(2, "/mesh/v1/counters")["Paths"]["ingress-in"]["Packets"];
    assert!(
        arrived.as_u64() > Some(1000),
        "the flood should pass through the tunnel: {arrived}"
    );
}
