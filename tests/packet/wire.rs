//! Builds and checks VXLAN packets (RFC 7348) as they appear between nodes.

use std::net::Ipv4Addr;

use crate::packet::checksum;
use crate::world::NODE;

const HEADERS: usize = 50;
const PORT: [u8; 2] = 4789_u16.to_be_bytes();

/// Wraps the frame `inner` in a VXLAN packet from the peer `node` to the node under test.
pub fn wrap(vni: u32, node: &str, inner: &[u8]) -> Vec<u8> {
    let [from, to] = [node, NODE].map(|address| address.parse::<Ipv4Addr>().unwrap().octets());
    let length = |part: usize| u16::try_from(inner.len() + part).unwrap().to_be_bytes();
    let mut ip = [
        &[0x45, 0],
        &length(36)[..],
        &[0x12, 0x34, 0, 0, 64, 17, 0, 0],
        &from,
        &to,
    ]
    .concat();
    let sum = checksum(&ip).to_be_bytes();
    ip[10..12].copy_from_slice(&sum);
    let udp = [&[0xc0, 1], &PORT[..], &length(16), &[0, 0]].concat();
    let network = [&[8, 0, 0, 0], &(vni << 8).to_be_bytes()[..]].concat();
    [
        &[2, 0, 0, 0, 0, 6, 2, 0, 0, 0, 0, 0x12, 8, 0],
        &ip[..],
        &udp,
        &network,
        inner,
    ]
    .concat()
}

/// Checks the outer headers of a VXLAN packet from the node under test, and returns its VNI, destination and inner
/// frame. Returns `None` if the frame is not VXLAN.
pub fn unwrap(frame: &[u8]) -> Option<(u32, Ipv4Addr, Vec<u8>)> {
    if frame.len() < HEADERS + 34 || frame[23] != 17 || frame[36..38] != PORT || frame[42..46] != [8, 0, 0, 0]
    {
        return None;
    }
    let (ip, udp, inner) = (&frame[14..34], &frame[34..42], &frame[HEADERS..]);
    let length = |bytes: &[u8]| usize::from(u16::from_be_bytes([bytes[0], bytes[1]]));
    assert_eq!(
        (ip[0], ip[1], ip[8]),
        (0x45, inner[15] & 3, 64),
        "outer IP version, ECN bits and TTL"
    );
    assert_eq!(
        (length(&ip[2..]), length(&udp[4..])),
        (frame.len() - 14, frame.len() - 34)
    );
    assert_eq!(
        (checksum(ip), length(&ip[6..]), length(&udp[6..])),
        (0, 0, 0),
        "outer IP checksum, fragment field and UDP checksum"
    );
    assert!(length(udp) >= 0xc000);
    let address = |at: usize| Ipv4Addr::from(<[u8; 4]>::try_from(&ip[at..at + 4]).unwrap());
    assert_eq!(address(12).to_string(), NODE);
    let vni = u32::from_be_bytes(frame[46..50].try_into().unwrap()) >> 8;
    Some((vni, address(16), inner.to_vec()))
}
