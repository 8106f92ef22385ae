//! Connection tracking: creating flows and following their state.
//!
//! `mesh_abi::conntrack` explains how entries are paired and how they move between the maps.

mod budgets;
mod egress_ports;
pub mod ends;
pub mod expiry;
pub mod flow_cache;
pub mod meter;
pub mod ownership;
pub mod records;
pub mod tables;

use aya_ebpf::bindings::{__sk_buff, BPF_ANY, BPF_NOEXIST};
use mesh_abi::Be16;
use mesh_abi::allowance::Table;
use mesh_abi::balancing::mix;
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{
    Direction, ENDING, FIN_FORWARD, FIN_REVERSE, Flow, FlowKey, Kind, REFUSED, REOPEN_AFTER, RESET_OUTSIDE,
    SECOND, STRAY_REPLY, State, TCP, Tuple, UDP, idle_limit,
};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::MAX_PORT_ATTEMPTS;
use mesh_abi::record::Event;

use crate::conntrack::records::record;
use crate::conntrack::tables::{EXISTS, find, mirror, opening, promote, remove_pair};
use crate::lb::backend_choice::{count_connection, hash};
use crate::maps::ENDPOINTS_BY_ID;
use crate::packet::skb::{Skb, random};
use crate::packet::verdict::count;
use crate::packet::{ACK, FIN, Header, Packet, PacketKind, RST, SYN};
use crate::scratch::Scratch;
use crate::shared::{Shared, store};
use crate::{allowances, edges, scratch};

/// Return value of [`claim`] if it has created the conntrack entry. Any other value is an error.
const CREATED: i32 = 0;
/// Return value of [`open_flow`] if the initiator has reached its limit of open flows.
const BLOCKED: i32 = 2;
/// Start of the preferred port range for source NAT. If a flow's own source port is already in use, the flow gets a
/// port from this range instead. The range lies above Linux's default ephemeral ports. Egress flows use a separate
/// range.
const HIGH_RANGE_START: u32 = 61_000;
/// Lowest port of the fallback range for source port translation. The first attempts to find a free port use only the
/// ports from `HIGH_RANGE_START` upwards. Busy clients can exhaust those ports within a minute or two, so later
/// attempts use this wider range.
const WIDE_RANGE_START: u32 = 1024;
/// Number of failed attempts before the search for a free source port switches to a wider port range. That range begins
/// at [`WIDE_RANGE_START`].
const FIRST_WIDE_ATTEMPT: u32 = 3;
/// Number of failed attempts before the search for a free source port may reuse the port of a closed connection.
///
/// The closed connection may still have a socket in TIME-WAIT, which can delay the new SYN by a second. The delay is
/// preferable to dropping the SYN.
const FIRST_REUSE_ATTEMPT: u32 = 9;

/// Returns whether `packet` starts a new flow that replaces the conntrack entry `flow`. If so, the caller must choose a
/// backend again.
///
/// A SYN starts a new flow if the old flow is closed, or if the old flow's handshake has stalled for a second. Once the
/// entry's idle timeout has expired, a new flow can replace the entry regardless of the entry's state.
///
/// An RST from outside the cluster may be spoofed, so it is not enough to let an external client's SYN replace the
/// entry.
#[inline(always)]
pub fn reopens(packet: &Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) -> bool {
    reopens_flow(packet.header, key, flow, now) != 0
}

/// Implements [`reopens`]. Returns 1 if the packet starts a new flow that replaces `flow`, and 0 otherwise. This is a
/// BPF global function, so the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reopens_flow(
    packet: *const Header,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
) -> i32 {
    // SAFETY: the pointers are valid, because the only caller, `reopens`, derives them from references.
    let (Some(packet), Some(key)) = (unsafe { packet.as_ref() }, unsafe { key.as_ref() }) else {
        return 0;
    };
    // SAFETY: the pointer is valid, because the only caller, `reopens`, derives it from a reference.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let opening = flow.get().state < State::Established as u8;
    let over =
        flow.get().is_over() || (flow.get().state == State::Closing as u8 && !flow.get().is_outside(true));
    if packet.is_syn() && (over || (opening && since(flow.get().seen, now) >= REOPEN_AFTER)) {
        return 1;
    }
    i32::from(packet.can_start_flow() && is_idle(key, flow, now))
}

