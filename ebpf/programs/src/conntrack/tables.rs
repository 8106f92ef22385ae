//! Looks up, moves and removes entries in the three conntrack maps. `mesh_abi::conntrack` explains the design.

use aya_ebpf::{bindings::BPF_NOEXIST, maps::LruHashMap};
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, TCP, UDP};

use crate::conntrack::budgets;
use crate::maps::{FLOWS, FLOWS_OPENING, REQUEST_FLOWS, REQUEST_RATE};
use crate::shared::{Lookup, Shared, store};
use crate::{allowances, scratch};

/// `-EEXIST`, the error for inserting a key that is already in the map.
pub const EXISTS: i32 = -17;

/// Looks up a conntrack entry in `FLOWS`, `FLOWS_OPENING` and `REQUEST_FLOWS`. `FLOWS`, the map of established
/// flows, is checked both first and last, because another CPU may move the entry into `FLOWS` during the lookup.
#[inline(always)]
pub fn find(key: &FlowKey) -> Option<&'static Shared<Flow>> {
    let kept = || FLOWS.lookup(key);
    let entry = if key.vni == INGRESS_VNI {
        kept()
            .or_else(|| REQUEST_FLOWS.lookup(key))
            .or_else(|| FLOWS_OPENING.lookup(key))
    } else {
        kept()
            .or_else(|| FLOWS_OPENING.lookup(key))
            .or_else(|| REQUEST_FLOWS.lookup(key))
    };
    entry.or_else(kept)
}

/// Returns whether conntrack has an entry for `key`, the key of a connection to a published port. `REQUEST_FLOWS` is
/// checked before `FLOWS`, because another CPU may be moving the entry from the first map to the second.
#[inline(always)]
pub fn has_request(key: &FlowKey) -> bool {
    REQUEST_FLOWS.get_ptr(key).is_some() || FLOWS.get_ptr(key).is_some()
}

/// Returns the LRU map that holds the conntrack entries of new flows of the given `kind`.
#[inline(always)]
pub fn opening(kind: u8) -> &'static LruHashMap<FlowKey, Shared<Flow>> {
    if kind == Kind::Published as u8 || kind == Kind::Remote as u8 {
        &REQUEST_FLOWS
    } else {
        &FLOWS_OPENING
    }
}

/// Builds the conntrack entry for a flow's reply direction. `key` and `flow` are the key and value of the entry for the
/// request direction. The next call overwrites the result.
#[inline(always)]
pub fn mirror(key: &FlowKey, flow: &Shared<Flow>) -> Option<&'static Shared<Flow>> {
    let other = &scratch::get().ok()?.mirror;
    // SAFETY: both pointers are valid, and `flow` is never the mirror itself. A copy by value would pass through the stack.
    unsafe { other.as_ptr().copy_from_nonoverlapping(flow.as_ptr(), 1) };
    store!(
        other,
        rewrite = key.tuple.reversed(),
        partner_vni = key.vni,
        direction = Direction::Reverse as u8
    );
    Some(other)
}

/// Moves the conntrack entries of a TCP flow, or of a task's UDP flow, to `FLOWS`, where they cannot be evicted. For
/// TCP, `flow` must be the entry for packets from the initiator. If `FLOWS` is full or the initiator's budget is used
/// up, the entries stay in their LRU map.
#[inline(always)]
pub fn promote(key: &FlowKey, flow: &Shared<Flow>) {
    if admit(key, flow) {
        move_pair(key, flow);
    }
}

/// Returns whether the flow should move to `FLOWS` now. If so, charges the flow to its initiator.
#[inline(never)]
fn admit(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    let is_proven = key.protocol == TCP || (key.protocol == UDP && !flow.get().is_outside(true));
    if !is_proven || FLOWS.get_ptr(key).is_some() {
        return false;
    }
    if budgets::charge(key, flow) {
        return true;
    }
    if flow.get().is_outside(true) {
        note_overflow(flow);
    }
    false
}

#[inline(never)]
fn move_pair(key: &FlowKey, flow: &Shared<Flow>) {
    let partner = flow.get().partner(key.protocol);
    let single = flow.get().kind == Kind::Remote as u8;
    if !single {
        let rebuild = || {
            if flow.get().direction == Direction::Forward as u8 {
                mirror(key, flow)
            } else {
                None
            }
        };
        let Some(other) = find(&partner).or_else(rebuild) else {
            return;
        };
        if !try_promote(&partner, other) {
            return;
        }
    }
    if !try_promote(key, flow) {
        if !single {
            let _ = FLOWS.remove(&partner);
        }
        return;
    }
    allowances::refund_flow(key, flow);
    let opening = opening(flow.get().kind);
    let _ = opening.remove(key);
    if !single {
        let _ = opening.remove(&partner);
    }
}

/// Inserts one conntrack entry into `FLOWS`, the map of established flows. Returns whether that succeeded.
#[inline(always)]
fn try_promote(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    match FLOWS.insert(key, flow, u64::from(BPF_NOEXIST)) {
        Ok(()) => return true,
        Err(EXISTS) => {}
        Err(_) => note_overflow(flow),
    }
    false
}

/// Temporarily switches published ports to hash-based load balancing, because `flow` has to stay in its LRU map. With
/// hashing, a connection keeps its backend even if its entry is evicted.
#[inline(always)]
fn note_overflow(flow: &Shared<Flow>) {
    if let Some(rate) = REQUEST_RATE.get(0) {
        rate.update(|rate| rate.overflow(flow.get().seen));
    }
}

/// Removes both conntrack entries of a flow from whichever map holds them.
#[inline(always)]
pub fn remove_pair(key: &FlowKey, flow: &Shared<Flow>) {
    let (partner, opening) = (flow.get().partner(key.protocol), opening(flow.get().kind));
    let _ = FLOWS.remove(key);
    let _ = opening.remove(key);
    let _ = FLOWS.remove(&partner);
    let _ = opening.remove(&partner);
}
