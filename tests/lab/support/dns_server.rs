//! Stands in for the upstream DNS resolver of a node.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;

use mesh_lab::layout::Machine;

use crate::support::harness::{Lab, node_name};

/// Returns the name in a DNS query and the offset at which its question section ends.
pub fn parse_question(packet: &[u8]) -> (String, usize) {
    let (mut labels, mut at) = (Vec::new(), 12);
    while packet[at] != 0 {
        let end = at + 1 + usize::from(packet[at]);
        labels.push(String::from_utf8_lossy(&packet[at + 1..end]).to_lowercase());
        at = end;
    }
    (labels.join("."), at + 5)
}

/// Starts a resolver on n1 that returns a new address in 100.64.0.0/10 for every query, with TTL 0. If the first label
/// of the queried name encodes an address, as in `192-0-2-11.example.org`, the resolver returns that address instead.
pub fn start_changing_resolver(lab: &Lab) {
    let socket = lab.inside(Machine::Node(node_name(1)), || {
        UdpSocket::bind("127.0.0.1:53").unwrap()
    });
    thread::spawn(move || {
        let mut packet = [0; 1500];
        for number in 0x6440_0001_u32.. {
            let Ok((_, from)) = socket.recv_from(&mut packet) else {
                return;
            };
            let (name, end) = parse_question(&packet);
            let address = name
                .split('.')
                .next()
                .unwrap()
                .replace('-', ".")
                .parse()
                .unwrap_or(Ipv4Addr::from(number));
            let header = [
                &packet[..2],
                &[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0],
                &packet[12..end],
            ]
            .concat();
            let record = [&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4][..], &address.octets()].concat();
            socket.send_to(&[header, record].concat(), from).unwrap();
        }
    });
}