/// Returns whether both directions of the flow have exceeded the idle timeout.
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

/// The fields of a packet that affect its flow's state.
#[repr(C)]
#[derive(Clone, Copy)]
struct Segment {
    /// Direction of the packet: 1 if the initiator sent it, otherwise 0.
    forward: u32,
    /// TCP flags.
    flags: u32,
    /// TCP sequence number.
    seq: u32,
    /// TCP acknowledgement number.
    ack: u32,
}

impl Segment {
    #[inline(always)]
    fn new(packet: &Packet, forward: bool) -> Self {
        Self {
            forward: forward.into(),
            flags: packet.flags.into(),
            seq: packet.seq,
            ack: packet.ack,
        }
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

/// Updates the timestamp, counters and state of the flow to which `packet` belongs.
///
/// This call may move the conntrack entry `flow` to another map. Another flow may then reuse the entry's memory.
/// Callers must therefore copy any fields that they still need before they call this function.
#[inline(always)]
pub fn touch(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    if packet.kind == PacketKind::IcmpError {
        return;
    }
    meter::count_packet(packet, key, flow, now);
    edges::count_packet(packet, key, flow);
    let segment = Segment::new(packet, flow.get().direction == Direction::Forward as u8);
    packet.cacheable = (touch_flow(packet.skb.0, key, flow, now, &raw const segment) == 0).into();
}

/// Updates a flow's conntrack entry for one packet. This BPF global function implements [`touch`].
///
/// Returns 0 if further packets like this one would not change the flow's state. The flow may then be added to the flow
/// cache (the fast path).
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn touch_flow(
    skb: *mut __sk_buff,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
    segment: *const Segment,
) -> i32 {
    // SAFETY: the pointers are valid, because the only caller, `touch`, creates them from references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else {
        return 1;
    };
    // SAFETY: `segment` is valid, because the only caller, `touch`, passes a pointer to its own local variable.
    let Some(segment) = (unsafe { segment.as_ref() }) else {
        return 1;
    };
    let later = since(flow.get().seen, now) >= SECOND;
    if later {
        allowances::renew_flow(key, flow, since(flow.get().seen, now));
        store!(flow, seen = now);
    }
    let is_between_tasks = flow.get().kind == Kind::Direct as u8 || flow.get().kind == Kind::Vip as u8;
    if key.protocol == UDP && segment.is_forward() && is_between_tasks {
        ownership::restore_reply_entry(key, flow);
    }
    if segment.has(FIN | RST) {
        if may_finish(flow, segment) {
            finish(Skb(skb), key, flow, segment, now);
        }
        return 1;
    }
    // A UDP stream in which only the responder sends never becomes established, but must not be evicted either.
    let settled = if segment.is_forward() {
        State::Established
    } else {
        State::Replied
    };
    if later && key.protocol == UDP && flow.get().state >= settled as u8 {
        promote(key, flow);
        return 0;
    }
    if flow.get().state < State::Established as u8 {
        return i32::from(!advance(key, flow, segment));
    }
    if flow.get().state == State::Closing as u8 {
        if flow.get().flags & RESET_OUTSIDE != 0
            && segment.has(SYN)
            && !segment.is_forward()
            && !flow.get().is_outside(false)
        {
            restart_handshake(key, flow, segment);
        }
        return 1;
    }
    if key.protocol == TCP {
        if flow.get().is_outside(segment.is_forward()) {
            let before = flow.get();
            let mut after = before;
            after.follow(segment.seq);
            if after.number != before.number {
                store!(flow, number = after.number);
            }
        } else {
            store!(flow, number = segment.seq);
        }
        if later && segment.is_forward() {
            // Retry moving the flow's conntrack entries to `FLOWS`, the map of established flows. That map may have
            // been full when the handshake completed.
            promote(key, flow);
        }
    }
    0
}

/// Returns whether the FIN or RST in `segment` may change the flow's state.
///
/// A FIN or RST from outside the cluster may be spoofed. Such a segment can therefore close an established flow only if
/// its sequence number is in the TCP window. If the flow is not established, the segment is ignored, except on an
/// egress flow. An egress flow is allowed to close so that it frees its SNAT port.
#[inline(always)]
fn may_finish(flow: &Shared<Flow>, segment: &Segment) -> bool {
    if !flow.get().is_outside(segment.is_forward()) {
        // An RST from the task does not always end the connection attempt. If the peer still has a TIME-WAIT socket, it
        // may answer the task's SYN with an ACK. The task then sends an RST to clear that socket, and repeats the SYN
        // (RFC 9293 section 3.5.1). Keep the flow open in this case, unless it is an egress flow.
        let clears = segment.has(RST)
            && flow.get().state == State::Replied as u8
            && flow.get().flags & STRAY_REPLY != 0;
        return !clears || flow.get().kind == Kind::Egress as u8;
    }
    if flow.get().state == State::Established as u8 {
        flow.get().is_in_window(segment.seq)
    } else {
        flow.get().kind == Kind::Egress as u8
    }
}

/// Moves a flow from the `Closing` state back to `Replied` when the backend answers a new SYN.
///
/// Only the backend's SYN-ACK proves that the previous connection has ended. An RST from outside the cluster is not
/// proof, because the RST may be spoofed.
#[inline(always)]
fn restart_handshake(key: &FlowKey, flow: &Shared<Flow>, segment: &Segment) {
    store!(
        flow,
        state = State::Replied as u8,
        flags = flow.get().flags & !(ENDING | REFUSED)
    );
    if let Some(other) = find(&flow.get().partner(key.protocol)) {
        store!(other, flags = flow.get().flags);
        record_reply(other, segment);
    }
}

/// Updates both conntrack entries of a flow after a TCP FIN or RST. If the flow is now closed, emits a flow record. No
/// record is emitted if this node only forwards the flow to another node.
#[inline(always)]
fn finish(skb: Skb, key: &FlowKey, flow: &Shared<Flow>, segment: &Segment, now: u64) {
    if segment.has(FIN) {
        store!(
            flow,
            flags = flow.get().flags
                | if segment.is_forward() {
                    FIN_FORWARD
                } else {
                    FIN_REVERSE
                }
        );
    }
    let over = segment.has(RST) || flow.get().is_finished();
    let closes = over && flow.get().state != State::Closing as u8;
    if closes {
        if flow.get().state == State::Established as u8 {
            count_connection(flow.get().backend, -1);
        } else if flow.get().state == State::Opening as u8 && !segment.is_forward() && segment.has(ACK) {
            store!(flow, flags = flow.get().flags | REFUSED);
        }
        store!(
            flow,
            state = State::Closing as u8,
            flags = flow.get().flags | RESET_OUTSIDE
        );
    }
    if flow.get().is_finished() || (segment.has(RST) && !flow.get().is_outside(segment.is_forward())) {
        store!(flow, flags = flow.get().flags & !RESET_OUTSIDE);
    }
    if flow.get().kind == Kind::Remote as u8 {
        return;
    }
    if closes {
        let event = if flow.get().flags & REFUSED == 0 {
            Event::Closed
        } else {
            Event::Refused
        };
        record(skb, event, key, flow, now);
    }
    if let Some(other) = find(&flow.get().partner(key.protocol)) {
        store!(other, flags = flow.get().flags, state = flow.get().state);
    }
}

/// Updates the handshake state of a flow that is not established yet. Returns `true` if later packets with the same
/// direction and flags as `segment` cannot change that state any further.
#[inline(always)]
fn advance(key: &FlowKey, flow: &Shared<Flow>, segment: &Segment) -> bool {
    if segment.is_forward() {
        if key.protocol == TCP && !segment.has(ACK) && flow.get().state == State::Opening as u8 {
            // A segment without ACK starts a new TCP handshake, so clear the flow's saved acknowledgement number. The
            // saved value may belong to an earlier connection that the dataplane first saw in mid-stream.
            store!(flow, number = 0);
        }
        let proven = key.protocol != TCP || (segment.has(ACK) && flow.get().is_proven_by(segment.ack));
        let follows_up = flow.get().state == State::Replied as u8 && !segment.has(SYN) && proven;
        if follows_up {
            establish(key, flow, segment.seq, segment.ack);
        }
        return follows_up;
    }
    if flow.get().state == State::Opening as u8 || segment.has(SYN) {
        store!(flow, state = State::Replied as u8);
        let opener = flow.get().partner(key.protocol);
        if let Some(flow) = find(&opener)
            && record_reply(flow, segment)
        {
            establish(&opener, flow, segment.ack, segment.seq);
        }
    }
    true
}

/// Records the responder's first reply, or a retransmitted SYN-ACK. `flow` is the conntrack entry for packets from the
/// initiator.
///
/// Returns `true` if this reply establishes the flow. A reply can do so only if conntrack missed the TCP handshake.
#[inline(always)]
fn record_reply(flow: &Shared<Flow>, segment: &Segment) -> bool {
    // Handle a connection whose TCP handshake conntrack has missed. `number` then holds an acknowledgement number from
    // the client. If this reply's sequence number matches, the connection is established, because a client with a
    // spoofed address could not have known the number.
    if !segment.has(SYN) && flow.get().number != 0 && flow.get().is_proven_by(segment.seq) {
        return true;
    }
    // The client's next ACK will establish the flow if its acknowledgement number is valid. The number must match
    // exactly in two cases:
    //
    // - This reply is a SYN-ACK.
    // - This reply is a plain ACK to an external client that has repeated its SYN. Without this rule, an attacker could
    //   weaken the check by repeating a spoofed SYN.
    //
    // In all other cases, the number only has to lie within a 64 KiB window.
    let is_exact = segment.has(SYN) || (flow.get().number == 0 && flow.get().is_outside(true));
    store!(
        flow,
        state = State::Replied as u8,
        flags = flow.get().flags & !STRAY_REPLY | if is_exact { 0 } else { STRAY_REPLY },
        number = segment.seq.wrapping_add(u32::from(segment.has(SYN)))
    );
    false
}

/// Marks the flow as established. Also stores the TCP sequence numbers of the initiator (`opener`) and of the
/// `responder`. `flow` must be the conntrack entry for packets from the initiator.
#[inline(always)]
fn establish(key: &FlowKey, flow: &Shared<Flow>, opener: u32, responder: u32) {
    store!(flow, state = State::Established as u8, number = opener);
    if key.protocol == TCP {
        count_connection(flow.get().backend, 1);
    }
    if flow.get().kind != Kind::Remote as u8
        && let Some(other) = find(&flow.get().partner(key.protocol))
    {
        store!(other, state = State::Established as u8, number = responder);
    }
    promote(key, flow);
}

/// Removes both conntrack entries of a flow.
#[inline(never)]
pub fn forget(key: &FlowKey, flow: &Shared<Flow>) {
    remove_pair(key, flow);
}

/// Returns an empty conntrack entry for the request direction of a flow, which the caller fills in and passes to
/// [`open`]. The entry is in scratch memory, so the next call overwrites it.
#[inline(always)]
pub fn new_flow() -> Result<&'static Shared<Flow>, DropReason> {
    let flow = &scratch::get()?.flow;
    flow.set(Flow {
        state: State::Opening as u8,
        direction: Direction::Forward as u8,
        ..Flow::default()
    });
    Ok(flow)
}

