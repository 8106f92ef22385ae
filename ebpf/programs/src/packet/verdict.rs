//! The one way out of a program, and the one way to drop.

use core::mem::size_of;

use aya_ebpf::bindings::{BPF_F_INGRESS, BPF_F_ZERO_CSUM_TX, TC_ACT_SHOT, TC_ACT_UNSPEC, bpf_tunnel_key};
use aya_ebpf::helpers::{bpf_redirect, bpf_redirect_neigh, bpf_redirect_peer, bpf_skb_set_tunnel_key};
use mesh_abi::{Be32, counter::Path, drop::DropReason};

use crate::maps::{CONFIG, COUNTERS, DROPS};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop;
use crate::packet::skb::{Skb, word_at};
use crate::shared::store;
use crate::tunnel::{self, TTL};

/// More than any packet has.
const LARGEST: u32 = u32::MAX;

/// What is done with a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Action {
    Pass = 0,
    Drop = 1,
    Task = 2,
    Uplink = 3,
    Tunnel = 4,
    Inject = 5,
    Encrypt = 6,
}

/// Where a packet goes. A struct whose every word is always written, as [`Reject`] is: the verifier refuses
/// programs that copy the unset part of an enum.
#[derive(Clone, Copy)]
pub struct Verdict {
    action: Action,
    ifindex: u32,
    vni: u32,
    node: Be32,
    /// Largest IP packet that may go there without being cut; 0 when this one has to be.
    room: u32,
}

impl Verdict {
    /// On to the host's stack, unchanged.
    pub const PASS: Self = Self::new(Action::Pass, 0);
    /// Dropped; the reason was counted already.
    pub const DROP: Self = Self::new(Action::Drop, 0);

    #[inline(always)]
    const fn new(action: Action, ifindex: u32) -> Self {
        Self { action, ifindex, vni: 0, node: Be32::ZERO, room: LARGEST }
    }

    /// Into the namespace behind this host-side interface.
    #[inline(always)]
    pub const fn task(ifindex: u32) -> Self {
        Self::new(Action::Task, ifindex)
    }

    /// Out of this uplink, to the next hop that the host's routes tell.
    #[inline(always)]
    pub const fn uplink(ifindex: u32) -> Self {
        Self::new(Action::Uplink, ifindex)
    }

    /// Through the tunnel of this network to the node, which has `room` for IP packets; 0 when this one does not fit, and the
    /// VXLAN device `ifindex` has to cut it.
    #[inline(always)]
    pub const fn tunnel(ifindex: u32, vni: u32, node: Be32, room: u32) -> Self {
        Self { action: Action::Tunnel, ifindex, vni, node, room }
    }

    /// Out of the device of encrypted networks.
    #[inline(always)]
    pub const fn encrypt(ifindex: u32) -> Self {
        Self::new(Action::Encrypt, ifindex)
    }

    /// The same where packets may have only so many bytes.
    #[inline(always)]
    pub const fn within(self, room: u32) -> Self {
        Self { room, ..self }
    }

    /// Whether the packet is left to the host.
    #[inline(always)]
    pub fn passes(&self) -> bool {
        self.action == Action::Pass
    }

    /// The node, if the packet goes into the tunnel.
    #[inline(always)]
    pub fn to_tunnel(self) -> Option<Be32> {
        (self.action == Action::Tunnel).then_some(self.node)
    }

    /// Whether the packet goes out of this uplink.
    #[inline(always)]
    pub fn leaves_by(&self, ifindex: u32) -> bool {
        self.action == Action::Uplink && self.ifindex == ifindex
    }

    /// Whether it may be remembered for the next packets of a flow.
    #[inline(always)]
    pub fn may_be_noted(&self) -> bool {
        !matches!(self.action, Action::Drop | Action::Inject)
    }

    /// Itself in numbers.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 5] {
        [self.action as u32, self.ifindex, self.vni, self.node.raw(), self.room]
    }

    /// What [`Self::words`] gave, for one that may be noted.
    #[inline(always)]
    pub const fn recall([action, ifindex, vni, node, room]: [u32; 5]) -> Self {
        let action = match action {
            2 => Action::Task,
            3 => Action::Uplink,
            4 => Action::Tunnel,
            6 => Action::Encrypt,
            _ => Action::Pass,
        };
        Self { action, ifindex, vni, node: Be32::from_raw(node), room }
    }

    /// Into the host's stack as if it came in by this interface.
    #[inline(always)]
    pub const fn inject(ifindex: u32) -> Self {
        Self::new(Action::Inject, ifindex)
    }
}

/// Why a packet is dropped, and what its sender is told. Every word is always written; see [`Verdict`].
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Reject {
    /// Why.
    pub reason: DropReason,
    /// What the sender is told.
    pub with: RejectWith,
    /// The ICMP code, or the size that fits.
    pub value: u32,
    _unset: u32,
}

/// What the sender of a rejected packet is told.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum RejectWith {
    /// Nothing.
    Nothing = 0,
    /// RST, or ICMP port unreachable.
    Reset = 1,
    /// ICMP destination unreachable with [`Reject::value`] as code (RFC 792).
    Unreachable = 2,
    /// ICMP fragmentation needed, with [`Reject::value`] as the size that fits (RFC 1191).
    TooBig = 3,
}

impl Reject {
    #[inline(always)]
    const fn new(reason: DropReason, with: RejectWith, value: u32) -> Self {
        Self { reason, with, value, _unset: 0 }
    }

