//! Tests that floods which overflow the queues of the encrypted tunnel make no node look dead.

use std::net::{SocketAddrV4, UdpSocket};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use crate::harness::{Lab, count};
use crate::ingress::on;

/// Sends two bursts per second, each with `batches` times 40 copies of `datagram`. Panics if a path goes down.
fn flood(lab: &Lab, to: SocketAddrV4, datagram: &[u8], batches: usize) {
    let (socket, batch) = (lab.client(|| UdpSocket::bind("0.0.0.0:0")).unwrap(), datagram.repeat(40));
    setsockopt(&socket, sockopt::UdpGsoSegment, &datagram.len().try_into().unwrap()).unwrap();
    let sender = thread::spawn(move || {
        for _ in 0..count(6, 60) {
            (0..batches).for_each(|_| drop(socket.send_to(&batch, to)));
            thread::sleep(Duration::from_millis(500));
        }
    });
    while !sender.is_finished() {
        assert_eq!(broken_paths(lab), [""; 0], "flood on {to}");
        thread::sleep(Duration::from_millis(100));
    }
}

fn broken_paths(lab: &Lab) -> Vec<String> {
    let paths = (1..=3).flat_map(|node| lab.api(node, "/mesh/v1/paths").as_array().unwrap().clone());
    paths
        .filter(|path| path["Route"] != "Direct" && path["Route"] != "Relayed")
        .map(|it| it.to_string())
        .collect()
}

/// Returns the number of datagrams that each of the two tunnel sockets of n1 has dropped.
fn socket_drops(lab: &Lab) -> Vec<u64> {
    let sockets =
        lab.lab(&["exec", "n1", "--", "grep", "-hs", ":1F0A ", "/proc/net/udp", "/proc/net/udp6"]).stdout;
    sockets.lines().map(|line| line.split_whitespace().last().unwrap().parse().unwrap()).collect()
}

#[test]
fn floods_make_no_node_look_dead() {
    let lab = Lab::with("tunflood", &["--nodes=3", "--encryption=on"]);
    lab.must("service create --name sink --constraint node.hostname==n2 -p 9000:9/udp mesh/whoami:1");
    lab.wait("all tunnels to work", || broken_paths(&lab).is_empty().then_some(()));
    // The first byte is the type of a WireGuard message: an initiation or data.
    for kind in [1, 4] {
        flood(&lab, on(1, 7946), &[&[kind][..], &[0; 147]].concat(), 10_000);
    }
    let drops = socket_drops(&lab);
    println!("the sockets dropped {drops:?} batches");
    assert!(drops.contains(&0) && drops.iter().any(|dropped| *dropped > 0), "one queue should overflow");
    flood(&lab, on(1, 9000), &[0; 1200], 200);
    lab.fault(&["link", "n2", "--rate", "5mbit"]);
    flood(&lab, on(1, 9000), &[0; 1200], 200);
}
