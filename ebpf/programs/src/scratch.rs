//! Per-CPU memory for the slow path's larger variables, which would otherwise fill the BPF stack.
//!
//! The verifier allows 512 bytes of stack for a whole call chain, and `tests/packet/stack.rs` allows 384.
//!
//! Only one program uses a CPU's scratch memory at a time. The kernel runs tc programs with softirqs disabled, and it
//! redirects a packet only after the program has returned. The flow cache relies on the same two facts. `PREEMPT_RT`
//! kernels can preempt softirqs, and are not supported.

use core::cell::UnsafeCell;

use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use mesh_abi::Be32;
use mesh_abi::allowance::ExcessEntry;
use mesh_abi::cache::FlowCacheKey;
use mesh_abi::conntrack::{Flow, FlowKey};
use mesh_abi::drop::DropReason;
use mesh_abi::edge::{EdgeKey, ObservedFlow};
use mesh_abi::policy::{PolicyQuery, RuleKey};

use crate::packet::{Header, Packet};
use crate::shared::Shared;

/// Number of bytes that an ICMPv6 error quotes. They include the ports even after a fragment header.
pub const IPV6_QUOTE: usize = 56;

#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(1, 0);

/// The value type of [`SCRATCH`]. Its contents are meaningful only until the running program returns.
#[repr(C)]
pub struct Scratch {
    /// Conntrack entry that the program is about to insert.
    pub flow: Shared<Flow>,
    /// Conntrack entry for the reply direction of a flow, built by [`crate::conntrack::tables::mirror`].
    pub mirror: Shared<Flow>,
    /// Values that the flow cache needs once the slow path has a verdict.
    pub arrival: Shared<Arrival>,
    /// Key with which [`crate::policy`] looks up rules.
    pub rule: Shared<RuleKey>,
    /// The service map edge under which the current packet was counted.
    pub observed: Shared<ObservedFlow>,
    /// Key of the edge that [`crate::edges`] is creating.
    pub edge: Shared<EdgeKey>,
    /// Entry for which [`crate::allowances`] is looking for a slot.
    pub excess: Shared<ExcessEntry>,
    /// The start of the packet that a new ICMPv6 error quotes.
    pub quote: Shared<[u8; IPV6_QUOTE]>,
    /// The input of `policy_verdict`.
    pub query: Shared<PolicyQuery>,
    header: UnsafeCell<Header>,
    key: UnsafeCell<FlowKey>,
}

// SAFETY: each CPU has its own value, and only one program uses that value at a time.
unsafe impl Sync for Scratch {}

/// A packet's cache key before NAT, and the values that the cache's invalidation counters had before the slow path
/// looked anything up.
///
/// A writer changes a map first and increments a counter afterwards. A verdict that was computed from the old contents
/// of the map is therefore cached with the old counter value, and no later packet uses that verdict.
#[derive(Clone, Copy)]
pub struct Arrival {
    pub key: FlowCacheKey,
    /// Sender of the packet. See [`mesh_abi::cache::CachedFlow::from`].
    pub from: Be32,
    pub generation: u32,
    pub epoch: u32,
}

/// Returns this CPU's scratch memory. The lookup cannot fail, but the verifier requires the check.
#[inline(always)]
pub fn get() -> Result<&'static Scratch, DropReason> {
    SCRATCH.get(0).ok_or(DropReason::Helper)
}

/// Returns the header for an unparsed packet in the network `vni`.
///
/// # Safety
/// The caller must not use the result of an earlier call afterwards.
#[inline(always)]
pub unsafe fn header(vni: u32) -> Result<&'static mut Header, DropReason> {
    // SAFETY: no other program runs on this CPU, and the caller guarantees that this program has no other reference.
    let header = unsafe { &mut *get()?.header.get() };
    *header = Header::new(vni);
    Ok(header)
}

/// Moves a packet's conntrack key off the stack.
///
/// # Safety
/// The caller must not use the result of an earlier call afterwards.
#[inline(always)]
pub unsafe fn key(packet: &Packet) -> Result<&'static FlowKey, DropReason> {
    // SAFETY: no other program runs on this CPU, and the caller guarantees that this program has no other reference.
    let key = unsafe { &mut *get()?.key.get() };
    *key = packet.key();
    Ok(key)
}

/// Returns the VNI of the last parsed packet if that packet has these addresses, and otherwise 0. The comparison is
/// needed because a program can drop a packet before it has parsed it.
#[inline(always)]
pub fn network_of(src: Be32, dst: Be32) -> u32 {
    let Ok(scratch) = get() else { return 0 };
    let header = scratch.header.get();
    // SAFETY: the pointer is valid, and the reads create no reference.
    unsafe {
        if (*header).src == src && (*header).dst == dst {
            (*header).vni
        } else {
            0
        }
    }
}
