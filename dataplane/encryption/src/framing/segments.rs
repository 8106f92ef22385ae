//! Sends a large TCP frame as segments that do not depend on each other, so that a lost datagram costs only its own data.
//!
//! A message has the frame's number (4 bytes), the offset of its data in the frame's payload (2), the length of that
//! payload (2), an unchanged copy of the frame's headers, and the data. The receiver joins each run of consecutive
//! segments into one frame and corrects its headers, as `tcp_gso_segment` does in Linux. Neither side sums the data,
//! because the frames keep their offloaded checksum.

use mesh_abi::checksum;
use mesh_abi::conntrack::TCP;

use super::{FRAME_HEADER as IP, HEADER, SEGMENT, capacity, encode, length_bytes};

/// Size of the fields that precede the frame's headers, in bytes.
const FIELDS: usize = 8;

/// Offset of the flags in the TCP header.
const TCP_FLAGS: usize = 13;

const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const CWR: u8 = 0x80;
/// SYN, RST and URG, whose meaning depends on the position in the stream.
const UNSPLITTABLE: u8 = 0x26;

/// Constants of `virtio_net_hdr` (Virtio 1.2, section 5.1.6), whose numbers are in host byte order on a TAP device.
const NEEDS_CSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_ECN: u8 = 0x80;

/// Minimum segment size that a peer may request, in bytes. Linux uses at least an MSS of 48, including options.
const SEGMENT_MIN: usize = 32;

fn is_ipv6(frame: &[u8]) -> bool {
    frame.get(IP - 2..IP) == Some(&[0x86, 0xdd])
}

/// Returns the offset of the transport header in a frame, and its protocol. The dataplane forwards no IP options.
fn transport(frame: &[u8]) -> Option<(usize, u8)> {
    let (length, protocol) = if is_ipv6(frame) { (40, 6) } else { (20, 9) };
    frame
        .get(IP..IP + length)
        .map(|header| (IP + length, header[protocol]))
}

/// Returns whether the kernel may perform the offloads that a peer requests in `frame`. A misplaced checksum would
/// overwrite headers after the eBPF programs have checked them, and tiny segments would multiply the packets.
pub fn has_safe_offloads(frame: &[u8]) -> bool {
    let Some((transport, protocol)) = transport(frame) else {
        return false;
    };
    let [start, offset] = [6, 8].map(|at| usize::from(u16::from_ne_bytes(field(frame, at))));
    // The checksum's start counts from the Ethernet header. It is further back if a task runs a tunnel of its own.
    let checksum_field = if protocol == TCP { 16 } else { 6 };
    (frame[0] & NEEDS_CSUM == 0 || (start >= 14 + transport - IP && offset >= checksum_field))
        && (frame[1] == GSO_NONE || segment_size(frame) >= SEGMENT_MIN)
}

/// Returns the headers and the payload of a frame, or `None` unless it uses TCP segmentation offload.
fn parse(frame: &[u8]) -> Option<(&[u8], &[u8])> {
    let (tcp, protocol) = transport(frame)?;
    let fixed = frame.get(..tcp + 20)?;
    let length = tcp + usize::from(fixed[tcp + 12] >> 4) * 4;
    let is_plain = if is_ipv6(frame) {
        fixed[1] & !GSO_ECN == GSO_TCPV6
    } else {
        (fixed[1] & !GSO_ECN, fixed[IP]) == (GSO_TCPV4, 0x45)
    };
    let is_valid = is_plain
        && (fixed[0], protocol, fixed[tcp + TCP_FLAGS] & UNSPLITTABLE) == (NEEDS_CSUM, TCP, 0)
        && length >= fixed.len()
        && segment_size(fixed) > 0;
    frame.split_at_checked(length).filter(|_| is_valid)
}

