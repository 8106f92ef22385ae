//! The maps of flows: which one an entry is in, and how it moves. `mesh_abi::conntrack` tells why.

use aya_ebpf::{bindings::BPF_NOEXIST, maps::LruHashMap};
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, TCP};

use crate::maps::{FLOWS, FLOWS_OPENING, REQUEST_FLOWS, REQUEST_RATE};
use crate::shared::{Lookup, Shared, store};

/// `-EEXIST`.
pub const EXISTS: i32 = -17;

/// The entry of the key. Another CPU may [`keep`] it meanwhile, so those that are kept are asked twice.
#[inline(always)]
pub fn find(key: &FlowKey) -> Option<&'static Shared<Flow>> {
    let kept = || if key.protocol == TCP { FLOWS.lookup(key) } else { None };
    let entry = if key.vni == INGRESS_VNI {
        kept().or_else(|| REQUEST_FLOWS.lookup(key)).or_else(|| FLOWS_OPENING.lookup(key))
    } else {
        kept().or_else(|| FLOWS_OPENING.lookup(key)).or_else(|| REQUEST_FLOWS.lookup(key))
    };
    entry.or_else(kept)
}

/// Whether a client's connection has an entry; asked in the order in which it moves.
#[inline(always)]
pub fn has_request(key: &FlowKey) -> bool {
    REQUEST_FLOWS.get_ptr(key).is_some() || FLOWS.get_ptr(key).is_some()
}

/// The map that flows of this kind start in, and may be forgotten.
#[inline(always)]
pub fn opening(kind: u8) -> &'static LruHashMap<FlowKey, Shared<Flow>> {
    if kind == Kind::Published as u8 || kind == Kind::Remote as u8 { &REQUEST_FLOWS } else { &FLOWS_OPENING }
}

/// The entry of the other direction; `flow` is the opener's.
#[inline(always)]
pub fn mirror(key: &FlowKey, flow: &Shared<Flow>) -> Shared<Flow> {
    let other = Shared::new(flow.get());
    store!(
        &other,
        rewrite = key.tuple.reversed(),
        partner_vni = key.vni,
        direction = Direction::Reverse as u8
    );
    other
}

/// Moves a TCP flow, by its opener's entry, to where none is forgotten. Without room it stays.
#[inline(never)]
pub fn keep(key: &FlowKey, flow: &Shared<Flow>) {
    if key.protocol != TCP {
        return;
    }
    let partner = flow.get().partner(key.protocol);
    let single = flow.get().kind == Kind::Remote as u8;
    if !single {
        let mirrored = mirror(key, flow);
        if !try_keep(&partner, find(&partner).unwrap_or(&mirrored)) {
            return;
        }
    }
    if !try_keep(key, flow) {
        if !single {
            let _ = FLOWS.remove(&partner);
        }
        return;
    }
    let opening = opening(flow.get().kind);
    let _ = opening.remove(key);
    if !single {
        let _ = opening.remove(&partner);
    }
}

/// Puts an entry to those that are not forgotten. When these are too many, clients' new connections are balanced by their
/// hash for a while, so that one which is forgotten finds its backend again.
#[inline(always)]
fn try_keep(key: &FlowKey, flow: &Shared<Flow>) -> bool {
    match FLOWS.insert(key, flow, u64::from(BPF_NOEXIST)) {
        Ok(()) => return true,
        Err(EXISTS) => {}
        Err(_) => {
            if let Some(rate) = REQUEST_RATE.get(0) {
                rate.update(|rate| rate.overflow(flow.get().seen));
            }
        }
    }
    false
}

/// Forgets both entries.
#[inline(always)]
pub fn remove_pair(key: &FlowKey, flow: &Shared<Flow>) {
    let (partner, opening) = (flow.get().partner(key.protocol), opening(flow.get().kind));
    let _ = FLOWS.remove(key);
    let _ = opening.remove(key);
    let _ = FLOWS.remove(&partner);
    let _ = opening.remove(&partner);
}
