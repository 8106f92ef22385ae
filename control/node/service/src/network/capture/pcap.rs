//! Encodes the pcap file format of tcpdump and Wireshark (`pcap-savefile(5)`), in big-endian byte order.

use mesh_dataplane::capture::{CapturedPacket, SNAP_LENGTH};

/// The magic number of a file with microsecond timestamps.
const MAGIC: u32 = 0xa1b2_c3d4;
/// File format version 2.4.
const VERSION: u32 = 0x0002_0004;
/// `LINKTYPE_LINUX_SLL`, as written by `tcpdump -i any`. Each packet starts with a header of [`LINK_HEADER`] bytes that
/// holds its direction and protocol.
const LINK_TYPE: u32 = 113;
const LINK_HEADER: usize = 16;

/// Returns the pcap file header.
pub fn header() -> Vec<u8> {
    [MAGIC, VERSION, 0, 0, with_link_header(SNAP_LENGTH), LINK_TYPE]
        .map(u32::to_be_bytes)
        .concat()
}

/// Encodes one packet as a pcap record.
pub fn record(packet: &CapturedPacket) -> Vec<u8> {
    let seconds = u32::try_from(packet.time.as_secs()).unwrap_or(u32::MAX);
    let head = [
        seconds,
        packet.time.subsec_micros(),
        with_link_header(packet.bytes.len()),
        with_link_header(packet.length),
    ];
    // Build the `LINKTYPE_LINUX_SLL` header. Its fields are the packet's direction, `ARPHRD_ETHER`, an empty source
    // address and the protocol.
    let link = [
        if packet.outgoing { 4 } else { 0 },
        1,
        0,
        0,
        0,
        0,
        0,
        packet.ether_type,
    ];
    [
        head.map(u32::to_be_bytes).as_flattened(),
        link.map(u16::to_be_bytes).as_flattened(),
        &packet.bytes,
    ]
    .concat()
}

fn with_link_header(bytes: usize) -> u32 {
    u32::try_from(LINK_HEADER + bytes).unwrap_or(u32::MAX)
}
