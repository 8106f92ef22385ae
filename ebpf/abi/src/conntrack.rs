//! Flows that the programs remember.
//!
//! A flow is two entries, made and removed together: one by the tuple as the opener sends it, one by the
//! tuple that the other side answers with. Each holds what packets of its direction are rewritten to, so the
//! key of the other is its [`Flow::rewrite`] turned around, under [`Flow::partner_vni`]. A request that is passed
//! on to another node is one entry there, its own partner.
//!
//! Anybody can invent packets, so what they alone say may be forgotten. Entries start in an LRU:
//! [`FLOWS_OPENING`](crate::map::FLOWS_OPENING) when a task opens the flow,
//! [`REQUEST_FLOWS`](crate::map::REQUEST_FLOWS) when a client does, so that a flood from outside forgets no task's
//! flow. A TCP flow moves to [`FLOWS`](crate::map::FLOWS), which forgets none, once one side has named a sequence
//! number that only the receiver of the other's packets knows ([`Flow::is_proven_by`]). UDP and ICMP prove nothing
//! and stay. A key is in one map at a time.
//!
//! One end of a flow is a task of this cluster; the other may be a stranger, in whose name anybody sends FIN and RST
//! ([`Flow::is_outside`]). Only the task's kernel knows whether they counted. So a client's SYN begins a flow anew once
//! the task has had its part in the end; otherwise it follows the flow, to the kernel that knows. And a flow that only
//! seems to be over is kept as long as its task has a socket for it, or until a day has passed where nobody can be asked.

use crate::byte_order::{Be16, Be32};

shared! {
    /// Addresses and ports of a packet.
    pub struct Tuple: 12 {
        /// Source address.
        pub src: Be32,
        /// Destination address.
        pub dst: Be32,
        /// Source port.
        pub sport: Be16,
        /// Destination port.
        pub dport: Be16,
    }

    /// Key of a flow's entry.
    pub struct FlowKey: 20 {
        /// Network; [`crate::addressing::INGRESS_VNI`] for requests to published ports.
        pub vni: u32,
        /// The tuple as packets of this direction carry it before they are rewritten.
        pub tuple: Tuple,
        /// IP protocol: 6, 17, or 1 for pings that leave the cluster, whose identifier is the port of their sender.
        pub protocol: u8,
        /// Zero; fields of their own, because programs would call a function to write three bytes.
        pub reserved: u8,
        /// Zero.
        pub reserved2: u16,
    }

    /// One direction of a flow.
    pub struct Flow: 48 {
        /// What packets are rewritten to.
        pub rewrite: Tuple,
        /// VNI of the other direction's key.
        pub partner_vni: u32,
        /// Id of the endpoint that was chosen.
        pub backend: u32,
        /// [`crate::net::Frontend::service`]; 0 for a flow without a frontend.
        pub service: u32,
        /// Published ports: tunnel address of the node that received the request. Otherwise 0.
        pub node: Be32,
        /// A [`State`] as number.
        pub state: u8,
        /// A [`Direction`] as number.
        pub direction: u8,
        /// A [`Kind`] as number.
        pub kind: u8,
        /// Bits [`ENDING`], [`REPLY_THROUGH`], [`SOUGHT`] and [`STRAY_ANSWER`].
        pub flags: u8,
        /// When the last packet of this direction came, `CLOCK_MONOTONIC` nanoseconds; at most a few seconds old
        /// while packets come.
        pub seen: u64,
        /// TCP: the sequence number of a packet of this direction, one of the last. Until the flow is established, the one
        /// that the next packet has to know: after an answer, the one that acknowledges it; before, the one that the
        /// opener acknowledged, 0 for a SYN.
        pub number: u32,
        /// When the flow was made, `CLOCK_MONOTONIC` seconds.
        pub created: u32,
    }

    /// How many connections clients have opened lately ([`crate::map::REQUEST_RATE`]).
    pub struct RequestRate: 8 {
        /// When one was opened last, `CLOCK_MONOTONIC` in units of 2³² ns (4.3 s).
        pub moment: u32,
        /// Connections since then; those of each earlier moment count half as much.
        pub opened: u32,
    }

    /// Key of a fragmented packet (RFC 791: source, destination, protocol and identification).
    pub struct FragmentKey: 16 {
        /// Network that it was seen in.
        pub vni: u32,
        /// Source address.
        pub src: Be32,
        /// Destination address.
        pub dst: Be32,
        /// Identification.
        pub id: Be16,
        /// IP protocol.
        pub protocol: u8,
        /// Zero.
        pub reserved: u8,
    }

    /// Ports of a fragmented packet.
    pub struct FragmentPorts: 4 {
        /// Source port.
        pub sport: Be16,
        /// Destination port.
        pub dport: Be16,
    }
}

