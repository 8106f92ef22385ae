//! Holds new flows while a service waits for a replacement task. Nothing is stored, because the client repeats its SYN.
//!
//! Without a backend, the SYN is dropped. With a backend that does not listen yet, that backend's RST is dropped.
//! `control/node/agent/src/network/holds.rs` decides when a hold begins.

use mesh_abi::conntrack::{Flow, FlowKey, HELD, State};
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Frontend, TaskInterface};

use crate::packet::skb::now;
use crate::packet::verdict::Reject;
use crate::packet::{ACK, Header, Packet, RST};
use crate::policy::{self, Role};
use crate::shared::Shared;
use crate::{conntrack, edges};

/// Returns [`HELD`] if the packet starts a flow while `frontend` holds new flows, and otherwise 0.
#[inline(always)]
pub fn of_client(packet: &Packet, frontend: &Frontend) -> u32 {
    hold_mark(packet.header, frontend, 0)
}

/// Does the work of [`of_client`] for a task. Fails if the flow would be held although `mesh.allow` denies it.
#[inline(always)]
pub fn of_caller(packet: &mut Packet, frontend: &Frontend, caller: &TaskInterface) -> Result<u32, Reject> {
    policy::check_caller(packet, frontend.policy, caller.endpoint, Role::Transit)?;
    Ok(hold_mark(packet.header, frontend, caller.service))
}

/// Returns [`HELD`] or 0. This is a BPF global function, so its branches do not multiply the verifier's work.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn hold_mark(header: *const Header, frontend: *const Frontend, caller: u32) -> u32 {
    // SAFETY: both callers pass references.
    let (Some(header), Some(frontend)) = (unsafe { (header.as_ref(), frontend.as_ref()) }) else {
        return 0;
    };
    // The members of a cluster try their service's name while they start, and would wait for themselves.
    let may_hold = frontend.hold_until != 0 && caller != frontend.service && header.can_start_flow();
    if may_hold && now() < frontend.hold_until {
        HELD
    } else {
        0
    }
}

/// Returns the rejection of a packet that has no backend. `mark` is the result of [`of_client`] or [`of_caller`].
#[inline(always)]
pub fn no_backend(mark: u32) -> Reject {
    if mark == HELD {
        DropReason::Held.into()
    } else {
        Reject::reset(DropReason::NoBackend)
    }
}

/// Fails if the packet is a backend's refusal of a held flow. `flow` is the entry for replies.
#[inline(always)]
pub fn check_reply(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>) -> Result<(), DropReason> {
    if flow.get().rule == HELD && absorb_refusal(packet.header, key, flow) != 0 {
        return Err(DropReason::Held);
    }
    Ok(())
}

/// Returns 1 if the packet refuses the flow. Removes the flow in that case, so that the repeated SYN is balanced again.
/// This is a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn absorb_refusal(header: *mut Header, key: *const FlowKey, flow: *const Shared<Flow>) -> u32 {
    // SAFETY: the only caller, `check_reply`, passes references.
    let (Some(header), Some(key), Some(flow)) = (unsafe { (header.as_mut(), key.as_ref(), flow.as_ref()) })
    else {
        return 0;
    };
    if header.flags & (RST | ACK) != RST | ACK || flow.get().state != State::Opening as u8 {
        return 0;
    }
    // The flow record then names the client as the source.
    header.is_denied_reply = 1;
    edges::count_held(key, flow);
    conntrack::forget(key, flow);
    1
}
