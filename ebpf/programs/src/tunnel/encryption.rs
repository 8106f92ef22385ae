//! Passes packets to and from the encryption TAP device (see `mesh_abi::encryption`).

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::Be32;
use mesh_abi::addressing::{INGRESS_VNI, INSIDE_MARK};
use mesh_abi::balancing::ENCRYPTED_ONLY;
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::encryption::ENCRYPTED_MARK;
use mesh_abi::net::{ENCRYPTED, Frontend, NodeConfig};

use crate::maps::{ENCRYPTION_DEVICE, ENDPOINTS_BY_ID};
use crate::packet::buffer::Buffer;
use crate::packet::nat;
use crate::packet::skb::{Skb, half_at};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::shared::Lookup;

/// The first two bytes of the destination MAC address of a frame between tasks.
const BETWEEN_TASKS: u16 = u16::from_ne_bytes([0x02, ENCRYPTED_MARK]);

#[inline(always)]
fn device() -> u32 {
    ENCRYPTION_DEVICE.get(0).map_or(0, |ifindex| *ifindex)
}

/// Decides whether a packet to another node is encrypted. `flags` belong to the task that sends or receives it.
#[inline(always)]
pub fn applies(flags: u32, config: &NodeConfig) -> bool {
    (flags | config.flags) & ENCRYPTED != 0
}

/// Returns the flags for [`applies`] with which a packet returns to its sender as it came.
#[inline(always)]
pub fn arrival_flags(skb: Skb) -> u32 {
    if is_decrypted(skb) { ENCRYPTED } else { 0 }
}

/// Fails if the packet arrived in plaintext although the endpoint `id` requires encryption.
#[inline(always)]
pub fn check_arrival(skb: Skb, id: u32) -> Result<(), DropReason> {
    if lacks_encryption(skb.0, id) == 0 {
        Ok(())
    } else {
        Err(DropReason::Unencrypted)
    }
}

/// Fails if the packet arrived in plaintext although all tasks of the published port require encryption.
#[inline(always)]
pub fn check_port(skb: Skb, port: &Frontend) -> Result<(), DropReason> {
    if port.flags & ENCRYPTED_ONLY == 0 || is_decrypted(skb) {
        Ok(())
    } else {
        Err(DropReason::Unencrypted)
    }
}

/// Implements [`check_arrival`] as a BPF global function, so that the verifier checks the code only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lacks_encryption(skb: *mut __sk_buff, id: u32) -> i32 {
    let is_required = || {
        ENDPOINTS_BY_ID
            .lookup(id)
            .is_some_and(|endpoint| endpoint.flags & ENCRYPTED != 0)
    };
    i32::from(device() != 0 && !is_decrypted(Skb(skb)) && is_required())
}

/// Redirects a frame that is ready for VXLAN to the encryption TAP device instead. Fails if that device does not exist.
/// The device drops packets while no process is reading from it.
#[inline(always)]
pub fn send(skb: Skb, vni: u32, node: Be32) -> Result<Verdict, Reject> {
    match address_frame(skb.0, vni, node.raw()) {
        0 => Err(DropReason::Unencrypted.into()),
        device => Ok(Verdict::encrypt(device)),
    }
}

/// Returns the destination and source MAC addresses as 16-bit words.
#[inline(always)]
fn macs(skb: Skb) -> Option<[u16; 6]> {
    let (data, end) = skb.linear();
    if data + 12 > end {
        return None;
    }
    // SAFETY: the length check above keeps every read inside the packet. All offsets are even, as `half_at` requires.
    let half = |at: usize| unsafe { half_at(data + at) };
    Some([half(0), half(2), half(4), half(6), half(8), half(10)])
}

/// Adds `vni` and `node` to the metadata in the MAC addresses. Returns the interface index of the encryption TAP
/// device, or 0 on failure. This is a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn address_frame(skb: *mut __sk_buff, vni: u32, node: u32) -> u32 {
    let skb = Skb(skb);
    let Some([mark, d1, d2, _, s1, s2]) = macs(skb) else {
        return 0;
    };
    let ([n0, n1], [v0, v1]) = (
        nat::halves_of(Be32::from_raw(node)),
        nat::halves_of(Be32::new(vni)),
    );
    let new = if vni == INGRESS_VNI {
        [mark, n0, n1, s1 | s2, d1, d2]
    } else {
        [BETWEEN_TASKS, n0, n1, s2, v0, v1]
    };
    if !skb.poke::<0, 6>(new) || device() == 0 {
        return 0;
    }
    count(skb, Path::EncryptedOut);
    device()
}

/// Moves the metadata of a decrypted published-port frame to where it is in VXLAN. Leaves other frames unchanged.
#[inline(always)]
pub fn restore_macs(skb: Skb) {
    if is_decrypted(skb)
        && let Some([mark, _, _, reply, id0, id1]) = macs(skb)
    {
        skb.poke::<0, 6>([mark, id0, id1, u16::from_ne_bytes([0x02, INSIDE_MARK]), 0, reply]);
    }
}

/// Returns whether the packet was decrypted in user space, which is the case if it arrived on the encryption TAP
/// device.
#[inline(always)]
pub fn is_decrypted(skb: Skb) -> bool {
    skb.ifindex() == device()
}

/// Returns the VNI and the sending node of a decrypted packet.
#[inline(always)]
pub fn origin(skb: Skb) -> Option<(u32, Be32)> {
    let [mark, n0, n1, _, v0, v1] = macs(skb)?;
    let word = |first: u16, second: u16| Be32::from_raw(u32::from(first) | u32::from(second) << 16);
    // Higher bits would select a node-local network.
    let vni = if mark == BETWEEN_TASKS {
        word(v0, v1).get() & 0x00ff_ffff
    } else {
        INGRESS_VNI
    };
    Some((vni, word(n0, n1)))
}
