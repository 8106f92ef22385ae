//! The full addresses of the IPv6 packet that is being processed. `mesh_abi::ipv6` explains their short forms.
//!
//! The rest of the programs see only short forms. Code that needs a full address calls [`widen`].

use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use mesh_abi::Be32;
use mesh_abi::addressing::TASK_CLIENT;
use mesh_abi::budget::Owner;
use mesh_abi::ipv6::{Address, Settings, is_handle};

use crate::maps::CONFIG;
use crate::shared::{Shared, store};

/// Is used under the same rules as [`crate::scratch`].
#[map]
static IPV6_SCRATCH: PerCpuArray<Addresses> = PerCpuArray::with_max_entries(1, 0);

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
    /// The source in the packet's tuple before NAT.
    pub source: Shared<Known>,
    /// The destination in the packet's tuple before NAT.
    pub destination: Shared<Known>,
    /// The address of the node that NAT writes into the packet.
    pub node: Shared<Known>,
    /// The last result of [`widen`] that has the tasks' prefix.
    inside: Shared<Known>,
}

/// Returns this CPU's addresses. The lookup cannot fail, but the verifier requires the check.
#[inline(always)]
pub fn addresses() -> Option<&'static Addresses> {
    IPV6_SCRATCH.get(0)
}

/// Returns the cluster's settings, or `None` if IPv6 is off.
#[inline(always)]
pub fn settings() -> Option<&'static Settings> {
    CONFIG
        .get(0)
        .map(|config| &config.ipv6)
        .filter(|settings| settings.is_enabled())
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
    let (Some(known), Some(config)) = (unsafe { known.as_ref() }, CONFIG.get(0)) else {
        return 0;
    };
    let short = config.ipv6.shorten(full(known));
    let is_forged = may_be_task == 0 && short != TASK_CLIENT && config.ipv6.is_inside(full(known));
    store!(known, short = if is_forged { Be32::ZERO } else { short });
    known.get().short.raw()
}

/// Makes `address` the node's address for NAT, and returns its handle.
#[inline(always)]
pub fn set_node(address: &Address) -> Be32 {
    let Some(Addresses { node, .. }) = addresses() else {
        return Be32::ZERO;
    };
    store!(node, full = *address);
    shorten(node, false)
}

/// Returns the full form of an address of the current packet or its flow. The next call may overwrite the result.
#[inline(always)]
pub fn widen(short: Be32) -> Option<&'static Address> {
    let Addresses {
        source,
        destination,
        node,
        inside,
    } = addresses()?;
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
    if is_handle(short) {
        Be32::from_raw(restricting_address(short.raw()))
    } else {
        short
    }
}

/// Implements [`restricted_as`] as a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn restricting_address(short: u32) -> u32 {
    widen(Be32::from_raw(short))
        .and_then(Address::restricted_as)
        .map_or(short, Be32::raw)
}
