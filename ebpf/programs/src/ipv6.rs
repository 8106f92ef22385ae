//! The full addresses of the IPv6 packet that is being processed. `mesh_abi::ipv6` explains their short forms.
//!
//! The rest of the programs see only short forms. Code that needs a full address calls [`widen`].

use mesh_abi::Be32;
use mesh_abi::addressing::TASK_CLIENT;
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{Flow, FlowKey, Kind};
use mesh_abi::drop::DropReason;
use mesh_abi::ipv6::{Address, Ends, Settings, is_handle};

use crate::conntrack::tables::find;
use crate::maps::CONFIG;
use crate::packet::{Header, Packet};
use crate::scratch;
use crate::shared::{Shared, store};

/// An address in both of its forms.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Known {
    pub full: Address,
    pub short: Be32,
}

/// The addresses that [`widen`] knows. They are meaningful only while an IPv6 packet is processed.
#[repr(C)]
pub struct Addresses {
    /// The source in [`Header::tuple`] before NAT.
    pub source: Shared<Known>,
    /// The destination in [`Header::tuple`] before NAT.
    pub destination: Shared<Known>,
    /// The address of the node that NAT writes into the packet.
    pub node: Shared<Known>,
    /// The last result of [`widen`] that has the tasks' prefix.
    inside: Shared<Known>,
}

/// Returns the cluster's settings, or `None` if IPv6 is off.
#[inline(always)]
pub fn settings() -> Option<&'static Settings> {
    CONFIG.get(0).map(|config| &config.ipv6).filter(|settings| settings.is_enabled())
}

/// Returns the full address in `known`.
#[inline(always)]
pub fn full(known: &Shared<Known>) -> &Address {
    // SAFETY: the field lives as long as `known`, and the callers finish reading before they write to `known`.
    unsafe { &(*known.as_ptr()).full }
}

/// Computes, stores and returns the short form of the address in `known`.
///
/// An address with the tasks' prefix could stand for any IPv4 address, so it counts as invalid (0) unless it is
/// [`TASK_CLIENT`] or `may_be_task` is set.
#[inline(always)]
pub fn shorten(known: &Shared<Known>, may_be_task: bool) -> Be32 {
    Be32::from_raw(shorten_address(known, may_be_task.into()))
}

/// Implements [`shorten`] as a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn shorten_address(known: *const Shared<Known>, may_be_task: u32) -> u32 {
    // SAFETY: the only caller, `shorten`, passes a reference.
    let (Some(known), Some(config)) = (unsafe { known.as_ref() }, CONFIG.get(0)) else { return 0 };
    let short = config.ipv6.shorten(full(known));
    let is_forged = may_be_task == 0 && short != TASK_CLIENT && config.ipv6.is_inside(full(known));
    store!(known, short = if is_forged { Be32::ZERO } else { short });
    known.get().short.raw()
}

/// Makes `address` the node's address for NAT, and returns its handle.
#[inline(always)]
pub fn set_node(address: &Address) -> Be32 {
    let Ok(scratch) = scratch::get() else { return Be32::ZERO };
    store!(&scratch.addresses.node, full = *address);
    shorten(&scratch.addresses.node, false)
}

/// Returns the full form of an address of the current packet or its flow. The next call may overwrite the result.
#[inline(always)]
pub fn widen(short: Be32) -> Option<&'static Address> {
    let Addresses { source, destination, node, inside } = &scratch::get().ok()?.addresses;
    let known = if !is_handle(short) {
        store!(inside, full = settings()?.task_address(short));
        inside
    } else if node.get().short == short {
        node
    } else if source.get().short == short {
        source
    } else if destination.get().short == short {
        destination
    } else {
        return None;
    };
    Some(full(known))
}

/// Returns the full form of `short` if it is a handle.
#[inline(always)]
pub fn behind_handle(short: Be32) -> Option<&'static Address> {
    if is_handle(short) { widen(short) } else { None }
}

/// Returns the client whose address has the short form `short`. An IPv4 address is its own short form.
#[inline(always)]
pub fn client(short: Be32) -> Owner {
    behind_handle(short).map_or(Owner::client(short), Owner::ipv6_client)
}

/// Returns the IPv4 address whose restrictions apply to the destination `short` ([`Address::restricted_as`]).
#[inline(always)]
pub fn restricted_as(short: Be32) -> Be32 {
    if is_handle(short) { Be32::from_raw(restricting_address(short.raw())) } else { short }
}

/// Implements [`restricted_as`] as a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn restricting_address(short: u32) -> u32 {
    widen(Be32::from_raw(short)).and_then(Address::restricted_as).map_or(short, Be32::raw)
}

/// Fails if the packet's key belongs to a flow with other full addresses. Otherwise makes the flow's addresses known to
/// [`widen`]. `is_reversed` selects the key of the opposite direction. Does nothing for an IPv4 packet.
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
    let (Some(header), Ok(scratch)) = (unsafe { header.as_ref() }, scratch::get()) else { return 1 };
    let tuple = if is_reversed == 0 { header.tuple } else { header.tuple.reversed() };
    let Some(flow) = find(&FlowKey::new(header.vni, tuple, header.protocol)) else { return 0 };
    let ends = ends(flow);
    let is_end = |known: &Shared<Known>| {
        !is_handle(known.get().short) || full(known).equals(&ends.outside) || full(known).equals(&ends.node)
    };
    if !(ends.is_set() && is_end(&scratch.addresses.source) && is_end(&scratch.addresses.destination)) {
        return 1;
    }
    set_node(&ends.node);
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
    let (Some(flow), Ok(scratch)) = (unsafe { flow.as_ref() }, scratch::get()) else { return 1 };
    let Addresses { source, destination, node, .. } = &scratch.addresses;
    let is_egress = flow.get().kind == Kind::Egress as u8;
    // SAFETY: the pointer comes from `flow`, and no reference to the value inside `flow` exists.
    let ends = unsafe { &mut (*flow.as_ptr()).ends };
    ends.outside = *full(if is_egress { destination } else { source });
    ends.node = *full(if is_egress { node } else { destination });
    i32::from(is_egress)
}
