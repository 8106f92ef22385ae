//! The backend's node owns a client's connection; the node that receives its packets may forget it, or never have known it.
//!
//! That node asks those with tasks of the service, draining ones included, one after the other: each takes the packet or sends
//! it back. So a connection is found however its backend was chosen, and however the service has changed since. Packets that
//! strangers invent would cost a question to every node, so there are only so many in a second.

use mesh_abi::Be32;
use mesh_abi::addressing::{INGRESS_VNI, UNKNOWN_MARK, mac_of, marked_mac};
use mesh_abi::conntrack::{Flow, FlowKey, Kind, SECOND, SOUGHT, State};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, Frontend, NodeConfig};

use crate::conntrack::known_flows;
use crate::conntrack::tables::find;
use crate::lb::{endpoint_by_id, hashed, uplinks};
use crate::maps::{BACKEND_SLICES, REQUEST_FLOWS, SEARCH_RATE};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop::LOOPBACK_IFINDEX;
use crate::packet::skb::now;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Header, Packet, PacketKind, nat};
use crate::shared::{Lookup, Shared, store};
use crate::tunnel::overlay;

/// Questions within a few seconds ([`mesh_abi::conntrack::RequestRate`]); about 7,000 a second in the long run.
const QUESTIONS: u32 = 1 << 16;

/// What [`seek_owner`] gives when there are too many; no endpoint has this id.
const LATER: u32 = u32::MAX;

/// A task on the node that is asked for the packet's connection, which is unknown or sought. `None` when the packet is to be
/// balanced; nothing is remembered of it then. Without a question left its hash is the best guess, unless that was tried first.
#[inline(always)]
pub fn next_owner(
    packet: &Packet,
    key: &FlowKey,
    frontend: &Frontend,
) -> Result<Option<&'static Endpoint>, DropReason> {
    // The node's own processes do not outlive what it knows of them.
    if packet.skb.ifindex() == LOOPBACK_IFINDEX {
        return Ok(None);
    }
    match seek_owner(packet.header, key, frontend) {
        LATER if frontend.is_hashed() => Err(DropReason::NoFlow),
        0 | LATER => Ok(None),
        id => Ok(endpoint_by_id(id)),
    }
}

/// A global function; see [`Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn seek_owner(header: *const Header, key: *const FlowKey, frontend: *const Frontend) -> u32 {
    // SAFETY: the only caller, `next_owner`, passes references.
    let (Some(header), Some(key)) = (unsafe { header.as_ref() }, unsafe { key.as_ref() }) else { return 0 };
    // SAFETY: the only caller, `next_owner`, passes references.
    let Some(frontend) = (unsafe { frontend.as_ref() }) else { return 0 };
    let mut place = 0;
    if let Some(flow) = sought(key) {
        if !header.is_syn() && endpoint_by_id(flow.get().backend).is_some() {
            store!(flow, seen = now());
            return flow.get().backend;
        }
        // When a task has gone, the owners may have other places.
        place = if flow.get().backend == 0 { flow.get().number } else { 0 };
        let _ = REQUEST_FLOWS.remove(key);
    }
    if header.goes_on() && place < u32::from(frontend.owners) {
        ask(key, frontend, place).unwrap_or(LATER)
    } else {
        0
    }
}

/// Notes that the owner in this place is asked, and gives its task.
#[inline(always)]
fn ask(key: &FlowKey, frontend: &Frontend, place: u32) -> Option<u32> {
    let task = *BACKEND_SLICES.get(frontend.offset + frontend.count + place)?;
    note_question(key, frontend, place, task).map(|()| task)
}

/// Task 0 says that the owner in this place is asked next. `None` when there are too many.
#[inline(always)]
fn note_question(key: &FlowKey, frontend: &Frontend, place: u32, task: u32) -> Option<()> {
    let now = now();
    let rate = SEARCH_RATE.get(0)?;
    rate.update(|rate| rate.count(now));
    if rate.get().opened > QUESTIONS {
        store!(rate, opened = QUESTIONS);
        return None;
    }
    let flow = Flow { flags: SOUGHT, number: place, ..Flow::remote(key, task, frontend.service, now) };
    REQUEST_FLOWS.insert(key, Shared::new(flow), 0).ok()
}

