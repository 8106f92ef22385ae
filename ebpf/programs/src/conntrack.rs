//! Flows that are remembered. `mesh_abi::conntrack` tells how entries pair up and move between the maps.

pub mod known_flows;
pub mod meter;
pub mod records;
pub mod tables;

use aya_ebpf::bindings::{__sk_buff, BPF_ANY, BPF_NOEXIST};
use mesh_abi::Be16;
use mesh_abi::balancing::mix;
use mesh_abi::conntrack::{
    Direction, ENDING, FIN_FORWARD, FIN_REVERSE, Flow, FlowKey, ICMP, Kind, REOPEN_AFTER, RESET_OUTSIDE,
    SECOND, STRAY_ANSWER, State, TCP, Tuple, idle_limit,
};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::node_port;
use mesh_abi::record::Event;

use crate::conntrack::records::record;
use crate::conntrack::tables::{EXISTS, find, keep, mirror, opening, remove_pair};
use crate::lb::backend_choice::{count_connection, hash};
use crate::packet::skb::{Skb, random};
use crate::packet::verdict::count;
use crate::packet::{ACK, FIN, Header, Packet, PacketKind, RST, SYN, socket};
use crate::shared::{Shared, store};

/// What [`claim`] gives for an entry that is made; anything else is an error.
const MADE: i32 = 0;
/// Source ports tried for a flow that collides, the flow's own included.
const TRIES: u32 = 12;
/// First of the ports that colliding flows get: beyond what Linux hands out by default,
const PORTS_FROM: u32 = 61_000;
/// but for the later tries: clients that come quickly have used all of these within a minute or two.
const MORE_PORTS_FROM: u32 = 1024;
/// The first try that takes ports from there,
const MORE_FROM: u32 = 3;
/// and the first that takes one of a connection that both sides have ended: a SYN that is a second late, because a
/// socket in TIME-WAIT is in its way, is better than none.
const CLOSED_FROM: u32 = 9;

/// Whether the packet ends what the entry remembers, so that its flow is balanced anew: a SYN when the flow
/// is over, or was not answered for a second; any first packet when the flow has been idle for too long.
/// A task's kernel sends a SYN only when the old connection is over there; a stranger's SYN says nothing.
#[inline(always)]
pub fn reopens(packet: &Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) -> bool {
    reopens_flow(packet.header, key, flow, now) != 0
}

/// A global function, as [`open_flow`] is.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reopens_flow(
    packet: *const Header,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
) -> i32 {
    // SAFETY: the only caller, `reopens`, passes references.
    let (Some(packet), Some(key)) = (unsafe { packet.as_ref() }, unsafe { key.as_ref() }) else { return 0 };
    // SAFETY: the only caller, `reopens`, passes references.
    let Some(flow) = (unsafe { flow.as_ref() }) else { return 0 };
    let opening = flow.get().state < State::Established as u8;
    let over =
        flow.get().is_over() || (flow.get().state == State::Closing as u8 && !flow.get().is_outside(true));
    if packet.is_syn() && (over || (opening && since(flow.get().seen, now) >= REOPEN_AFTER)) {
        return 1;
    }
    i32::from(packet.starts() && is_idle(key, flow, now))
}

/// Whether neither direction was seen for as long as the protocol allows.
#[inline(always)]
fn is_idle(key: &FlowKey, flow: &Shared<Flow>, now: u64) -> bool {
    let limit = idle_limit(key.protocol, flow.get().state, flow.get().flags);
    since(flow.get().seen, now) > limit
        && find(&flow.get().partner(key.protocol)).is_none_or(|other| since(other.get().seen, now) > limit)
}

#[inline(always)]
fn since(then: u64, now: u64) -> u64 {
    now.saturating_sub(then)
}

/// What a packet says about its flow.
#[repr(C)]
#[derive(Clone, Copy)]
struct Said {
    /// 1 when it goes the opener's way, otherwise 0.
    forward: u32,
    /// Its TCP flags.
    flags: u32,
    /// Its TCP sequence number.
    seq: u32,
    /// What it acknowledges.
    ack: u32,
}

impl Said {
    #[inline(always)]
    fn new(packet: &Packet, forward: bool) -> Self {
        Self { forward: forward.into(), flags: packet.flags.into(), seq: packet.seq, ack: packet.ack }
    }

    #[inline(always)]
    fn is_forward(&self) -> bool {
        self.forward != 0
    }

    #[inline(always)]
    fn has(&self, flags: u8) -> bool {
        self.flags & u32::from(flags) != 0
    }
}

