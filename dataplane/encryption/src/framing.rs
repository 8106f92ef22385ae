//! The messages that travel inside the `WireGuard` sessions, one in each datagram. Performs no I/O.
//!
//! boringtun carries only payloads that look like IP packets. A message therefore has at least 20 bytes, and starts
//! with `0x45`, its kind and its length (2 bytes). All numbers are big-endian.
//!
//! | Kind | Contents |
//! |---|---|
//! | 0 | A piece of any other frame (`pieces.rs`) |
//! | 1 | Whole frames, each after its length (2 bytes) |
//! | 2 | One segment of a large TCP frame (`segments.rs`) |
//! | 3 | A [`Probe`], and the sender's withdrawal report after its length (2 bytes), padded to the size that the probe tests |
//! | 4 | The reply to a probe, with the same fields and the replying node's report |
//! | 5 | A node's number (4 bytes), and a datagram that the receiver should relay to that node |
//! | 6 | A node's number, and a datagram that the sender has relayed from that node |
//! | 7 | The number of a node whose addresses the sender requests from a relay |
//! | 8 | A node's number, and an address (16 bytes, IPv4 is mapped) and port (2) at which the relay reaches it |

mod pieces;
mod segments;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_abi::probe::REPORT_LEN;

use self::pieces::Reassembler;
use self::segments::Run;
pub(crate) use self::segments::has_safe_offloads;

/// Bytes that `WireGuard` adds to each message: message type, receiver index, counter and authentication tag.
pub const WIREGUARD_OVERHEAD: usize = 32;

/// Bytes that the outer IPv4, UDP and `WireGuard` headers add to a message.
const OUTER: usize = 28 + WIREGUARD_OVERHEAD;

/// Size of the `virtio_net_hdr` and Ethernet header that precede the IP packet in a frame, in bytes.
const FRAME_HEADER: usize = 24;

/// Maximum size of a frame, in bytes.
pub const FRAME_MAX: usize = FRAME_HEADER + (1 << 16);

/// Maximum number of bytes that the tunnel adds to an IP packet. A packet that does not fit the path MTU is split.
pub const OVERHEAD: u16 = 104;

const _: () = assert!(OVERHEAD as usize == OUTER + pieces::HEADER + FRAME_HEADER);

/// Number of bytes that the session with a relay adds to a datagram.
pub const RELAY_OVERHEAD: u16 = 40;

const _: () = assert!(RELAY_OVERHEAD as usize == WIREGUARD_OVERHEAD + HEADER + 4);

/// The size of an IP packet that every path must carry (RFC 791).
pub const MTU_MIN: u16 = 576;

const HEADER: usize = 4;
const MESSAGE_MIN: usize = 20;

const PIECE: u8 = 0;
const FRAMES: u8 = 1;
const SEGMENT: u8 = 2;
const PROBE: u8 = 3;
const REPLY: u8 = 4;
const FORWARD: u8 = 5;
const FORWARDED: u8 = 6;
const LOCATE: u8 = 7;
const LOCATED: u8 = 8;

/// Encodes a length that is known to fit into 16 bits.
fn length_bytes(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

/// Replaces the contents of `buffer` with a message that consists of `parts`, and returns the message.
fn encode<'a>(buffer: &'a mut Vec<u8>, kind: u8, parts: &[&[u8]]) -> &'a [u8] {
    let length = (HEADER + parts.iter().map(|part| part.len()).sum::<usize>()).max(MESSAGE_MIN);
    buffer.clear();
    for part in [&[0x45, kind][..], &length_bytes(length)].iter().chain(parts) {
        buffer.extend_from_slice(part);
    }
    buffer.resize(length, 0);
    buffer
}

/// Returns the maximum size of a message on a path with this MTU.
fn capacity(mtu: u16) -> usize {
    usize::from(mtu.max(MTU_MIN)) - OUTER
}

