//! The way out: a task reaches what its node reaches, in the node's name.
//!
//! The source becomes the node's address on the uplink that the node's own routes pick. What the task sends to an
//! address of the node itself arrives there over the loopback interface, from an address that stands for tasks, so
//! that nobody takes a task for the node.

use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LKUP_RET_SUCCESS,
    BPF_FIB_LOOKUP_SKIP_NEIGH, bpf_fib_lookup as FibLookup,
};
use aya_ebpf::helpers::bpf_fib_lookup;
use mesh_abi::addressing::{OVERHEAD, OWN_NET, TASK_CLIENT};
use mesh_abi::conntrack::{Flow, FlowKey, ICMP, Kind, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::{is_node_port, node_port};
use mesh_abi::net::{EGRESS, NodeConfig, TaskInterface};
use mesh_abi::{Be16, Be32};

use crate::conntrack::tables::find;
use crate::lb::uplinks::own_address;
use crate::maps::EGRESS_SOURCES;
use crate::packet::next_hop::{FIB_LOOKUP_SIZE, INET, LOOPBACK_IFINDEX};
use crate::packet::skb::{Cover, Skb, now};
use crate::packet::verdict::{NET, Reject, Verdict, count};
use crate::packet::{Packet, PacketKind, nat, port};
use crate::shared::{Lookup, Shared};
use crate::tunnel::overlay;
use crate::{conntrack, lb};

/// Whether the packet's destination is one that this interface is the way to: outside of its network, which is not
/// internal, and neither the task's own loopback nor the dataplane's own.
#[inline(always)]
pub fn leads_out(packet: &Packet, interface: &TaskInterface) -> bool {
    let within = |net: Be32, mask: Be32| packet.dst.raw() & mask.raw() == net.raw() & mask.raw();
    let first = packet.dst.get() >> 24;
    interface.flags & EGRESS != 0
        && !within(interface.address, interface.mask)
        && !within(OWN_NET.0, OWN_NET.1)
        && first != 0
        && first != 127
}

/// What a packet of no known flow is rewritten to, into `rewrite`.
#[inline(always)]
pub fn translation(
    packet: &Packet,
    key: &FlowKey,
    interface: &TaskInterface,
    config: &NodeConfig,
    rewrite: &mut Tuple,
) -> Result<(), Reject> {
    if !packet.starts() && packet.kind != PacketKind::EchoRequest {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    // Peers take tunnels from this node's address, and anything in them.
    if packet.protocol == UDP && packet.tuple.dport == config.data_path_port {
        return Err(Reject::reset(DropReason::ForgedTunnel));
    }
    rewrite.src = Be32::from_raw(source(packet.skb, key));
    if rewrite.src == Be32::ZERO {
        return Err(Reject::unreachable(DropReason::NoRoute, NET));
    }
    rewrite.sport = Be16::new(node_port(interface.endpoint, packet.tuple.sport.get()));
    Ok(())
}

/// The source that a new flow gets, as it lies in the packet: the node's address on the uplink to the destination,
/// [`TASK_CLIENT`] when that is the node itself, 0 when there is no way.
#[inline(never)]
fn source(skb: Skb, key: &FlowKey) -> u32 {
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    fib.family = INET;
    fib.l4_protocol = key.protocol;
    fib.dport = key.tuple.dport.raw();
    // What the node sends itself is routed as if it came from there.
    fib.ifindex = LOOPBACK_IFINDEX;
    fib.__bindgen_anon_4.ipv4_dst = key.tuple.dst.raw();
    // SAFETY: the context is valid, and the size is that of `fib`.
    let found =
        unsafe { bpf_fib_lookup(skb.0.cast(), &raw mut fib, FIB_LOOKUP_SIZE, BPF_FIB_LOOKUP_SKIP_NEIGH) };
    match found.cast_unsigned() as u32 {
        BPF_FIB_LKUP_RET_NOT_FWDED => TASK_CLIENT.raw(),
        BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_FRAG_NEEDED => {
            EGRESS_SOURCES.lookup(fib.ifindex).map_or(0, |source| source.raw())
        }
        _ => 0,
    }
}

/// A packet of a flow that leads out, rewritten to `new`.
#[inline(always)]
pub fn send(packet: &mut Packet, new: &Tuple, config: &NodeConfig) -> Result<Verdict, Reject> {
    if new.src == TASK_CLIENT {
        count(packet.skb, Path::EgressHost);
        translate(packet, new)?;
        nat::set_macs(packet.skb, [0; 6], [0; 6])?;
        return Ok(Verdict::inject(LOOPBACK_IFINDEX));
    }
    let local = own_address(new.src).ok_or(Reject::reset(DropReason::NoRoute))?;
    let mtu = config.tunnel_mtu + OVERHEAD;
    overlay::fits(packet, mtu)?;
    count(packet.skb, Path::EgressOut);
    translate(packet, new)?;
    Ok(Verdict::uplink(local.ifindex).within(mtu))
}

/// The flow of a task that the packet answers.
#[inline(always)]
pub fn answered(packet: &mut Packet) -> Option<&'static Shared<Flow>> {
    if packet.protocol == ICMP && packet.kind == PacketKind::Other && is_echo_reply(packet) {
        packet.tuple.dport = identifier(packet).ok()?;
    }
    if !is_node_port(packet.tuple.dport.get()) {
        return None;
    }
    find(&packet.key()).filter(|flow| flow.get().kind == Kind::Egress as u8)
}

/// Brings an answer to its task. What answers a task that is gone is the host's, who refuses it.
#[inline(always)]
pub fn to_task(packet: &mut Packet, flow: &Shared<Flow>) -> Result<Verdict, Reject> {
    let Some(task) = lb::endpoint_by_id(flow.get().backend) else { return Ok(Verdict::PASS) };
    if packet.has_options() {
        return Err(DropReason::IpOptions.into());
    }
    let (key, rewrite) = (packet.key(), flow.get().rewrite);
    conntrack::touch(packet, &key, flow, now());
    count(packet.skb, Path::EgressIn);
    translate(packet, &rewrite)?;
    overlay::deliver(packet, task)
}

#[inline(always)]
fn is_echo_reply(packet: &Packet) -> bool {
    !packet.is_fragment() && packet.skb.load::<1>(packet.l4) == Some([0])
}

/// A ping's identifier: what others have as port.
#[inline(always)]
pub fn identifier(packet: &Packet) -> Result<Be16, DropReason> {
    packet.skb.load(packet.l4 + 4).map(port).ok_or(DropReason::BadTransport)
}

/// Rewrites the packet to `new`, a ping's identifier too.
#[inline(never)]
fn translate(packet: &mut Packet, new: &Tuple) -> Result<(), DropReason> {
    let old = packet.tuple;
    nat::rewrite(packet, new)?;
    if packet.protocol != ICMP || packet.kind == PacketKind::IcmpError {
        return Ok(());
    }
    // One of the two is 0 before and after.
    let (from, to) = (old.sport.raw() | old.dport.raw(), new.sport.raw() | new.dport.raw());
    packet.skb.store(packet.l4 + 4, &to.to_ne_bytes())?;
    packet.skb.fix_checksum(packet.l4 + 2, u32::from(!from) + u32::from(to), Cover::Body, false)
}