fn segment_size(headers: &[u8]) -> usize {
    u16::from_ne_bytes(field(headers, 4)).into()
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

/// Calls `each` with the messages for `frame`. Returns `None` if the frame cannot be sent in segments.
pub fn split(
    frame: &[u8],
    number: u64,
    mtu: u16,
    buffer: &mut Vec<u8>,
    mut each: impl FnMut(&[u8]),
) -> Option<()> {
    let (headers, payload) = parse(frame)?;
    let (space, segment) = (
        capacity(mtu) - HEADER - FIELDS - headers.len(),
        segment_size(headers),
    );
    // A task can choose a tiny segment size, so put as many whole segments into a message as fit.
    let size = if segment <= space {
        space - space % segment
    } else {
        space
    };
    for (index, data) in payload.chunks(size).enumerate() {
        let [offset, total] = [index * size, payload.len()].map(length_bytes);
        each(encode(
            buffer,
            SEGMENT,
            &[&number.to_be_bytes()[4..], &offset, &total, headers, data],
        ));
    }
    Some(())
}

/// Consecutive segments of one frame that have not been delivered yet.
#[derive(Default)]
pub struct Run {
    /// The original headers and the segments' data. It is empty if there are no segments.
    frame: Vec<u8>,
    number: [u8; 4],
    /// The range of the data in the original payload.
    start: u16,
    end: u16,
    is_last: bool,
}

impl Run {
    /// Adds the segment in the `body` of a message, and delivers each run that has ended. Returns `None` if the message
    /// is malformed.
    pub fn add(&mut self, body: &[u8], mut deliver: impl FnMut(&mut [u8])) -> Option<()> {
        let (fields, frame) = body.split_first_chunk::<FIELDS>()?;
        let (headers, data) = parse(frame)?;
        let (number, [start, total]) = (
            field(fields, 0),
            [4, 6].map(|at| u16::from_be_bytes(field(fields, at))),
        );
        let end = start.checked_add(data.len().try_into().ok()?)?;
        if self.frame.is_empty() || (number, start) != (self.number, self.end) {
            self.flush(&mut deliver);
            (self.number, self.start) = (number, start);
            self.frame.extend_from_slice(headers);
        }
        self.frame.extend_from_slice(data);
        (self.end, self.is_last) = (end, end == total);
        if self.is_last {
            self.flush(deliver);
        }
        Some(())
    }

    /// Delivers the collected segments as one frame, if there are any.
    pub fn flush(&mut self, mut deliver: impl FnMut(&mut [u8])) {
        if self.correct_headers().is_some() {
            deliver(&mut self.frame);
        }
        self.frame.clear();
    }

    /// Makes the headers describe only the collected data. Returns `None` if there is none, or too much for a packet.
    fn correct_headers(&mut self) -> Option<()> {
        let (frame, data) = (&mut self.frame, self.end - self.start);
        let length = u16::try_from(frame.len().checked_sub(IP)?).ok()?;
        let ((tcp, _), is_ipv6) = (transport(frame)?, is_ipv6(frame));
        let tcp_length = u16::try_from(frame.len() - tcp).ok()?;
        if self.start > 0 {
            frame[tcp + TCP_FLAGS] &= !CWR;
        }
        if !self.is_last {
            frame[tcp + TCP_FLAGS] &= !(FIN | PSH);
        }
        // The kernel can drop a frame that requests segmentation but has only one segment, when it forwards the frame.
        if usize::from(data) <= segment_size(frame) {
            frame[1] = GSO_NONE;
        }
        let sequence = u32::from_be_bytes(field(frame, tcp + 4)).wrapping_add(self.start.into());
        let [old_length, ip_sum] = [IP + 2, IP + 10].map(|at| u16::from_be_bytes(field(frame, at)));
        let addresses = &frame[IP + if is_ipv6 { 8 } else { 12 }..tcp];
        let tcp_sum = !checksum::finish(checksum::add(
            checksum::pseudo([0; 4], [0; 4], TCP, tcp_length),
            addresses,
        ));
        let mut set = |at: usize, bytes: &[u8]| frame[at..][..bytes.len()].copy_from_slice(bytes);
        // The kernel rejects a `hdr_len` that exceeds the frame.
        set(2, &(14 + (length - data)).to_ne_bytes());
        if is_ipv6 {
            set(IP + 4, &tcp_length.to_be_bytes());
        } else {
            set(IP + 2, &length.to_be_bytes());
            set(
                IP + 10,
                &checksum::replace(ip_sum, old_length, length).to_be_bytes(),
            );
        }
        set(tcp + 4, &sequence.to_be_bytes());
        set(tcp + 16, &tcp_sum.to_ne_bytes());
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framing::{Decoder, Encoder};

    /// Returns a frame whose segments have 1,000 bytes.
    fn frame(sequence: u32, flags: u8, data: &[u8]) -> Vec<u8> {
        let length = u16::try_from(20 + data.len()).unwrap();
        let mut ip = [0x4500, 20 + length, 7, 0x4000, 0x4006, 0, 0x0a00, 1, 0x0a00, 2];
        ip[5] = !ip.iter().sum::<u16>();
        let tcp = [0x5000 | u16::from(flags), 999, 0x1403 + 6 + length, 0]
            .map(u16::to_be_bytes)
            .concat();
        let (offload, ip) = (
            [54, 1000, 34, 16].map(u16::to_ne_bytes).concat(),
            ip.map(u16::to_be_bytes).concat(),
        );
        [
            &[NEEDS_CSUM, GSO_TCPV4][..],
            &offload,
            &[0; 14],
            &ip,
            &[1; 4],
            &sequence.to_be_bytes(),
            &[2; 4],
            &tcp,
            data,
        ]
        .concat()
    }

    #[test]
    fn lost_datagram_costs_only_its_segment() {
        let data: Vec<u8> = (0..251).cycle().take(4500).collect();
        let whole = frame(u32::MAX, CWR | FIN | PSH, &data);
        let receive = |order: &[usize]| {
            let (mut messages, mut frames, mut decoder) = (Vec::new(), Vec::new(), Decoder::default());
            Encoder::default().split(&whole, 1500, |message| messages.push(message.to_vec()));
            for index in order {
                decoder.add(&mut messages[*index], |frame| frames.push(frame.to_vec()));
            }
            decoder.flush(|frame| frames.push(frame.to_vec()));
            frames
        };
        let [head, tail] = [
            frame(u32::MAX, CWR, &data[..2000]),
            frame(2999, FIN | PSH, &data[3000..]),
        ];
        assert_eq!(receive(&[0, 1, 2, 3, 4]), [&whole[..]]);
        assert_eq!(receive(&[0, 1, 3, 4]), [&head[..], &tail]);
        assert_eq!(receive(&[3, 4, 0, 1]), [tail, head]);
        let mut single = frame(999, 0, &data[1000..2000]);
        single[1] = GSO_NONE;
        assert_eq!(receive(&[1]), [single]);
    }
}