impl Tuple {
    /// The tuple of an answer.
    #[inline(always)]
    #[must_use]
    pub const fn reversed(&self) -> Self {
        Self { src: self.dst, dst: self.src, sport: self.dport, dport: self.sport }
    }
}

impl FlowKey {
    /// Key of the tuple in the network.
    #[inline(always)]
    pub const fn new(vni: u32, tuple: Tuple, protocol: u8) -> Self {
        Self { vni, tuple, protocol, reserved: 0, reserved2: 0 }
    }
}

impl Flow {
    /// The one entry of a request that is passed on to a backend of another node.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "seconds since the machine was started")]
    pub const fn remote(key: &FlowKey, backend: u32, service: u32, now: u64) -> Self {
        Self {
            rewrite: key.tuple.reversed(),
            partner_vni: key.vni,
            backend,
            service,
            node: Be32::ZERO,
            // Answers to datagrams may take another way.
            state: if key.protocol == TCP { State::Opening as u8 } else { State::Replied as u8 },
            direction: Direction::Forward as u8,
            kind: Kind::Remote as u8,
            flags: 0,
            seen: now,
            number: 0,
            created: (now / SECOND) as u32,
        }
    }

    /// Key of the other direction.
    #[inline(always)]
    pub const fn partner(&self, protocol: u8) -> FlowKey {
        FlowKey::new(self.partner_vni, self.rewrite.reversed(), protocol)
    }

    /// Whether somebody who names this sequence number has received the other side's packets. A SYN-ACK is
    /// acknowledged exactly. In mid-stream who guesses is right once in 65,536 times, and the other side resets the flow of
    /// who is wrong.
    #[inline(always)]
    #[must_use]
    pub const fn is_proven_by(&self, number: u32) -> bool {
        let is_handshake = self.state == State::Replied as u8 && self.flags & STRAY_ANSWER == 0;
        number.wrapping_sub(self.number) < if is_handshake { 1 } else { PROOF_WINDOW }
    }

    /// Whether a packet with this sequence number belongs to where an established flow is, so that it may end it. Who
    /// guesses is right once in 20,000 times.
    #[inline(always)]
    #[must_use]
    pub const fn is_at(&self, number: u32) -> bool {
        number.wrapping_sub(self.number).wrapping_add(STEP * 2) < STEP * 6
    }

    /// Whether the opener's segment with these numbers may be of this flow, and not of another connection with its tuple.
    #[inline(always)]
    #[must_use]
    pub const fn is_meant_by(&self, seq: u32, ack: u32) -> bool {
        if self.state >= State::Established as u8 {
            return !self.is_over() || self.is_at(seq);
        }
        // Another CPU may establish it meanwhile, and the number is the opener's own then.
        self.number != 0 && (self.is_proven_by(ack) || self.number == seq)
    }

    /// Whether the sender of this direction is outside of the cluster, so that others may send in his name.
    #[inline(always)]
    #[must_use]
    pub const fn is_outside(&self, forward: bool) -> bool {
        if forward {
            self.kind == Kind::Published as u8 || self.kind == Kind::Remote as u8
        } else {
            self.kind == Kind::Egress as u8
        }
    }

    /// Whether both sides have sent FIN.
    #[inline(always)]
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.flags & (FIN_FORWARD | FIN_REVERSE) == FIN_FORWARD | FIN_REVERSE
    }

    /// Whether the flow is over without any doubt.
    #[inline(always)]
    #[must_use]
    pub const fn is_over(&self) -> bool {
        self.state == State::Closing as u8 && self.flags & RESET_OUTSIDE == 0
    }

    /// Notes the sequence number of a packet of an established flow, when it is a step further: not each packet has to
    /// write. One that is too far ahead is nobody's who takes part.
    #[inline(always)]
    pub const fn follow(&mut self, number: u32) {
        if number.wrapping_sub(self.number).wrapping_sub(STEP) < FARTHEST - STEP {
            self.number = number;
        }
    }
}

