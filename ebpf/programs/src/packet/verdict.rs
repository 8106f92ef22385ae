//! Defines [`Verdict`], the decision on where to send a packet. Every tc hook forwards or drops its packet by passing a
//! verdict to [`finish`].

use core::mem::size_of;

use aya_ebpf::bindings::{BPF_F_INGRESS, BPF_F_ZERO_CSUM_TX, TC_ACT_SHOT, TC_ACT_UNSPEC, bpf_tunnel_key};
use aya_ebpf::helpers::{bpf_redirect, bpf_redirect_neigh, bpf_redirect_peer, bpf_skb_set_tunnel_key};
use mesh_abi::{Be32, counter::Path, drop::DropReason};

use crate::maps::{CONFIG, COUNTERS, DROPS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, half_at, word_at};
use crate::packet::{ETH_IPV4, next_hop};
use crate::shared::store;
use crate::tunnel::{self, TTL};

/// Value of `max_size` for a [`Verdict`] that does not limit the packet size.
const UNLIMITED: u32 = u32::MAX;

/// The forwarding action of a [`Verdict`].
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

/// The decision on where to send a packet.
///
/// This is a fully initialised struct rather than an enum, because the verifier rejects programs that copy an enum's
/// uninitialised bytes.
#[derive(Clone, Copy)]
pub struct Verdict {
    action: Action,
    ifindex: u32,
    vni: u32,
    node: Be32,
    /// Maximum size in bytes of an IP packet that may be forwarded with this verdict. The special value 0 means that
    /// the current packet is too large and must be fragmented.
    max_size: u32,
}

impl Verdict {
    /// Verdict that passes the packet unchanged to the host's network stack.
    pub const PASS: Self = Self::new(Action::Pass, 0);
    /// Verdict that drops the packet. The caller must increment the counter for the drop reason.
    pub const DROP: Self = Self::new(Action::Drop, 0);

    #[inline(always)]
    const fn new(action: Action, ifindex: u32) -> Self {
        Self {
            action,
            ifindex,
            vni: 0,
            node: Be32::ZERO,
            max_size: UNLIMITED,
        }
    }

    /// Returns a verdict that delivers the packet into a task's network namespace. `ifindex` identifies the host's end
    /// of the task's veth pair.
    #[inline(always)]
    pub const fn task(ifindex: u32) -> Self {
        Self::new(Action::Task, ifindex)
    }

    /// Returns a verdict that sends the packet through the uplink `ifindex`, to the next hop in the host's routing
    /// table.
    #[inline(always)]
    pub const fn uplink(ifindex: u32) -> Self {
        Self::new(Action::Uplink, ifindex)
    }

    /// Returns a verdict that tunnels the packet to `node`.
    ///
    /// `max_size` is the size in bytes of the largest IP packet that may use this verdict, normally the tunnel MTU.
    /// Pass 0 if the current packet exceeds that MTU. The packet then goes through the VXLAN device `ifindex`, which
    /// fragments it.
    #[inline(always)]
    pub const fn tunnel(ifindex: u32, vni: u32, node: Be32, max_size: u32) -> Self {
        Self {
            action: Action::Tunnel,
            ifindex,
            vni,
            node,
            max_size,
        }
    }

    /// Returns a verdict that sends the packet to the TAP device `ifindex` to be encrypted.
    #[inline(always)]
    pub const fn encrypt(ifindex: u32) -> Self {
        Self::new(Action::Encrypt, ifindex)
    }

    /// Returns this verdict with a maximum IP packet size, in bytes. If the verdict is stored in the flow cache, larger
    /// packets bypass the cache and take the slow path.
    #[inline(always)]
    pub const fn with_max_size(self, max_size: u32) -> Self {
        Self { max_size, ..self }
    }

    /// Returns whether this verdict passes the packet on to the host's network stack.
    #[inline(always)]
    pub fn passes(&self) -> bool {
        self.action == Action::Pass
    }

    /// Returns the index of the task's host-side veth if the packet is to be delivered to a local task.
    #[inline(always)]
    pub fn to_task(self) -> Option<u32> {
        (self.action == Action::Task).then_some(self.ifindex)
    }

