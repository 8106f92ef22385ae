//! The file format of tcpdump and Wireshark (`pcap-savefile(5)`), big-endian. Pure.

use mesh_dataplane::capture::{CapturedPacket, SNAP_LENGTH};

/// Times are in microseconds.
const MAGIC: u32 = 0xa1b2_c3d4;
/// Version 2.4.
const VERSION: u32 = 0x0002_0004;
/// `LINKTYPE_LINUX_SLL`, which `tcpdump -i any` writes: a header of [`LINK_HEADER`] bytes tells direction and type.
const LINK_TYPE: u32 = 113;
const LINK_HEADER: usize = 16;

/// What a file begins with.
pub fn header() -> Vec<u8> {
    [MAGIC, VERSION, 0, 0, with_link_header(SNAP_LENGTH), LINK_TYPE].map(u32::to_be_bytes).concat()
}

/// One packet.
pub fn record(packet: &CapturedPacket) -> Vec<u8> {
    let seconds = u32::try_from(packet.time.as_secs()).unwrap_or(u32::MAX);
    let head = [
        seconds,
        packet.time.subsec_micros(),
        with_link_header(packet.bytes.len()),
        with_link_header(packet.length),
    ];
    // Sent by us or to us, by Ethernet, without the sender's address.
    let link = [if packet.outgoing { 4 } else { 0 }, 1, 0, 0, 0, 0, 0, packet.ether_type];
    [head.map(u32::to_be_bytes).as_flattened(), link.map(u16::to_be_bytes).as_flattened(), &packet.bytes]
        .concat()
}

fn with_link_header(bytes: usize) -> u32 {
    u32::try_from(LINK_HEADER + bytes).unwrap_or(u32::MAX)
}