/// Notes a packet of a flow: when it came, and what it says about the flow's state. The entry may belong to another
/// flow afterwards: what is still needed of it has to be copied before.
#[inline(always)]
pub fn touch(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    if packet.kind == PacketKind::IcmpError {
        return;
    }
    meter::count_packet(packet, key, flow, now);
    let said = Said::new(packet, flow.get().direction == Direction::Forward as u8);
    packet.settled = (touch_flow(packet.skb.0, key, flow, now, &raw const said) == 0).into();
}

/// Gives 0 when the next packet like this one changes nothing. A global function, as [`open_flow`] is.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn touch_flow(
    skb: *mut __sk_buff,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
    said: *const Said,
) -> i32 {
    // SAFETY: the only caller, `touch`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else { return 1 };
    // SAFETY: the only caller, `touch`, passes references.
    let Some(said) = (unsafe { said.as_ref() }) else { return 1 };
    let later = since(flow.get().seen, now) >= SECOND;
    if later {
        store!(flow, seen = now);
    }
    if said.has(FIN | RST) {
        if may_finish(flow, said) {
            finish(Skb(skb), key, flow, said, now);
        }
        return 1;
    }
    if flow.get().state < State::Established as u8 {
        return i32::from(!advance(key, flow, said));
    }
    if flow.get().state == State::Closing as u8 {
        if flow.get().flags & RESET_OUTSIDE != 0
            && said.has(SYN)
            && !said.is_forward()
            && !flow.get().is_outside(false)
        {
            begin_again(key, flow, said);
        }
        return 1;
    }
    if key.protocol == TCP {
        if flow.get().is_outside(said.is_forward()) {
            let before = flow.get();
            let mut after = before;
            after.follow(said.seq);
            if after.number != before.number {
                store!(flow, number = after.number);
            }
        } else {
            store!(flow, number = said.seq);
        }
        if later && said.is_forward() {
            // There may have been no room when it was proven.
            keep(key, flow);
        }
    }
    0
}

/// Whether FIN or RST counts. A stranger who does not know where the connection is does not end it; nor one that is being
/// opened, but for a task's own to somewhere else, which would use up the node's ports.
#[inline(always)]
fn may_finish(flow: &Shared<Flow>, said: &Said) -> bool {
    if !flow.get().is_outside(said.is_forward()) {
        // So a task clears away a socket in TIME-WAIT that has answered its SYN, which it repeats at once (RFC 9293 section 3.5.1).
        let clears =
            said.has(RST) && flow.get().state == State::Replied as u8 && flow.get().flags & STRAY_ANSWER != 0;
        return !clears || flow.get().kind == Kind::Egress as u8;
    }
    if flow.get().state == State::Established as u8 {
        flow.get().is_at(said.seq)
    } else {
        flow.get().kind == Kind::Egress as u8
    }
}

/// A SYN followed a flow that may have been over, and was answered: so it was.
#[inline(always)]
fn begin_again(key: &FlowKey, flow: &Shared<Flow>, said: &Said) {
    store!(flow, state = State::Replied as u8, flags = flow.get().flags & !ENDING);
    if let Some(other) = find(&flow.get().partner(key.protocol)) {
        store!(other, flags = flow.get().flags);
        answer(other, said);
    }
}

/// Notes FIN or RST on both entries.
#[inline(always)]
fn finish(skb: Skb, key: &FlowKey, flow: &Shared<Flow>, said: &Said, now: u64) {
    if said.has(FIN) {
        store!(flow, flags = flow.get().flags | if said.is_forward() { FIN_FORWARD } else { FIN_REVERSE });
    }
    let over = said.has(RST) || flow.get().is_finished();
    let closes = over && flow.get().state != State::Closing as u8;
    if closes {
        if flow.get().state == State::Established as u8 {
            count_connection(flow.get().backend, -1);
        }
        store!(flow, state = State::Closing as u8, flags = flow.get().flags | RESET_OUTSIDE);
    }
    if flow.get().is_finished() || (said.has(RST) && !flow.get().is_outside(said.is_forward())) {
        store!(flow, flags = flow.get().flags & !RESET_OUTSIDE);
    }
    if flow.get().kind == Kind::Remote as u8 {
        return;
    }
    if closes {
        record(skb, Event::Closed, key, flow, now);
    }
    if let Some(other) = find(&flow.get().partner(key.protocol)) {
        store!(other, flags = flow.get().flags, state = flow.get().state);
    }
}

