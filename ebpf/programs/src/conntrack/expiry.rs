//! Deletes the idle flows that the daemon has found. `mesh_abi::expiry` explains the design.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::conntrack::{Flow, FlowKey};
use mesh_abi::expiry::{EXPIRY_BATCH, EXPIRY_OFFSET, Expiry};

use crate::maps::{FLOWS, FLOWS_OPENING, REQUEST_FLOWS};
use crate::packet::skb::Skb;
use crate::shared::{Lookup, Shared};

/// Executes each [`Expiry`] record in the frame, and stores the result in the record.
#[inline(always)]
pub fn expire_all(skb: Skb) {
    for index in 0..EXPIRY_BATCH {
        if expire_flow(skb.0, (EXPIRY_OFFSET + index * size_of::<Expiry>()) as u32) != 0 {
            break;
        }
    }
}

/// Executes the record at `offset`. Returns 1 at the end of the frame, and otherwise 0. This is a BPF global function, so
/// the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn expire_flow(skb: *mut __sk_buff, offset: u32) -> i32 {
    let mut expiry = Expiry::default();
    // SAFETY: the array has the size of `Expiry`, which has no padding and is valid for any bit pattern.
    let bytes = unsafe { &mut *(&raw mut expiry).cast::<[u8; size_of::<Expiry>()]>() };
    if !Skb(skb).load_into(offset, bytes) {
        return 1;
    }
    let key = &expiry.key;
    if let Some(flow) = find(expiry.table, key) {
        let partner = flow.get().partner(key.protocol);
        // After an eviction, the partner's key may belong to another flow.
        let other = find(expiry.table, &partner).filter(|other| other.get().partner(key.protocol) == *key);
        if flow.get().seen >= expiry.cutoff || other.is_some_and(|other| other.get().seen >= expiry.cutoff) {
            return 0;
        }
        if other.is_some() {
            expiry.deleted = remove(expiry.table, &partner).into();
        }
        expiry.deleted += u16::from(remove(expiry.table, key));
    }
    expiry.is_gone = 1;
    i32::from(Skb(skb).store(offset, &expiry).is_err())
}

#[inline(always)]
fn find(table: u8, key: &FlowKey) -> Option<&'static Shared<Flow>> {
    match table {
        0 => FLOWS.lookup(key),
        1 => FLOWS_OPENING.lookup(key),
        _ => REQUEST_FLOWS.lookup(key),
    }
}

#[inline(always)]
fn remove(table: u8, key: &FlowKey) -> bool {
    match table {
        0 => FLOWS.remove(key).is_ok(),
        1 => FLOWS_OPENING.remove(key).is_ok(),
        _ => REQUEST_FLOWS.remove(key).is_ok(),
    }
}