/// Creates the conntrack entries for both directions of a new flow.
///
/// Two flows can reach one backend through different VIPs or published ports, with the same source address and port.
/// The new flow's source port is then rewritten, so that each reply matches only one of the flows.
///
/// Fails with `NoSourcePort` if no port is free, and with `FlowBudget` if the initiator has too many open flows.
/// If the entries cannot be stored, the packet is forwarded untracked.
#[inline(always)]
pub fn open(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>, now: u64) -> Result<(), DropReason> {
    match open_flow(packet.skb.0, packet.header, key, flow, now) {
        0 => {}
        BLOCKED => return Err(DropReason::FlowBudget),
        _ => return Err(DropReason::NoSourcePort),
    }
    meter::open(packet, key, flow);
    Ok(())
}

/// Implements [`open`] and returns 0 on success. This is a BPF global function, so the verifier checks its retry loop
/// once instead of once per call path.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_flow(
    skb: *mut __sk_buff,
    header: *const Header,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
) -> i32 {
    // SAFETY: the only caller, `open`, passes references.
    let (Some(header), Some(key), Some(flow)) = (unsafe { (header.as_ref(), key.as_ref(), flow.as_ref()) })
    else {
        return 1;
    };
    let skb = Skb(skb);
    ends::set_ends(key, flow);
    edges::count_first_packet(skb, header, key, flow);
    store!(flow, seen = now, created = (now / SECOND) as u32);
    // A mid-stream segment has an acknowledgement number. Its connection is already open, so it is not blocked.
    if flow.get().number == 0 && budgets::is_blocked(key, flow) {
        return BLOCKED;
    }
    let mut result = EXISTS;
    for attempt in 0..MAX_PORT_ATTEMPTS {
        result = try_source_port(skb.0, key, flow, now, attempt);
        if result != EXISTS {
            break;
        }
    }
    match result {
        CREATED => insert_forward(skb, key, flow, now),
        EXISTS => {
            if flow.get().kind == Kind::Egress as u8 {
                allowances::report(Table::SourcePorts, Owner::task(flow.get().opener));
            }
            return 1;
        }
        _ => count(skb, Path::Stateless),
    }
    0
}