#[inline(always)]
fn sought(key: &FlowKey) -> Option<&'static Shared<Flow>> {
    REQUEST_FLOWS.lookup(key).filter(|flow| flow.get().flags & SOUGHT != 0)
}

/// Whether the packet's connection has its backend on this node.
#[inline(always)]
pub fn owns(packet: &Packet) -> bool {
    find(&packet.key()).is_some_and(|flow| {
        flow.get().kind == Kind::Published as u8 && flow.get().is_meant_by(packet.seq, packet.ack)
    })
}

/// Sends a packet back to the node that has asked: its connection is not here.
#[inline(always)]
pub fn disown(packet: &Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    if !packet.goes_on() {
        return Err(DropReason::NoFlow.into());
    }
    count(packet.skb, Path::NotOwned);
    nat::set_macs(packet.skb, mac_of(config.data_path_addr), marked_mac(UNKNOWN_MARK, 0))?;
    Ok(overlay::encapsulate(packet, INGRESS_VNI, node, overlay::tunnel_mtu(node, config), config))
}

/// A packet that `node` has sent back is received anew, for the next owner. Only who was asked is believed.
#[inline(always)]
pub fn disowned(packet: &Packet, frontend: &Frontend, node: Be32) -> Result<Verdict, Reject> {
    if !packet.goes_on() || note_refusal(&packet.key(), frontend, node.raw()) != 0 {
        return Err(DropReason::NoFlow.into());
    }
    let uplink = uplinks::to_client(packet.skb, packet.src, packet.dst).ok_or(DropReason::NoRoute)?;
    known_flows::forget(&known_flows::key(packet, known_flows::by_uplink(uplink)));
    Ok(Verdict::inject(uplink))
}

/// Gives 0 when that node was asked, in its turn or by the hash. A global function; see [`Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_refusal(key: *const FlowKey, frontend: *const Frontend, node: u32) -> i32 {
    // SAFETY: the only caller, `disowned`, passes references.
    let (Some(key), Some(frontend)) = (unsafe { key.as_ref() }, unsafe { frontend.as_ref() }) else {
        return 1;
    };
    let is_there = |task: &Endpoint| task.node.raw() == node;
    if let Some(flow) = sought(key).filter(|flow| endpoint_by_id(flow.get().backend).is_some_and(is_there)) {
        store!(flow, backend = 0, number = flow.get().number + 1);
        return 0;
    }
    if !hashed::backend(frontend, key).is_some_and(is_there) {
        return 1;
    }
    i32::from(find(key).is_none() && note_question(key, frontend, 0, 0).is_none())
}

/// Has the replies of a connection go through `node`, where its client comes in now, or refuses the packet. Any node may say
/// so: it has to know where both sides are, and has one guess a second.
#[inline(always)]
pub fn follow_client(packet: &Packet, flow: &Shared<Flow>, node: Be32) -> Result<(), DropReason> {
    // Errors come from anywhere on the way, and change nothing.
    let stays = flow.get().node == node || packet.kind == PacketKind::IcmpError;
    if stays || move_flow(packet.header, flow, node.raw()) == 0 {
        Ok(())
    } else {
        Err(DropReason::TunnelMark)
    }
}

/// A global function; see [`Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn move_flow(header: *const Header, flow: *const Shared<Flow>, node: u32) -> i32 {
    // SAFETY: the only caller, `follow_client`, passes references.
    let (Some(header), Some(flow)) = (unsafe { header.as_ref() }, unsafe { flow.as_ref() }) else { return 1 };
    let is_open = flow.get().kind == Kind::Published as u8 && flow.get().state == State::Established as u8;
    let now = now();
    if !is_open || !header.goes_on() || now.saturating_sub(flow.get().seen) < SECOND {
        return 1;
    }
    store!(flow, seen = now);
    if !flow.get().is_at(header.seq) {
        return 1;
    }
    let Some(other) =
        find(&flow.get().partner(header.protocol)).filter(|other| other.get().is_at(header.ack))
    else {
        return 1;
    };
    store!(flow, node = Be32::from_raw(node));
    store!(other, node = Be32::from_raw(node));
    0
}