    /// Returns the destination node if the packet is to be tunnelled.
    #[inline(always)]
    pub fn to_tunnel(self) -> Option<Be32> {
        (self.action == Action::Tunnel).then_some(self.node)
    }

    /// Returns whether the packet is to be sent through the uplink `ifindex`.
    #[inline(always)]
    pub fn leaves_by(&self, ifindex: u32) -> bool {
        self.action == Action::Uplink && self.ifindex == ifindex
    }

    /// Returns whether the verdict may be stored in the flow cache.
    #[inline(always)]
    pub fn is_cacheable(&self) -> bool {
        !matches!(self.action, Action::Drop | Action::Inject)
    }

    /// Encodes the verdict as the five integers that a flow cache entry stores.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 5] {
        [
            self.action as u32,
            self.ifindex,
            self.vni,
            self.node.raw(),
            self.max_size,
        ]
    }

    /// Decodes a verdict from the five integers that the flow cache stores. This is the inverse of [`Self::words`].
    #[inline(always)]
    pub const fn from_words([action, ifindex, vni, node, max_size]: [u32; 5]) -> Self {
        let action = match action {
            2 => Action::Task,
            3 => Action::Uplink,
            4 => Action::Tunnel,
            6 => Action::Encrypt,
            _ => Action::Pass,
        };
        Self {
            action,
            ifindex,
            vni,
            node: Be32::from_raw(node),
            max_size,
        }
    }

    /// Returns a verdict that injects the packet into the host's stack as if it had arrived on the interface `ifindex`.
    #[inline(always)]
    pub const fn inject(ifindex: u32) -> Self {
        Self::new(Action::Inject, ifindex)
    }
}

/// The reason for dropping a packet, and the error to return to the packet's sender.
///
/// This struct has no padding, because the verifier rejects programs that copy uninitialised bytes.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Reject {
    pub reason: DropReason,
    /// Type of error response that the sender of the rejected packet receives, such as a TCP RST.
    pub with: RejectWith,
    /// ICMP code for [`RejectWith::Unreachable`], or the MTU for [`RejectWith::TooBig`].
    pub value: u32,
    _unset: u32,
}

/// Type of error that the sender of a rejected packet receives.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum RejectWith {
    /// The packet is dropped silently, and its sender receives no error.
    Nothing = 0,
    /// An RST for TCP, or ICMP port unreachable for other protocols.
    Reset = 1,
    /// ICMP destination unreachable, with [`Reject::value`] as the code (RFC 792).
    Unreachable = 2,
    /// ICMP fragmentation needed, with [`Reject::value`] as the next-hop MTU (RFC 1191).
    TooBig = 3,
}

impl Reject {
    #[inline(always)]
    const fn new(reason: DropReason, with: RejectWith, value: u32) -> Self {
        Self {
            reason,
            with,
            value,
            _unset: 0,
        }
    }

    /// Creates a rejection that answers a TCP packet with an RST. Other packets are answered with an ICMP "port
    /// unreachable" error.
    #[inline(always)]
    pub const fn reset(reason: DropReason) -> Self {
        Self::new(reason, RejectWith::Reset, 0)
    }

    /// Creates a rejection that answers the packet with an ICMP "destination unreachable" error. `code` is the ICMP
    /// code.
    #[inline(always)]
    pub const fn unreachable(reason: DropReason, code: u8) -> Self {
        Self::new(reason, RejectWith::Unreachable, code as u32)
    }