/// How far [`Flow::number`] may be behind its flow: half of the largest packet.
const STEP: u32 = 1 << 15;
/// What a sender may lose on its way to this node at once.
const FARTHEST: u32 = 1 << 20;

/// Sequence numbers from [`Flow::number`] on that count as known: a flow that was forgotten in mid-stream may have a full
/// segment under way (RFC 9293 section 3.4).
const PROOF_WINDOW: u32 = 1 << 16;

impl RequestRate {
    /// Counts one more connection. Gives whether there are so many that one may be forgotten before it is proven.
    #[inline(always)]
    pub fn count(&mut self, now: u64) -> bool {
        let moment = (now >> 32) as u32;
        // Another CPU may have been later already.
        let passed = moment.saturating_sub(self.moment);
        self.moment += passed;
        self.opened = (self.opened >> passed.min(31)).saturating_add(1);
        self.opened > MANY_REQUESTS
    }

    /// Notes that there is no room for one that is proven: for the next minute there are too many.
    #[inline(always)]
    pub const fn overflow(&mut self, now: u64) {
        let moment = (now >> 32) as u32;
        if moment > self.moment {
            self.moment = moment;
        }
        self.opened = MANY_REQUESTS << 14;
    }
}

/// Connections that clients may open within a few seconds before their number matters: half of what the smallest
/// [`crate::map::REQUEST_FLOWS`] holds.
const MANY_REQUESTS: u32 = 1024;

/// Where a flow is in its life.
#[repr(u8)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// No answer yet.
    Opening = 1,
    /// Answered, and the opener has not followed up.
    Replied = 2,
    /// Both sides take part.
    Established = 3,
    /// TCP: reset, or FIN from both sides; see [`RESET_OUTSIDE`].
    Closing = 4,
}

/// Which direction an entry is of.
#[repr(u8)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// As the opener sends.
    Forward = 1,
    /// As the other side answers.
    Reverse = 2,
}

/// What made a flow.
#[repr(u8)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A task, to a virtual address.
    Vip = 1,
    /// A task, straight to another's address.
    Direct = 2,
    /// A client, to a published port.
    Published = 3,
    /// A task, to an address outside of its networks. The reverse key is one of
    /// [`crate::addressing::INGRESS_VNI`], so that it never meets a request for a published port.
    Egress = 4,
    /// A client, to a published port, passed on to a backend of another node, which has the flow as
    /// [`Kind::Published`].
    Remote = 5,
}

/// [`Flow::flags`]: the opener sent FIN.
pub const FIN_FORWARD: u8 = 1;
/// [`Flow::flags`]: the other side sent FIN.
pub const FIN_REVERSE: u8 = 2;
/// [`Flow::flags`]: only a reset from outside closed the flow, which anybody may have sent.
pub const RESET_OUTSIDE: u8 = 4;
/// [`Flow::flags`]: all bits that tell of its end.
pub const ENDING: u8 = FIN_FORWARD | FIN_REVERSE | RESET_OUTSIDE;
/// [`Flow::flags`]: only the node that received the request reaches its client.
pub const REPLY_THROUGH: u8 = 8;
/// [`Flow::flags`] of [`Kind::Remote`]: it was met in mid-stream. [`Flow::number`] tells which of the frontend's owners is asked
/// for it, and [`Flow::backend`] is any task on that node, or 0 when the one before has just said no.
pub const SOUGHT: u8 = 16;
/// [`Flow::flags`] of the opener's entry: the answer was no SYN-ACK, so it may be from the socket of an earlier connection.
pub const STRAY_ANSWER: u8 = 32;

/// IP protocol number of ICMP.
pub const ICMP: u8 = 1;
/// IP protocol number of TCP.
pub const TCP: u8 = 6;
/// IP protocol number of UDP.
pub const UDP: u8 = 17;

