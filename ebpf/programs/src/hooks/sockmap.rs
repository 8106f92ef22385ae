//! The socket hooks that implement sockmap redirect, which passes TCP data directly between the sockets of two tasks on
//! one node (see `mesh_abi::sockets`).
//!
//! The connection is opened and closed with ordinary packets, so it is load-balanced, checked and tracked like any
//! other. Its conntrack entry identifies the peer socket. Any write that cannot be redirected is sent over TCP.
//!
//! ```text
//! handshake done -> socket_established -> register in SOCKETS
//!
//! write -> socket_send -+- peer is ready -> peer's receive queue
//!                       +- otherwise -> TCP -> socket_admit -> socket_receive -> same queue
//! ```

use core::ffi::c_void;

use aya_ebpf::bindings::sk_action::SK_PASS;
use aya_ebpf::bindings::{
    BPF_ANY, BPF_F_INGRESS, BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB,
    BPF_TCP_ESTABLISHED, bpf_sock,
};
use aya_ebpf::helpers::{bpf_get_netns_cookie, bpf_probe_read_kernel, bpf_skc_to_tcp_sock};
use aya_ebpf::programs::{SkBuffContext, SkMsgContext, SockOpsContext};
use mesh_abi::conntrack::{Direction, ENDING, Flow, FlowKey, TCP, Tuple};
use mesh_abi::counter::Path;
use mesh_abi::net::JOINS_SOCKETS;
use mesh_abi::policy::{DENIED, RuleKey};
use mesh_abi::sockets::{Reader, SocketLayout, SocketOwner, UNREAD_MAX, WRITES_MAX};
use mesh_abi::{Be16, Be32};

use crate::conntrack::meter;
use crate::conntrack::tables::find;
use crate::maps::{READERS, SOCKET_OWNERS, SOCKETS};
use crate::packet::skb::now;
use crate::packet::verdict::count_bytes;
use crate::policy;
use crate::shared::{Lookup, Shared, store};
use crate::tunnel::overlay;

/// Offsets into `struct tcp_sock`, set by the loader ([`mesh_abi::sockets::SOCKET_LAYOUT`]). The verifier treats them
/// as constants and checks them against the kernel's types.
#[unsafe(no_mangle)]
static SOCKET_LAYOUT: SocketLayout = SocketLayout { unread: 0, received: 0, written: 0, read: 0 };

/// Registers a newly established socket for sockmap redirect, if the tasks at both ends of the connection have enabled
/// that feature.
#[inline(always)]
pub fn enter(ctx: &SockOpsContext) -> Option<()> {
    if !matches!(ctx.op(), BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB | BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB) {
        return None;
    }
    // SAFETY: `ctx.ops` is the context of the running program, and no other reference to it exists.
    let ops = unsafe { &mut *ctx.ops };
    // SAFETY: the socket is either null or alive until the program returns.
    let socket = unsafe { ops.__bindgen_anon_2.sk.as_ref() }?;
    let mut key = key(ctx.ops.cast(), socket)?;
    peer(&key, find(&key)?)?;
    READERS.insert(key, Shared::new(Reader { address: (&raw const *socket) as u64, writes: 0 }), 0).ok()?;
    SOCKETS.update(&mut key, ops, BPF_ANY.into()).ok()
}

/// Passes the data written to a socket directly to the peer socket's receive queue. Leaves the write to TCP if
/// redirecting would reorder data or exceed the queue's limits. Also leaves the write to TCP if the connection is
/// closing, untracked or denied by network policy, or if the peer socket is not registered for sockmap redirect.
#[inline(always)]
pub fn redirect(ctx: &SkMsgContext) -> Option<()> {
    // SAFETY: the context is valid, and its socket is either null or alive until the program returns.
    let own = unsafe { (*ctx.msg).__bindgen_anon_3.sk.as_ref() }?;
    let key = key(ctx.msg.cast(), own)?;
    let flow = find(&key).filter(|flow| flow.get().flags & ENDING == 0)?;
    let mut peer = peer(&key, flow)?;
    if !is_allowed(&key, flow)?
        || !is_ready(own, &peer)?
        || SOCKETS.redirect_msg(ctx, &mut peer, BPF_F_INGRESS.into()) != SK_PASS.into()
    {
        return None;
    }
    store!(flow, seen = now());
    count_bytes(Path::Socket as u32, ctx.size());
    meter::count_write(&key, flow, ctx.size())
}

/// Returns whether an incoming TCP data packet must be dropped to limit the memory use of its socket. The limit applies
/// only to sockets that use sockmap redirect. A socket is over the limit if its receive queue uses far more memory than
/// the queued data itself needs. The sender retransmits the dropped data.
///
/// The limit is needed because even a very short segment takes about a kilobyte in a sockmap queue. TCP cannot coalesce
/// these segments.
#[inline(always)]
pub fn overflows(ctx: &SkBuffContext) -> Option<bool> {
    // SAFETY: `ctx` is the context of the running program. Its socket pointer is either null or valid until the program
    // returns.
    let socket = unsafe { (*ctx.skb.skb).__bindgen_anon_2.sk.as_ref() }?;
    let bytes = field(socket, &SOCKET_LAYOUT.received)?.wrapping_sub(field(socket, &SOCKET_LAYOUT.read)?);
    let room = bytes.saturating_add(UNREAD_MAX).saturating_mul(2);
    // Accept the packet if the socket is within its memory limit, or if it has no readable data. In the second case,
    // any queued segments arrived out of order. They cannot be read until the missing segment arrives, and this packet
    // may be that segment.
    if bytes == 0 || field(socket, &SOCKET_LAYOUT.unread)? <= room {
        return Some(false);
    }
    // Return early if the task that owns this socket does not use sockmap redirect. The socket's memory limit is not
    // enforced for such tasks.
    //
    // Do not use the conntrack table for this decision. A sender could get its conntrack entry removed and so bypass
    // the limit.
    key(ctx.skb.skb.cast(), socket)?;
    let version = ctx.load::<u8>(0).ok().filter(|byte| byte >> 4 == 4)?;
    let ip = u32::from(version & 15) * 4;
    let tcp = u32::from(ctx.load::<u8>(ip as usize + 12).ok()? >> 4) * 4;
    Some(ctx.len() > ip + tcp)
}