    /// Creates a rejection that answers the packet with an ICMP "fragmentation needed" error, which reports `mtu`.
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

/// Increments the traffic counter for `path`, which identifies how the dataplane handled the packet.
///
/// Also records `path` in `skb->cb`, so that the flow cache can increment the same counter for the flow's later
/// packets. One-off events, such as a rejection, are not recorded there.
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

/// Adds the packet to a traffic counter. `path` is the counter's `Path` discriminant plus one, or 0 to count nothing.
#[inline(always)]
pub fn count_number(skb: impl Buffer, path: u32) {
    if path != 0 {
        count_bytes(path - 1, skb.len());
    }
}

/// Counts one packet in a traffic counter. `bytes` is the size to add. `path` selects the counter
/// and is a discriminant of `Path`.
#[inline(always)]
pub fn count_bytes(path: u32, bytes: u32) {
    if let Some(count) = COUNTERS.get(path) {
        store!(
            count,
            packets = count.get().packets + 1,
            bytes = count.get().bytes + u64::from(bytes)
        );
    }
}

/// Increments the drop counter for `reason`.
#[inline(always)]
pub fn count_drop(reason: DropReason) {
    if let Some(count) = DROPS.get(reason as u32) {
        count.set(count.get() + 1);
    }
}

/// Forwards, drops or passes the packet as `verdict` specifies, and returns the tc action. For a forwarded or dropped
/// packet, also writes the verdict's `[action, ifindex, vni, node]` to `skb->cb`.
#[inline(always)]
pub fn finish(skb: Skb, verdict: Verdict) -> i32 {
    let Verdict {
        action,
        ifindex,
        vni,
        node,
        max_size,
    } = verdict;
    if action == Action::Pass {
        // Pass the packet on unchanged. `TC_ACT_UNSPEC` lets any other programs on this tc hook process it too.
        return TC_ACT_UNSPEC;
    }
    skb.set_cb([action as u32, ifindex, vni, node.get()]);
    // SAFETY: the BPF redirect helpers receive only integers and a null next-hop pointer. The null pointer makes the
    // kernel look up the next hop.
    let result = unsafe {
        match action {
            Action::Pass | Action::Drop => return TC_ACT_SHOT,
            Action::Task => {
                skb.set_packet_host();
                bpf_redirect_peer(ifindex, 0)
            }
            Action::Uplink => redirect_to_uplink(skb, ifindex),
            Action::Tunnel => {
                skb.mark_own_tunnel();
                let sent = if max_size == 0 {
                    None
                } else {
                    tunnel::send(skb, vni, node)
                };
                match sent {
                    Some(result) => {
                        if result == i64::from(TC_ACT_SHOT) {
                            count_drop(DropReason::Helper);
                        }
                        result
                    }
                    None => redirect_to_vxlan_device(skb, ifindex, vni, node),
                }
            }
            Action::Encrypt => bpf_redirect(ifindex, 0),
            Action::Inject => bpf_redirect(ifindex, u64::from(BPF_F_INGRESS)),
        }
    };
    result as i32
}

/// Redirects the packet to the uplink `ifindex`, using the next-hop cache for IPv4 if possible.
#[inline(always)]
fn redirect_to_uplink(skb: Skb, ifindex: u32) -> i64 {
    let (data, end) = skb.linear();
    // SAFETY: the read runs only if the frame is long enough, and its offset is even.
    if data + 34 <= end && unsafe { half_at(data + 12) } == ETH_IPV4.to_be() {
        // SAFETY: the bounds check above ensures that bytes 26 to 33 are in the linear part of the packet. Both offsets
        // are even, as `word_at` requires.
        let [from, to] = unsafe { [word_at(data + 26), word_at(data + 30)] }.map(Be32::from_raw);
        if let Some(hop) = next_hop::between(skb, from, to)
            && hop.get().ifindex == ifindex
        {
            return next_hop::send(skb, hop);
        }
    }
    // SAFETY: a null next-hop pointer with length 0 is valid. It makes the kernel look up the next hop.
    unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) }
}

/// Sets the tunnel metadata and redirects the packet to the VXLAN device, which encapsulates it.
#[inline(never)]
fn redirect_to_vxlan_device(skb: Skb, ifindex: u32, vni: u32, node: Be32) -> i64 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = vni;
    key.tunnel_ttl = TTL;
    key.__bindgen_anon_1.remote_ipv4 = node.get();
    key.__bindgen_anon_3.local_ipv4 = CONFIG.get(0).map_or(0, |config| config.data_path_addr.get());
    let size = size_of::<bpf_tunnel_key>() as u32;
    // SAFETY: `skb.0` is the context of the running program, and `size` is the size of `key`.
    unsafe {
        if bpf_skb_set_tunnel_key(skb.0, &raw mut key, size, u64::from(BPF_F_ZERO_CSUM_TX)) != 0 {
            count_drop(DropReason::Helper);
            return i64::from(TC_ACT_SHOT);
        }
        bpf_redirect(ifindex, 0)
    }
}
