//! A minimal DNS client that queries the mesh's resolver. Call it in a task's network namespace.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

pub const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(169, 254, 53, 53), 53);

/// Returns the IPv4 addresses of `name`. The result is empty for NXDOMAIN, NODATA and SERVFAIL. Panics on other errors.
#[track_caller]
pub fn addresses(name: &str) -> Vec<Ipv4Addr> {
    let (code, answers) = query(name, 1);
    let expected = [0, 2, 3];
    assert!(expected.contains(&code), "{name}: response code {code}");
    answers
        .iter()
        .filter_map(|data| <[u8; 4]>::try_from(data.as_slice()).ok())
        .map(Ipv4Addr::from)
        .collect()
}

/// Sends a DNS query for `name` with the record type `kind` (RFC 1035 section 3.2.2). Returns the response code and the
/// data of each answer record.
#[track_caller]
pub fn query(name: &str, kind: u16) -> (u8, Vec<Vec<u8>>) {
    query_at(SERVER, name, kind)
}

/// Sends a query like [`query`] to `server`.
#[track_caller]
pub fn query_at(server: (Ipv4Addr, u16), name: &str, kind: u16) -> (u8, Vec<Vec<u8>>) {
    let question = encode(name, kind);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.connect(server).unwrap();
    socket.send(&question).unwrap();
    let mut answer = [0; 4096];
    let length = socket
        .recv(&mut answer)
        .unwrap_or_else(|error| panic!("no answer for {name}: {error}"));
    parse(&answer[..length], question.len())
}

/// Encodes a query for `name` with the record type `kind`.
pub fn encode(name: &str, kind: u16) -> Vec<u8> {
    let mut question = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        question.push(u8::try_from(label.len()).unwrap());
        question.extend(label.bytes());
    }
    question.push(0);
    question.extend(kind.to_be_bytes());
    question.extend([0, 1]);
    question
}

fn parse(answer: &[u8], mut at: usize) -> (u8, Vec<Vec<u8>>) {
    let count = u16::from_be_bytes([answer[6], answer[7]]);
    let mut data = Vec::new();
    for _ in 0..count {
        // Skip the domain name at the start of the DNS record. The name ends with an empty label or a compression
        // pointer (RFC 1035 section 4.1.4).
        while answer[at] != 0 && answer[at] < 0xc0 {
            at += 1 + usize::from(answer[at]);
        }
        at += if answer[at] == 0 { 1 } else { 2 };
        let length = usize::from(u16::from_be_bytes([answer[at + 8], answer[at + 9]]));
        data.push(answer[at + 10..at + 10 + length].to_vec());
        at += 10 + length;
    }
    (answer[3] & 0x0f, data)
}

/// Resolves the VIP of a service. Call this in a task's network namespace.
pub fn vip(service: &str) -> Ipv4Addr {
    let found = addresses(service);
    assert_eq!(found.len(), 1, "{service}: {found:?}");
    found[0]
}