/// Notes a packet of a flow that is not established. Gives whether the next one like it has nothing to add.
#[inline(always)]
fn advance(key: &FlowKey, flow: &Shared<Flow>, said: &Said) -> bool {
    if said.is_forward() {
        if key.protocol == TCP && !said.has(ACK) && flow.get().state == State::Opening as u8 {
            // It is not in mid-stream, then, however it began.
            store!(flow, number = 0);
        }
        let proven = key.protocol != TCP || (said.has(ACK) && flow.get().is_proven_by(said.ack));
        let follows_up = flow.get().state == State::Replied as u8 && !said.has(SYN) && proven;
        if follows_up {
            establish(key, flow, said.seq, said.ack);
        }
        return follows_up;
    }
    if flow.get().state == State::Opening as u8 || said.has(SYN) {
        store!(flow, state = State::Replied as u8);
        let opener = flow.get().partner(key.protocol);
        if let Some(flow) = find(&opener)
            && answer(flow, said)
        {
            establish(&opener, flow, said.ack, said.seq);
        }
    }
    true
}

/// Notes an answer in the opener's entry: its first, or a SYN-ACK that is repeated. Gives whether it proves the flow.
#[inline(always)]
fn answer(flow: &Shared<Flow>, said: &Said) -> bool {
    // Whoever began in mid-stream has named the number before it was told here.
    if !said.has(SYN) && flow.get().number != 0 && flow.get().is_proven_by(said.seq) {
        return true;
    }
    // A stranger's second SYN draws a bare ACK from the socket that his first has made: that is no reason to let him guess.
    let is_exact = said.has(SYN) || (flow.get().number == 0 && flow.get().is_outside(true));
    store!(
        flow,
        state = State::Replied as u8,
        flags = flow.get().flags & !STRAY_ANSWER | if is_exact { 0 } else { STRAY_ANSWER },
        number = said.seq.wrapping_add(u32::from(said.has(SYN)))
    );
    false
}

/// Notes that both sides take part, and where each is in its sequence numbers. `flow` is the opener's entry.
#[inline(always)]
fn establish(key: &FlowKey, flow: &Shared<Flow>, opener: u32, answerer: u32) {
    store!(flow, state = State::Established as u8, number = opener);
    if key.protocol == TCP {
        count_connection(flow.get().backend, 1);
    }
    if flow.get().kind != Kind::Remote as u8
        && let Some(other) = find(&flow.get().partner(key.protocol))
    {
        store!(other, state = State::Established as u8, number = answerer);
    }
    keep(key, flow);
}

/// Forgets both entries.
#[inline(never)]
pub fn forget(key: &FlowKey, flow: &Shared<Flow>) {
    remove_pair(key, flow);
}

/// Remembers a new flow, both directions together. The reverse key may belong to another flow, because
/// frontends share backends; then the source port that the backend sees is changed. A flow that finds no
/// memory is forwarded without.
#[inline(always)]
pub fn open(packet: &mut Packet, key: &FlowKey, flow: &mut Flow, now: u64) -> Result<(), DropReason> {
    let flow = Shared::from_mut(flow);
    if open_flow(packet.skb.0, key, flow, now) != 0 {
        return Err(DropReason::NoSourcePort);
    }
    meter::open(packet, key, flow);
    Ok(())
}

/// Gives 0 when the flow may go on. A global function: the verifier goes through its tries once, and not again for
/// every way that leads to them. That is why it takes plain pointers, which it has to compare with null.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_flow(
    skb: *mut __sk_buff,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
) -> i32 {
    // SAFETY: the only caller, `open`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else { return 1 };
    let skb = Skb(skb);
    store!(flow, seen = now, created = (now / SECOND) as u32);
    if is_of_a_socket(skb, key, flow) {
        set_source_port(flow, other_port(key, flow, 1));
    }
    for attempt in 0..TRIES {
        match claim(key, flow, now, attempt) {
            MADE => {
                if attempt > 0 {
                    count(skb, Path::Remapped);
                }
                remember(skb, key, flow, now);
                return 0;
            }
            EXISTS => set_source_port(flow, other_port(key, flow, attempt + 1)),
            _ => {
                count(skb, Path::Stateless);
                return 0;
            }
        }
    }
    1
}

#[inline(always)]
fn set_source_port(flow: &Shared<Flow>, sport: Be16) {
    store!(flow, rewrite = Tuple { sport, ..flow.get().rewrite });
}

