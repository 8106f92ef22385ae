//! Handling of fragments that arrive before the first fragment of their packet, and the `fragment_replay` hook.
//!
//! Only the first fragment contains the ports. The daemon (`dataplane/src/early_fragments.rs`) therefore holds copies
//! of the other fragments until the first fragment arrives. Each copy is then injected on the original interface and
//! passes all checks again. Only the daemon can trigger this, because [`replay`] is not attached to any interface.
//!
//! ```text
//! early fragment -> copy to EARLY_FRAGMENTS ---> daemon holds it
//! first fragment -> notify by EARLY_FRAGMENTS -> daemon -> fragment_replay -> original interface
//! ```

use core::mem::offset_of;

use aya_ebpf::bindings::{__sk_buff, BPF_F_INGRESS, BPF_RB_AVAIL_DATA};
use aya_ebpf::helpers::{bpf_clone_redirect, bpf_skb_load_bytes, bpf_skb_store_bytes};
use mesh_abi::Be32;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::allowance::Table;
use mesh_abi::counter::Path;
use mesh_abi::fragment::{EarlyFragment, FRAME_MAX, Origin, RING_BYTES};

use crate::allowances;
use crate::maps::{CONFIG, COPIED_FRAGMENT, EARLY_FRAGMENTS, NODE_ADDRESSES, REPLAYED_FRAGMENT};
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Verdict, count_number};
use crate::packet::{Header, Packet, PacketKind};
use crate::tunnel::encryption;

/// Copies an IP fragment to the daemon if it arrived before the first fragment of its packet. Does nothing for other
/// packets. `node` is the address of the node that tunnelled the fragment, or 0 if it was not tunnelled.
#[inline(always)]
pub fn keep(packet: &mut Packet, node: Be32) {
    if packet.kind == PacketKind::LostFragment {
        copy_fragment(packet.skb.0, packet.header, node.raw());
    }
}

/// Copies an IP fragment on behalf of [`keep`]. This is a BPF global function, so that the verifier checks the code
/// only once. Returns 0 if the fragment was copied, and 1 otherwise.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn copy_fragment(skb: *mut __sk_buff, header: *mut Header, node: u32) -> i32 {
    // SAFETY: `header` is valid, because the only caller of this function (`keep`) creates the pointer from a
    // reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 1;
    };
    i32::from(copy(&Packet::new(Skb(skb), header), Be32::from_raw(node)).is_none())
}

#[inline(always)]
fn copy(packet: &Packet, node: Be32) -> Option<()> {
    let skb = packet.skb;
    let from_outside = packet.vni == INGRESS_VNI && node == Be32::ZERO;
    if skb.is_replayed() || !has_room(from_outside) {
        return None;
    }
    if from_outside {
        // Copy the fragment only if it is addressed to this node. Fragments for other hosts are simply routed onwards
        // and need no copy.
        NODE_ADDRESSES.get_ptr(packet.dst)?;
    }
    let has_backlog = EARLY_FRAGMENTS.query(u64::from(BPF_RB_AVAIL_DATA)) > u64::from(RING_BYTES / 8 * 3);
    if has_backlog && !allowances::take(Table::EarlyFragments, allowances::sender(packet)) {
        return None;
    }
    // SAFETY: no other reference to the per-CPU buffer exists. Only this function uses the buffer, and tc programs run
    // with softirqs disabled.
    let copy = unsafe { &mut *COPIED_FRAGMENT.get_ptr_mut(0)? };
    copy.key = packet.fragment_key();
    copy.origin = Origin {
        ifindex: skb.ifindex(),
        node,
    };
    if node != Be32::ZERO && !encryption::is_decrypted(skb) {
        copy.origin.ifindex = CONFIG.get(0)?.vxlan_ifindex;
    }
    copy.length = skb.len().into();
    let length = length(copy)?;
    // SAFETY: the helper writes `length` bytes to `copy.frame`, which holds `FRAME_MAX` bytes. The function `length()`
    // never returns more than `FRAME_MAX`.
    if unsafe { bpf_skb_load_bytes(skb.0.cast(), 0, copy.frame.as_mut_ptr().cast(), length as u32) } != 0 {
        return None;
    }
    let size = offset_of!(EarlyFragment, frame) + length;
    // SAFETY: `size` does not exceed the size of `*copy`. The struct has no padding, so all of its bytes are
    // initialised.
    let record = unsafe { core::slice::from_raw_parts((&raw const *copy).cast::<u8>(), size) };
    EARLY_FRAGMENTS.output::<[u8]>(record, 0).ok()
}

/// Returns whether the `EARLY_FRAGMENTS` ring buffer has space for another IP fragment.
///
/// A fragment from outside the cluster is accepted until the buffer is half full. Other fragments are accepted until
/// the buffer is seven eighths full. The last eighth is reserved for notifying the daemon that a packet's first
/// fragment has arrived.
#[inline(always)]
fn has_room(from_outside: bool) -> bool {
    let share = if from_outside {
        RING_BYTES / 2
    } else {
        RING_BYTES / 8 * 7
    };
    EARLY_FRAGMENTS.query(u64::from(BPF_RB_AVAIL_DATA)) < u64::from(share)
}

/// Returns the length in bytes of the frame copied into `fragment`, or `None` if the length is 0 or exceeds
/// `FRAME_MAX`.
#[inline(always)]
fn length(fragment: &EarlyFragment) -> Option<usize> {
    let last = fragment.length.wrapping_sub(1);
    // SAFETY: the pointer comes from a local variable. The volatile read makes the compiler keep the bounds check
    // below, which the verifier needs.
    let last = unsafe { (&raw const last).read_volatile() };
    if last < FRAME_MAX as u64 {
        Some(last as usize + 1)
    } else {
        None
    }
}

/// Re-injects an IP fragment that arrived out of order and was buffered by the daemon. Copies the fragment from the
/// `REPLAYED_FRAGMENT` map into `skb`. Then injects `skb` on the interface where the fragment originally arrived. For a
/// fragment from the VXLAN tunnel, that interface is the VXLAN device.
#[inline(always)]
pub fn replay(skb: Skb) -> Option<()> {
    let fragment = REPLAYED_FRAGMENT.get(0)?;
    let length = length(fragment)? as u32;
    skb.resize(length).ok()?;
    skb.mark_replayed(fragment.key.vni, fragment.origin.node.get());
    // SAFETY: `skb.0` is the context of the running program, and `length` does not exceed the size of `fragment.frame`.
    let sent = unsafe {
        bpf_skb_store_bytes(skb.0, 0, fragment.frame.as_ptr().cast(), length, 0) == 0
            && bpf_clone_redirect(skb.0, fragment.origin.ifindex, u64::from(BPF_F_INGRESS)) == 0
    };
    sent.then_some(())
}

/// Returns `verdict`, unless it would pass a re-injected IP fragment to the host. In that case, the fragment is
/// dropped.
///
/// The daemon re-injects copies of IP fragments that arrived out of order. The host has already received the originals,
/// so it must not receive the copies too.
#[inline(always)]
pub fn finish_replay(skb: Skb, verdict: Verdict) -> Verdict {
    if !skb.is_replayed() {
        return verdict;
    }
    skb.unmark();
    count_number(skb, Path::FragmentReplayed as u32 + 1);
    if verdict.passes() { Verdict::DROP } else { verdict }
}