/// Nanoseconds of a second.
pub const SECOND: u64 = 1_000_000_000;

/// A TCP opening that was silent for so long is balanced anew when its SYN comes again.
pub const REOPEN_AFTER: u64 = SECOND;

/// How long a flow may be idle, in nanoseconds, before it is over. A flow is as old as the younger
/// [`Flow::seen`] of its two entries.
#[inline(always)]
pub const fn idle_limit(protocol: u8, state: u8, flags: u8) -> u64 {
    let established = state == State::Established as u8;
    if protocol == TCP {
        if established || flags & RESET_OUTSIDE != 0 {
            24 * 3600 * SECOND
        } else if state == State::Closing as u8 {
            CLOSED_LIMIT
        } else {
            60 * SECOND
        }
    } else if established && protocol != ICMP {
        180 * SECOND
    } else {
        30 * SECOND
    }
}

/// How long a TCP flow may be idle that seems to be over, in nanoseconds: closed, or half closed and without a socket.
pub const CLOSED_LIMIT: u64 = 120 * SECOND;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_direction_names_the_other() {
        let sent = Tuple { src: Be32::new(1), dst: Be32::new(2), sport: Be16::new(3), dport: Be16::new(4) };
        let rewrite = Tuple { dst: Be32::new(9), ..sent };
        let forward = Flow { rewrite, partner_vni: 7, ..Flow::default() };
        let reverse = Flow { rewrite: sent.reversed(), partner_vni: 7, ..Flow::default() };
        assert_eq!(forward.partner(TCP), FlowKey::new(7, rewrite.reversed(), TCP));
        assert_eq!(reverse.partner(TCP), FlowKey::new(7, sent, TCP));
    }

    #[test]
    fn a_flow_is_proven_by_the_next_numbers_alone() {
        let flow = Flow { number: u32::MAX, ..Flow::default() };
        for known in [u32::MAX, 0, 0xfffe] {
            assert!(flow.is_proven_by(known), "{known}");
        }
        for guessed in [u32::MAX - 1, 0xffff, 1 << 31] {
            assert!(!flow.is_proven_by(guessed), "{guessed}");
        }
    }

    #[test]
    fn a_flow_is_followed_and_ends_where_it_is() {
        let mut flow = Flow { number: u32::MAX - 99, ..Flow::default() };
        for sent in [100, 40_000, 105_000, 1_000_000] {
            flow.follow(sent);
            // The end of that packet, and the answer to one that was under way.
            assert!(flow.is_at(sent + 65_535) && flow.is_at(sent), "{sent}");
        }
        flow.follow(900_000);
        flow.follow(3_000_000);
        assert!(flow.is_at(1_000_000) && !flow.is_at(3_000_000) && !flow.is_at(800_000));
    }

    #[test]
    fn many_requests_are_a_thousand_within_seconds() {
        let mut rate = RequestRate::default();
        assert!(!(0..10_000).any(|number| rate.count(number * SECOND / 100)), "100 a second");
        let mut rate = RequestRate::default();
        assert_eq!((0..2000).filter(|_| rate.count(100 * SECOND)).count(), 976);
        assert!(rate.count(90 * SECOND), "a CPU that is behind forgets nothing");
        assert!(!rate.count(120 * SECOND), "it passes");
        rate.overflow(200 * SECOND);
        assert!(rate.count(250 * SECOND) && !rate.count(270 * SECOND));
    }

    #[test]
    fn ages_by_protocol_and_state() {
        let limit = |protocol, state: State, flags| idle_limit(protocol, state as u8, flags) / SECOND;
        assert_eq!(limit(TCP, State::Opening, 0), 60);
        assert_eq!(limit(TCP, State::Established, 0), 86_400);
        assert_eq!(limit(TCP, State::Established, FIN_FORWARD), 86_400);
        assert_eq!(limit(TCP, State::Closing, 0), 120);
        assert_eq!(limit(TCP, State::Closing, RESET_OUTSIDE), 86_400);
        assert_eq!(limit(UDP, State::Opening, 0), 30);
        assert_eq!(limit(UDP, State::Established, 0), 180);
        assert_eq!(limit(ICMP, State::Established, 0), 30);
    }
}