/// Selects a source port for a new flow and tries to [`claim`] the port. `attempt` is the number of earlier tries.
/// Returns the result of [`claim`], or [`EXISTS`] if the node itself uses the port. This is a BPF global function, so
/// the verifier checks it once instead of for every attempt.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_source_port(
    skb: *mut __sk_buff,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    now: u64,
    attempt: u32,
) -> i32 {
    // SAFETY: the only caller, `open_flow`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else {
        return 1;
    };
    if flow.get().kind == Kind::Egress as u8 {
        if !egress_ports::propose(Skb(skb), key, flow, attempt) {
            return EXISTS;
        }
    } else if attempt > 0 {
        store!(
            flow,
            rewrite = Tuple {
                sport: candidate_source_port(key, attempt),
                ..flow.get().rewrite
            }
        );
    }
    let result = claim(key, flow, now, attempt);
    if result == CREATED && key.protocol == UDP && flow.get().kind == Kind::Egress as u8 {
        egress_ports::invalidate_replies(flow);
    }
    if result == CREATED && attempt > 0 {
        count(Skb(skb), Path::Remapped);
    }
    result
}

/// Picks a new source port for a flow whose source port is already in use. `attempt` counts the tries for this flow.
///
/// This function does not apply to egress flows. The first attempts derive the port from the flow's addresses and
/// ports. A client that reconnects from the same port therefore gets the same new port.
///
/// This matters because the backend may still have a socket in TIME-WAIT for that port. Such a socket accepts a new SYN
/// only if the SYN has a higher sequence number or timestamp than the old connection. A SYN from the same client
/// normally meets that condition.
#[inline(always)]
fn candidate_source_port(key: &FlowKey, attempt: u32) -> Be16 {
    let number = if attempt < FIRST_REUSE_ATTEMPT {
        mix(hash(&key.tuple).wrapping_add(attempt))
    } else {
        random()
    };
    let from = if attempt < FIRST_WIDE_ATTEMPT {
        HIGH_RANGE_START
    } else {
        WIDE_RANGE_START
    };
    Be16::new((from + number % (0x1_0000 - from)) as u16)
}