/// Whether the node itself takes what would be the answers to a task's flow out of the cluster.
#[inline(always)]
fn is_of_a_socket(skb: Skb, key: &FlowKey, flow: &Shared<Flow>) -> bool {
    flow.get().kind == Kind::Egress as u8
        && key.protocol != ICMP
        && socket::takes(skb, &flow.get().rewrite.reversed(), key.protocol)
}

/// The first tries are the same whenever a client uses its port again: a socket in TIME-WAIT gives way to its own successor alone.
#[inline(always)]
fn other_port(key: &FlowKey, flow: &Shared<Flow>, attempt: u32) -> Be16 {
    let random = random();
    if flow.get().kind == Kind::Egress as u8 {
        return Be16::new(node_port(flow.get().backend, random as u16));
    }
    let number = if attempt < CLOSED_FROM { mix(hash(&key.tuple).wrapping_add(attempt)) } else { random };
    let from = if attempt < MORE_FROM { PORTS_FROM } else { MORE_PORTS_FROM };
    Be16::new((from + number % (0x1_0000 - from)) as u16)
}

/// Whether the flow was reset. One that both sides ended with FIN leaves a socket in TIME-WAIT: the SYN of
/// another frontend's flow would be taken for an old duplicate there (an opener's timestamps run apart for
/// each address it talks to; RFC 7323 section 5) and answered a second late.
#[inline(always)]
fn was_reset(flow: &Shared<Flow>) -> bool {
    flow.get().is_over() && !flow.get().is_finished()
}

/// Makes the reverse entry, unless a living flow of another opener has its key: then it gives [`EXISTS`]. A global
/// function, as [`open_flow`] is.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim(key: *const FlowKey, flow: *const Shared<Flow>, now: u64, attempt: u32) -> i32 {
    // SAFETY: the only caller, `open_flow`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else { return 1 };
    let partner = flow.get().partner(key.protocol);
    if let Some(other) = find(&partner) {
        let own = other.get().rewrite == key.tuple.reversed() && other.get().partner_vni == key.vni;
        // The timestamps of one task go on from one of its connections to the next.
        let same_task = flow.get().kind == Kind::Egress as u8 && other.get().backend == flow.get().backend;
        let spare = (attempt >= CLOSED_FROM || same_task) && other.get().state == State::Closing as u8;
        let over = own || spare || was_reset(other) || is_idle(&partner, other, now);
        if !over {
            return EXISTS;
        }
        remove_pair(&partner, other);
    }
    match opening(flow.get().kind).insert(&partner, mirror(key, flow), u64::from(BPF_NOEXIST)) {
        Ok(()) => MADE,
        Err(error) => error,
    }
}

/// Makes the forward entry of a claimed flow.
#[inline(always)]
fn remember(skb: Skb, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    if opening(flow.get().kind).insert(key, flow, u64::from(BPF_ANY)).is_err() {
        let _ = opening(flow.get().kind).remove(flow.get().partner(key.protocol));
        count(skb, Path::Stateless);
        return;
    }
    record(skb, Event::New, key, flow, now);
}

/// Remembers which backend on another node a client's flow goes to. Without memory its next packet is balanced by its
/// hash.
#[inline(never)]
pub fn remember_remote(packet: &Packet, key: &FlowKey, backend: u32, service: u32, now: u64) {
    let flow = Flow { number: packet.ack, ..Flow::remote(key, backend, service, now) };
    let _ = opening(flow.kind).insert(key, Shared::new(flow), u64::from(BPF_ANY));
}

/// What is remembered of a request that another node answers; `key` is the request's. Who asked by datagram may listen for long
/// without a word.
#[inline(always)]
pub fn of_request(key: &FlowKey, now: u64) -> Option<&'static Shared<Flow>> {
    let flow = find(key)?;
    if flow.get().kind == Kind::Remote as u8 && key.protocol != TCP && since(flow.get().seen, now) >= SECOND {
        store!(flow, seen = now);
    }
    Some(flow)
}

/// Notes a reply that passes through this node to the client, in what [`of_request`] gave for `key`.
#[inline(always)]
pub fn note_remote_reply(packet: &Packet, key: &FlowKey, flow: &Shared<Flow>) {
    if packet.flags & (SYN | FIN | RST) == 0 {
        return;
    }
    let said = Said::new(packet, false);
    if said.has(FIN | RST) {
        finish(packet.skb, key, flow, &said, flow.get().seen);
    } else if flow.get().state < State::Established as u8 || flow.get().flags & RESET_OUTSIDE != 0 {
        store!(flow, flags = 0);
        answer(flow, &said);
    }
}