/// The sending side of the framing, for one peer.
#[derive(Default)]
pub struct Encoder {
    /// The number of the last frame that was split.
    number: u64,
    /// The frames that will share a message, each after its length.
    packed: Vec<u8>,
    message: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder. `random` keeps the peer from mixing up frames from before and after a restart.
    pub fn new(random: u64) -> Self {
        Self {
            number: random,
            ..Self::default()
        }
    }

    /// Adds `frame` to the message that [`Self::take_packed`] returns. Returns `false` if the frame does not fit.
    pub fn pack(&mut self, frame: &[u8], mtu: u16) -> bool {
        let fits = HEADER + self.packed.len() + 2 + frame.len() <= capacity(mtu);
        if fits {
            self.packed.extend_from_slice(&length_bytes(frame.len()));
            self.packed.extend_from_slice(frame);
        }
        fits
    }

    /// Removes and returns the message with the packed frames, if there are any.
    pub fn take_packed(&mut self) -> Option<&[u8]> {
        self.packed.first()?;
        let message = encode(&mut self.message, FRAMES, &[&self.packed]);
        self.packed.clear();
        Some(message)
    }

    /// Splits a frame to fit `mtu`, and calls `each` with every message. All messages except the last have one size.
    pub fn split(&mut self, frame: &[u8], mtu: u16, mut each: impl FnMut(&[u8])) {
        self.number = self.number.wrapping_add(1);
        if segments::split(frame, self.number, mtu, &mut self.message, &mut each).is_none() {
            pieces::split_frame(frame, self.number, mtu, each);
        }
    }

    /// Returns the message for `control`. A probe is padded to fill an IPv4 packet of `mtu` bytes.
    pub fn control(&mut self, control: &Control, mtu: u16) -> &[u8] {
        let buffer = &mut self.message;
        match *control {
            Control::Probe(probe, report) => {
                let mut body = probe.encode(report);
                body.resize(usize::from(mtu).saturating_sub(OUTER + HEADER).max(body.len()), 0);
                encode(buffer, PROBE, &[&body])
            }
            Control::Reply(probe, report) => encode(buffer, REPLY, &[&probe.encode(report)]),
            Control::Forward(node, datagram) => encode(buffer, FORWARD, &[&node.octets(), datagram]),
            Control::Forwarded(node, datagram) => encode(buffer, FORWARDED, &[&node.octets(), datagram]),
            Control::Locate(node) => encode(buffer, LOCATE, &[&node.octets()]),
            Control::Located(node, address) => {
                let ip = match address.ip() {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                    IpAddr::V6(ip) => ip,
                };
                encode(
                    buffer,
                    LOCATED,
                    &[&node.octets(), &ip.octets(), &address.port().to_be_bytes()],
                )
            }
        }
    }
}

/// The fields of a probe, in their order in the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The size of the outer IP packet that the probe tests, in bytes, or 0.
    pub size: u16,
    /// The sender's ID for the route that the probe tests.
    pub route: u16,
    /// The sender's clock, in microseconds. It wraps around.
    pub sent: u32,
    /// Whether the sender has stopped receiving packets from the receiver.
    pub reports_silence: bool,
}

impl Probe {
    fn encode(self, report: &[u8]) -> Vec<u8> {
        let [size, route] = [self.size, self.route].map(u16::to_be_bytes);
        [
            &size[..],
            &route,
            &self.sent.to_be_bytes(),
            &[self.reports_silence.into()],
            &length_bytes(report.len()),
            report,
        ]
        .concat()
    }

    /// Returns the probe and the sender's report. The padding of a node that sends no reports reads as an empty report.
    fn decode(body: &[u8]) -> Option<(Self, &[u8])> {
        let (&[s0, s1, r0, r1, sent @ .., flags, l0, l1], rest) = body.split_first_chunk::<11>()?;
        let [size, route, length] = [[s0, s1], [r0, r1], [l0, l1]].map(u16::from_be_bytes);
        let report = rest.get(..usize::from(length).min(REPORT_LEN))?;
        let probe = Self {
            size,
            route,
            sent: u32::from_be_bytes(sent),
            reports_silence: flags & 1 != 0,
        };
        Some((probe, report))
    }
}