/// Returns whether the flow was closed by an RST. The addresses and ports of such a flow can be reused immediately.
///
/// Reuse after a FIN is risky, because the backend may still have a socket in TIME-WAIT. If the client reconnects
/// through another VIP or published port, its TCP timestamps are unrelated to those of the old connection. The
/// TIME-WAIT socket may then mistake the new SYN for an old duplicate, which delays the connection by a second (RFC
/// 7323 section 5).
#[inline(always)]
fn was_reset(flow: &Shared<Flow>) -> bool {
    flow.get().is_over() && !flow.get().is_finished()
}

/// Creates the conntrack entry for the reply direction of a new flow. Returns [`CREATED`] on success, or [`EXISTS`] if
/// another live flow already uses that entry's key. This function is a BPF global function, so the verifier checks it
/// separately from its callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim(key: *const FlowKey, flow: *const Shared<Flow>, now: u64, attempt: u32) -> i32 {
    // SAFETY: the only caller, `try_source_port`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else {
        return 1;
    };
    let partner = flow.get().partner(key.protocol);
    if let Some(other) = find(&partner) {
        let own = other.get().rewrite == key.tuple.reversed() && other.get().partner_vni == key.vni;
        // Let a task reuse the addresses and ports of its own closed egress connection. This is safe even if the remote
        // host still has the old connection in TIME-WAIT. That host accepts the new SYN, because the task's TCP
        // timestamps keep increasing.
        let same_task = flow.get().kind == Kind::Egress as u8 && other.get().backend == flow.get().backend;
        let spare =
            (attempt >= FIRST_REUSE_ATTEMPT || same_task) && other.get().state == State::Closing as u8;
        // Release the egress port of a removed task, so that its replacement can send from the same port.
        let orphaned =
            other.get().kind == Kind::Egress as u8 && ENDPOINTS_BY_ID.get_ptr(other.get().backend).is_none();
        let over = own || spare || orphaned || was_reset(other) || is_idle(&partner, other, now);
        if !over {
            return EXISTS;
        }
        remove_pair(&partner, other);
    }
    let Some(mirrored) = mirror(key, flow) else {
        return 1;
    };
    match opening(flow.get().kind).insert(&partner, mirrored, u64::from(BPF_NOEXIST)) {
        Ok(()) => CREATED,
        Err(error) => error,
    }
}