    /// The sender gets RST, or ICMP port unreachable.
    #[inline(always)]
    pub const fn reset(reason: DropReason) -> Self {
        Self::new(reason, RejectWith::Reset, 0)
    }

    /// The sender gets ICMP destination unreachable with this code.
    #[inline(always)]
    pub const fn unreachable(reason: DropReason, code: u8) -> Self {
        Self::new(reason, RejectWith::Unreachable, code as u32)
    }

    /// The sender gets the size that fits.
    #[inline(always)]
    pub const fn too_big(mtu: u32) -> Self {
        Self::new(DropReason::TooBig, RejectWith::TooBig, mtu)
    }
}

impl From<DropReason> for Reject {
    #[inline(always)]
    fn from(reason: DropReason) -> Self {
        Self::new(reason, RejectWith::Nothing, 0)
    }
}

/// ICMP code: network unreachable.
pub const NET: u8 = 0;
/// ICMP code: host unreachable.
pub const HOST: u8 = 1;
/// ICMP code: protocol unreachable.
pub const PROTOCOL: u8 = 2;
/// ICMP code: port unreachable.
pub const PORT: u8 = 3;
/// ICMP code: communication with the destination is prohibited (RFC 1812 section 5.2.7.1).
pub const PROHIBITED: u8 = 13;
/// ICMP code: fragmentation needed.
pub const TOO_BIG: u8 = 4;

/// Counts a packet on a path, and notes it with the packet unless it is an event of this packet alone.
#[inline(always)]
pub fn count(skb: Skb, path: Path) {
    let event = matches!(
        path,
        Path::Rejected
            | Path::Stateless
            | Path::Remapped
            | Path::Reopened
            | Path::RecordLost
            | Path::MssClamped
    );
    if !event {
        skb.add_path(path as u32);
    }
    count_number(skb, path as u32 + 1);
}

/// Counts a packet on the path with this number plus one; 0 is none.
#[inline(always)]
pub fn count_number(skb: impl Buffer, path: u32) {
    if path != 0 {
        count_bytes(path - 1, skb.len());
    }
}

/// Counts a packet or write of so many bytes on the path with this number.
#[inline(always)]
pub fn count_bytes(path: u32, bytes: u32) {
    if let Some(count) = COUNTERS.get(path) {
        store!(count, packets = count.get().packets + 1, bytes = count.get().bytes + u64::from(bytes));
    }
}

/// Counts a drop.
#[inline(always)]
pub fn count_drop(reason: DropReason) {
    if let Some(count) = DROPS.get(reason as u32) {
        count.set(count.get() + 1);
    }
}

/// Does what the verdict says, and leaves it in the packet's control buffer: `[action, interface, vni, node]`.
#[inline(always)]
pub fn finish(skb: Skb, verdict: Verdict) -> i32 {
    let Verdict { action, ifindex, vni, node, room } = verdict;
    if action == Action::Pass {
        // The host's own packets are not written to, and seen by whatever else is attached there.
        return TC_ACT_UNSPEC;
    }
    skb.set_cb([action as u32, ifindex, vni, node.get()]);
    // SAFETY: the helpers take integers and a null next hop, which makes the kernel look it up.
    let result = unsafe {
        match action {
            Action::Pass | Action::Drop => return TC_ACT_SHOT,
            Action::Task => {
                skb.set_packet_host();
                bpf_redirect_peer(ifindex, 0)
            }
            Action::Uplink => leave(skb, ifindex),
            Action::Tunnel => {
                skb.mark_own_tunnel();
                let sent = if room == 0 { None } else { tunnel::send(skb, vni, node) };
                match sent {
                    Some(result) => {
                        if result == i64::from(TC_ACT_SHOT) {
                            count_drop(DropReason::Helper);
                        }
                        result
                    }
                    None => by_device(skb, ifindex, vni, node),
                }
            }
            Action::Encrypt => bpf_redirect(ifindex, 0),
            Action::Inject => bpf_redirect(ifindex, u64::from(BPF_F_INGRESS)),
        }
    };
    result as i32
}

/// Sends a packet out of an uplink.
#[inline(always)]
fn leave(skb: Skb, ifindex: u32) -> i64 {
    let (data, end) = skb.linear();
    if data + 34 <= end {
        // SAFETY: the check above covers every offset that is read, and the offsets are even.
        let [from, to] = unsafe { [word_at(data + 26), word_at(data + 30)] }.map(Be32::from_raw);
        if let Some(hop) = next_hop::between(skb, from, to)
            && hop.get().ifindex == ifindex
        {
            return next_hop::send(skb, hop);
        }
    }
    // SAFETY: a null next hop with length 0 makes the kernel look it up.
    unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) }
}

/// Sends a packet through the VXLAN device.
#[inline(never)]
fn by_device(skb: Skb, ifindex: u32, vni: u32, node: Be32) -> i64 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = vni;
    key.tunnel_ttl = TTL;
    key.__bindgen_anon_1.remote_ipv4 = node.get();
    key.__bindgen_anon_3.local_ipv4 = CONFIG.get(0).map_or(0, |config| config.data_path_addr.get());
    let size = size_of::<bpf_tunnel_key>() as u32;
    // SAFETY: the context is valid, and the size is that of `key`.
    unsafe {
        if bpf_skb_set_tunnel_key(skb.0, &raw mut key, size, u64::from(BPF_F_ZERO_CSUM_TX)) != 0 {
            count_drop(DropReason::Helper);
            return i64::from(TC_ACT_SHOT);
        }
        bpf_redirect(ifindex, 0)
    }
}