/// A message of the kinds 3 to 8, which carry no frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control<'a> {
    Probe(Probe, &'a [u8]),
    Reply(Probe, &'a [u8]),
    Forward(Ipv4Addr, &'a [u8]),
    Forwarded(Ipv4Addr, &'a [u8]),
    Locate(Ipv4Addr),
    Located(Ipv4Addr, SocketAddr),
}

impl<'a> Control<'a> {
    fn decode(kind: u8, body: &'a [u8]) -> Option<Self> {
        let (node, rest) = body
            .split_first_chunk::<4>()
            .map(|(node, rest)| (Ipv4Addr::from(*node), rest))?;
        match kind {
            PROBE => Probe::decode(body).map(|(probe, report)| Self::Probe(probe, report)),
            REPLY => Probe::decode(body).map(|(probe, report)| Self::Reply(probe, report)),
            FORWARD => Some(Self::Forward(node, rest)),
            FORWARDED => Some(Self::Forwarded(node, rest)),
            LOCATE => Some(Self::Locate(node)),
            LOCATED => {
                let [ip @ .., high, low] = *rest.first_chunk::<18>()?;
                Some(Self::Located(
                    node,
                    (IpAddr::from(ip).to_canonical(), u16::from_be_bytes([high, low])).into(),
                ))
            }
            _ => None,
        }
    }
}

/// The receiving side of the framing, for one peer.
#[derive(Default)]
pub struct Decoder {
    pieces: Reassembler,
    run: Run,
}

impl Decoder {
    /// Calls `deliver` with the frames that `message` completes, or returns a control message. Ignores a malformed
    /// message.
    pub fn add<'a>(
        &mut self,
        message: &'a mut [u8],
        mut deliver: impl FnMut(&mut [u8]),
    ) -> Option<Control<'a>> {
        let (&mut [_, kind, ..], mut body) = message.split_first_chunk_mut::<HEADER>()?;
        if kind != SEGMENT {
            self.flush(&mut deliver);
        }
        match kind {
            PIECE => deliver(&mut self.pieces.add(message)?),
            FRAMES => {
                while let Some((length, rest)) = body.split_first_chunk_mut() {
                    let (frame, rest) = rest.split_at_mut_checked(u16::from_be_bytes(*length).into())?;
                    frame.get(FRAME_HEADER)?;
                    deliver(frame);
                    body = rest;
                }
            }
            SEGMENT => self.run.add(body, deliver)?,
            _ => return Control::decode(kind, &message[HEADER..]),
        }
        None
    }

    /// Delivers the TCP segments that have been collected. Call this before waiting for further messages.
    pub fn flush(&mut self, deliver: impl FnMut(&mut [u8])) {
        self.run.flush(deliver);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_without_report_field_is_accepted() {
        let fields = [0, 0, 0, 1, 0, 0, 0, 2, 0];
        let mut message = encode(&mut Vec::new(), PROBE, &[&fields]).to_vec();
        let control = Decoder::default().add(&mut message, |_| ());
        assert!(matches!(
            control,
            Some(Control::Probe(
                Probe {
                    route: 1,
                    sent: 2,
                    ..
                },
                []
            ))
        ));
    }

    #[test]
    fn small_frames_share_a_message_in_order() {
        let (mut encoder, mut frames) = (Encoder::default(), Vec::new());
        assert_eq!(
            [1, 2, 3].map(|byte| encoder.pack(&[byte; 700], 1500)),
            [true, true, false]
        );
        let mut message = encoder.take_packed().unwrap().to_vec();
        Decoder::default().add(&mut message, |frame| frames.push(frame.to_vec()));
        assert_eq!(frames, [[1; 700], [2; 700]]);
        assert_eq!(encoder.take_packed(), None);
    }
}