/// Creates the conntrack entry for the request direction. [`claim`] must already have created the entry for the reply
/// direction. If the insertion fails, this function removes that reply entry.
#[inline(always)]
fn insert_forward(skb: Skb, key: &FlowKey, flow: &Shared<Flow>, now: u64) {
    if opening(flow.get().kind)
        .insert(key, flow, u64::from(BPF_ANY))
        .is_err()
    {
        forget(key, flow);
        count(skb, Path::Stateless);
        return;
    }
    allowances::admit_flow(key, flow);
    record(skb, Event::New, key, flow, now);
}

/// Creates the conntrack entry for a flow from a client to a backend on another node. Ignores a failure to insert the
/// entry, in which case the flow stays untracked.
#[inline(never)]
pub fn remember_remote(packet: &Packet, key: &FlowKey, backend: u32, service: u32, now: u64) {
    let Ok(Scratch { flow, .. }) = scratch::get() else {
        return;
    };
    flow.set(Flow {
        number: packet.ack,
        ..Flow::remote(key, backend, service, now)
    });
    ends::set_ends(key, flow);
    allowances::admit_flow(key, flow);
    let _ = opening(Kind::Remote as u8).insert(key, flow, u64::from(BPF_ANY));
}

/// Looks up the conntrack entry for the request direction of a flow. Call this when a reply arrives from another node.
///
/// If the flow is not TCP and its backend is on another node, this also resets the entry's idle timer. The reset is
/// needed because a UDP client may receive replies for a long time without sending anything.
#[inline(always)]
pub fn find_request(key: &FlowKey, now: u64) -> Option<&'static Shared<Flow>> {
    let flow = find(key)?;
    if flow.get().kind == Kind::Remote as u8 && key.protocol != TCP && since(flow.get().seen, now) >= SECOND {
        store!(flow, seen = now);
    }
    Some(flow)
}

/// Updates the TCP state of a client's flow when a reply from a backend on another node passes through this node.
/// `flow` is the conntrack entry that [`find_request`] returned for `key`.
#[inline(always)]
pub fn note_remote_reply(packet: &Packet, key: &FlowKey, flow: &Shared<Flow>) {
    if packet.flags & (SYN | FIN | RST) == 0 {
        return;
    }
    let segment = Segment::new(packet, false);
    if segment.has(FIN | RST) {
        finish(packet.skb, key, flow, &segment, flow.get().seen);
    } else if flow.get().state < State::Established as u8 || flow.get().flags & RESET_OUTSIDE != 0 {
        store!(flow, flags = 0);
        record_reply(flow, &segment);
    }
}