/// Returns the conntrack key of the packets that `socket` sends. Returns `None` if the task that owns the socket does
/// not use sockmap redirect.
#[inline(always)]
fn key(ctx: *mut c_void, socket: &bpf_sock) -> Option<FlowKey> {
    let tuple = Tuple {
        src: Be32::from_raw(load(&socket.src_ip4)),
        dst: Be32::from_raw(load(&socket.dst_ip4)),
        sport: Be16::new(load(&socket.src_port) as u16),
        dport: Be16::from_raw(load(&socket.dst_port)),
    };
    // SAFETY: every caller passes the running eBPF program's context as `ctx`.
    let owner = SocketOwner { netns: unsafe { bpf_get_netns_cookie(ctx) }, address: tuple.src, reserved: 0 };
    Some(FlowKey::new(*SOCKET_OWNERS.lookup(owner)?, tuple, TCP))
}

/// Returns the flow key of the socket at the other end of the connection. Returns `None` unless that socket belongs to
/// a local task that is in the same network and uses sockmap redirect.
#[inline(always)]
fn peer(key: &FlowKey, flow: &Shared<Flow>) -> Option<FlowKey> {
    let peer = flow.get().partner(TCP);
    (peer.vni == key.vni && overlay::endpoint(peer.vni, peer.tuple.src)?.flags & JOINS_SOCKETS != 0)
        .then_some(peer)
}

/// Returns whether network policy allows the connection. A denied write falls back to TCP, where the tc programs reject
/// its packets. `flow` is the conntrack entry for `key`.
#[inline(always)]
fn is_allowed(key: &FlowKey, flow: &Shared<Flow>) -> Option<bool> {
    let is_forward = flow.get().direction == Direction::Forward as u8;
    let request = if is_forward { flow.get().rewrite } else { key.tuple.reversed() };
    let caller = if is_forward { key.tuple.src } else { flow.get().rewrite.dst };
    let policy = overlay::endpoint(key.vni, request.dst)?.policy;
    if policy == 0 {
        return Some(true);
    }
    let (caller, rule) = (overlay::endpoint(key.vni, caller), Shared::new(RuleKey::default()));
    Some(policy::caller_verdict(&rule, policy, caller, request.dport.get(), TCP) != DENIED)
}

/// Returns whether a write on the socket `own` can be redirected to the socket `peer`.
///
/// The peer must have space in its receive queue. It must also have read all data that `own` sent as ordinary TCP
/// packets. Otherwise the write would arrive out of order, because a socket reads redirected data first.
#[inline(always)]
fn is_ready(own: &bpf_sock, peer: &FlowKey) -> Option<bool> {
    // Look up the state of the receiving socket. The state includes a counter of queued writes, which the code below
    // updates. That update cannot race, because only the sending socket (`own`) changes the counter, and the kernel has
    // locked that socket.
    let reader = READERS.lookup(peer)?;
    let of_reader = |offset| {
        let address = reader.get().address + u64::from(load(offset));
        // SAFETY: `bpf_probe_read_kernel` accepts any address and returns an error if the address is invalid. It may
        // read garbage if the receiving socket has been freed. That is harmless, because redirecting data to a freed
        // socket fails.
        unsafe { bpf_probe_read_kernel(address as *const u32) }.ok()
    };
    let (read, unread) = (of_reader(&SOCKET_LAYOUT.read)?, of_reader(&SOCKET_LAYOUT.unread)?);
    store!(reader, writes = if unread == 0 { 1 } else { reader.get().writes + 1 });
    let has_room = unread < UNREAD_MAX && reader.get().writes <= WRITES_MAX;
    Some(has_room && load(&own.state) == BPF_TCP_ESTABLISHED && field(own, &SOCKET_LAYOUT.written)? == read)
}

/// Reads the 32-bit field at `offset` in the socket's `struct tcp_sock`. Returns `None` if `socket` is not a full TCP
/// socket.
#[inline(always)]
fn field(socket: &bpf_sock, offset: &u32) -> Option<u32> {
    // SAFETY: `socket` is a live socket from the program's context, and `bpf_skc_to_tcp_sock` does not modify it.
    let tcp = unsafe { bpf_skc_to_tcp_sock((&raw const *socket).cast_mut().cast()) };
    // SAFETY: `tcp` is not null. The BPF verifier sees the value of `offset` as a constant, and checks the read against
    // the layout of `struct tcp_sock`.
    (!tcp.is_null()).then(|| unsafe { tcp.byte_add(load(offset) as usize).cast::<u32>().read_volatile() })
}

/// Reads `value` with a single volatile load of `size_of::<T>()` bytes. The compiler cannot merge this load with other
/// operations or change its size.
#[inline(always)]
fn load<T: Copy>(value: &T) -> T {
    // SAFETY: the pointer comes from a reference.
    unsafe { (&raw const *value).read_volatile() }
}
