//! Stores and compares the full addresses of IPv6 flows, whose keys hold only short forms.

use mesh_abi::conntrack::{Flow, FlowKey, Kind};
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::{Ends, is_handle};

use crate::conntrack::tables::find;
use crate::ipv6::{self, Addresses, Known, full};
use crate::packet::{Header, Packet};
use crate::shared::Shared;

/// Fails if the packet's key belongs to a flow with other full addresses. Otherwise makes the flow's addresses known to
/// [`ipv6::widen`]. `is_reversed` selects the key of the opposite direction. Does nothing for an IPv4 packet.
#[inline(always)]
pub fn join_flow(packet: &Packet, is_reversed: bool) -> Result<(), DropReason> {
    if packet.is_ipv6() && compare_ends(packet.header, is_reversed.into()) != 0 {
        return Err(DropReason::HandleCollision);
    }
    Ok(())
}

/// Implements [`join_flow`] as a BPF global function. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_ends(header: *const Header, is_reversed: u32) -> i32 {
    // SAFETY: the only caller, `join_flow`, passes a reference.
    let (Some(header), Some(addresses)) = (unsafe { header.as_ref() }, ipv6::addresses()) else {
        return 1;
    };
    let tuple = if is_reversed == 0 {
        header.tuple
    } else {
        header.tuple.reversed()
    };
    let Some(flow) = find(&FlowKey::new(header.vni, tuple, header.protocol)) else {
        return 0;
    };
    let ends = ends(flow);
    let is_end = |known: &Shared<Known>| {
        !is_handle(known.get().short) || full(known).equals(&ends.outside) || full(known).equals(&ends.node)
    };
    if !(ends.is_set() && is_end(&addresses.source) && is_end(&addresses.destination)) {
        return 1;
    }
    ipv6::set_node(&ends.node);
    0
}

/// Returns the full addresses of `flow`.
#[inline(always)]
pub fn ends(flow: &Shared<Flow>) -> &Ends {
    // SAFETY: the field lives as long as `flow`, and is written only before the entry is inserted.
    unsafe { &(*flow.as_ptr()).ends }
}

/// Stores the full addresses in the new entry `flow`, if the packet that opens the flow `key` is IPv6.
#[inline(always)]
pub fn set_ends(key: &FlowKey, flow: &Shared<Flow>) {
    if is_handle(key.tuple.dst) {
        store_ends(flow);
    }
}

/// Implements [`set_ends`] as a BPF global function. The return value has no meaning.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn store_ends(flow: *const Shared<Flow>) -> i32 {
    // SAFETY: the only caller, `set_ends`, passes a reference.
    let (Some(flow), Some(addresses)) = (unsafe { flow.as_ref() }, ipv6::addresses()) else {
        return 1;
    };
    let Addresses {
        source,
        destination,
        node,
        ..
    } = addresses;
    let is_egress = flow.get().kind == Kind::Egress as u8;
    // SAFETY: the pointer comes from `flow`, and no reference to the value inside `flow` exists.
    let ends = unsafe { &mut (*flow.as_ptr()).ends };
    ends.outside = *full(if is_egress { destination } else { source });
    ends.node = *full(if is_egress { node } else { destination });
    i32::from(is_egress)
}
