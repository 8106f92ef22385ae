//! Egress: source NAT that lets a task reach the same destinations as its node.
//!
//! The source address becomes the node's address on the uplink that the routing table selects. Packets to the node
//! itself arrive on the interface `mesh-host` from the reserved address `TASK_CLIENT`, so that neither host
//! processes nor the node's firewall can mistake a task for the node. Like Linux's masquerade, a flow loses its
//! translation when its source address disappears or its route moves to another interface.
//!
//! ```text
//! task -> task_egress -> route lookup -+- remote address -> NAT to node address -> uplink
//!                                      +- node's address -> NAT to TASK_CLIENT --> mesh-host
//!
//! reply -> uplink_ingress or loopback_ingress -> conntrack -> reverse NAT -> task
//! ```

use aya_ebpf::bindings::{
    __sk_buff, BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NOT_FWDED,
    BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_SKIP_NEIGH, BPF_FIB_LOOKUP_SRC, bpf_fib_lookup as FibLookup,
};
use aya_ebpf::helpers::bpf_fib_lookup;
use mesh_abi::addressing::{HOST_DEVICE_MAC, OWN_NET, TASK_CLIENT, is_cloud_metadata};
use mesh_abi::conntrack::{Flow, FlowKey, ICMP, Kind, TCP, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::egress::is_node_port;
use mesh_abi::encryption::ASSIGNED_NUMBER_PREFIX;
use mesh_abi::ipv6::{Address, is_handle};
use mesh_abi::map::GUARDED_BLOCK_LEN;
use mesh_abi::net::{BLOCK_METADATA, EGRESS, MAY_USE_METADATA, NodeConfig, PublishedKey, TaskInterface};
use mesh_abi::{Be16, Be32};

use crate::conntrack::ends::join_flow;
use crate::conntrack::tables::find;
use crate::lb::uplinks::own_address;
use crate::maps::{
    CONFIG, EGRESS_PORTS, EGRESS_SOURCES, EGRESS_SOURCES6, GUARDED_PORTS, HOST_DEVICE, PEER_ADDRESSES, PEERS,
};
use crate::packet::next_hop::{self, FIB_LOOKUP_SIZE, LOOPBACK_IFINDEX};
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{NET, Reject, Verdict, count};
use crate::packet::{ECHO_REPLY, Packet, PacketKind, nat};
use crate::policy::{self, Role};
use crate::shared::{Lookup, Shared};
use crate::tunnel::overlay;
use crate::{conntrack, ipv6, lb, ports};

/// `-EINVAL`, the error of `bpf_fib_lookup` for a flag that the kernel does not support.
const UNSUPPORTED_FLAG: u32 = (-22_i32).cast_unsigned();

/// Returns whether a task's packet is egress traffic. This requires that the task's `interface` allows egress. The
/// destination must also be outside all of these ranges: the interface's subnet, the dataplane's link-local range,
/// 0.0.0.0/8 and 127.0.0.0/8.
#[inline(always)]
pub fn is_egress(packet: &Packet, interface: &TaskInterface) -> bool {
    let within = |net: Be32, mask: Be32| packet.dst.raw() & mask.raw() == net.raw() & mask.raw();
    let first = packet.dst.get() >> 24;
    interface.flags & EGRESS != 0
        && !within(interface.address, interface.mask)
        && !within(OWN_NET.0, OWN_NET.1)
        && first != 0
        && first != 127
}

/// Selects the source NAT address for a new egress flow, and stores the address in `rewrite`. [`conntrack::open`]
/// selects the port.
///
/// Rejects the packet if it cannot start a flow, is addressed to the VXLAN port, or has no route.
#[inline(always)]
pub fn translation(
    packet: &Packet,
    key: &FlowKey,
    config: &NodeConfig,
    rewrite: &mut Tuple,
) -> Result<(), Reject> {
    if !packet.can_start_flow() && packet.kind != PacketKind::EchoRequest {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    // Reject UDP packets to the VXLAN port. After source NAT they would carry this node's address, and other nodes
    // trust all tunnel packets from that address.
    if packet.protocol == UDP && packet.tuple.dport == config.data_path_port {
        return Err(Reject::reset(DropReason::ForgedTunnel));
    }
    rewrite.src = Be32::from_raw(egress_source(packet.skb.0, key, 0));
    // Policy would take a destination that has the same handle as the node for the node.
    if rewrite.src != Be32::ZERO && !(packet.is_ipv6() && rewrite.src == key.tuple.dst) {
        Ok(())
    } else if packet.protocol != ICMP && (packet.is_ipv6() || lacks_ipv4(config)) {
        // The client may have an address of the other family to try. Linux ignores an ICMP error that arrives before
        // `connect` has returned, and would wait for a second. It does not report a missing route to a UDP socket.
        Err(Reject::reset(DropReason::NoRoute))
    } else {
        Err(Reject::unreachable(DropReason::NoRoute, NET))
    }
}

/// Returns whether the node reaches other nodes over IPv6. Its number is then its address on the loopback interface.
#[inline(always)]
fn lacks_ipv4(config: &NodeConfig) -> bool {
    config.uplink_ifindex == LOOPBACK_IFINDEX && config.data_path_addr.bytes()[0] == ASSIGNED_NUMBER_PREFIX
}

/// Returns whether `flow` is an egress flow whose source address no longer matches the node's addresses and routes. The
/// caller must then remove the flow. A UDP flow or a ping continues with a new address, and a TCP connection is reset.
///
/// Fails if a TCP connection has no route at all. The flow is kept in that case, because the route may return.
#[inline(always)]
pub fn is_rerouted(packet: &Packet, key: &FlowKey, flow: &Shared<Flow>) -> Result<bool, Reject> {
    if flow.get().kind != Kind::Egress as u8 {
        return Ok(false);
    }
    let source = Be32::from_raw(egress_source(packet.skb.0, key, flow.get().rewrite.src.raw()));
    if source == flow.get().rewrite.src {
        return Ok(false);
    }
    let has_no_route = source == Be32::ZERO || (source == TASK_CLIENT && own_address(packet.dst).is_none());
    if has_no_route && packet.protocol == TCP && !packet.is_syn() {
        return Err(Reject::unreachable(DropReason::NoRoute, NET));
    }
    Ok(true)
}

/// Returns the source address for an egress flow. `current` is the flow's present source address, or 0 for a new flow.
/// Both addresses are in network byte order.
///
/// The result is normally one of this node's addresses on the outgoing uplink. It is 0 if the route is not usable. It
/// is [`TASK_CLIENT`] if the destination is the node itself or matches no IPv4 route, because the route lookup reports both
/// cases with the same code. This is a BPF global function, so the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn egress_source(skb: *mut __sk_buff, key: *const FlowKey, current: u32) -> u32 {
    // SAFETY: all callers pass a reference.
    let Some(key) = (unsafe { key.as_ref() }) else {
        return 0;
    };
    // SAFETY: the struct holds only integers, so all zeroes is a valid value.
    let mut fib: FibLookup = unsafe { core::mem::zeroed() };
    next_hop::prepare(&mut fib, Be32::ZERO, key.tuple.dst);
    fib.l4_protocol = key.protocol;
    fib.dport = key.tuple.dport.raw();
    let mut lookup = |flags| {
        // SAFETY: `skb` is the context of the running program, and `FIB_LOOKUP_SIZE` is the size of `fib`.
        unsafe { bpf_fib_lookup(skb.cast(), &raw mut fib, FIB_LOOKUP_SIZE, flags) }.cast_unsigned() as u32
    };
    let mut found = lookup(BPF_FIB_LOOKUP_SKIP_NEIGH | BPF_FIB_LOOKUP_SRC);
    if found == UNSUPPORTED_FLAG {
        // Retry without `BPF_FIB_LOOKUP_SRC`, which was added in Linux 6.7.
        found = lookup(BPF_FIB_LOOKUP_SKIP_NEIGH);
    }
    let is_ipv6 = is_handle(key.tuple.dst);
    match found {
        // The host would report the missing route, but only a few times per second.
        BPF_FIB_LKUP_RET_NOT_FWDED
            if (is_ipv6 || CONFIG.get(0).is_some_and(lacks_ipv4)) && own_address(key.tuple.dst).is_none() =>
        {
            0
        }
        BPF_FIB_LKUP_RET_NOT_FWDED => TASK_CLIENT.raw(),
        // The route lookup failed because forwarding is disabled on its input interface. Keep the current source
        // address, so that existing flows continue.
        BPF_FIB_LKUP_RET_FWD_DISABLED => current,
        BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_FRAG_NEEDED if is_on_uplink(current, fib.ifindex) => {
            current
        }
        BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_FRAG_NEEDED => {
            // SAFETY: the union consists of integers, and an IPv4 address is in its first word.
            let words = unsafe { fib.__bindgen_anon_3.ipv6_src }.map(Be32::from_raw);
            let preferred = if is_ipv6 {
                ipv6::set_node(&Address { words })
            } else {
                words[0]
            };
            if is_on_uplink(preferred.raw(), fib.ifindex) {
                preferred.raw()
            } else if is_ipv6 {
                EGRESS_SOURCES6
                    .lookup(&fib.ifindex)
                    .map_or(0, |source| ipv6::set_node(source).raw())
            } else {
                EGRESS_SOURCES
                    .lookup(&fib.ifindex)
                    .map_or(0, |source| source.raw())
            }
        }
        _ => 0,
    }
}

/// Returns whether egress traffic with the conntrack key `key` would go to this node.
#[inline(always)]
pub fn is_to_host(skb: Skb, key: &FlowKey) -> bool {
    egress_source(skb.0, key, 0) == TASK_CLIENT.raw()
}

/// Returns whether the uplink `ifindex` has `address`, which is in network byte order.
#[inline(always)]
fn is_on_uplink(address: u32, ifindex: u32) -> bool {
    address != 0 && own_address(Be32::from_raw(address)).is_some_and(|own| own.ifindex == ifindex)
}

/// Rewrites the addresses and ports of an egress packet to the tuple `new`, and sends the packet to the uplink or to
/// the host.
#[inline(always)]
pub fn send(
    packet: &mut Packet,
    new: &Tuple,
    interface: &TaskInterface,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    if config.flags & BLOCK_METADATA != 0
        && interface.flags & MAY_USE_METADATA == 0
        && is_metadata(new.dst.raw(), new.dport.get().into()) != 0
    {
        return Err(Reject::reset(DropReason::MetadataBlocked));
    }
    ports::insert(&EGRESS_PORTS, new.sport);
    if new.src == TASK_CLIENT {
        let device = HOST_DEVICE
            .get(0)
            .filter(|ifindex| **ifindex != 0)
            .ok_or(DropReason::NotConfigured)?;
        count(packet.skb, Path::EgressHost);
        nat::rewrite(packet, new)?;
        nat::set_macs(packet.skb, [0; 6], HOST_DEVICE_MAC)?;
        return Ok(Verdict::inject(*device));
    }
    // Apply `mesh.allow` here, because the other node may not recognise the source address after NAT. The caller is 0,
    // because no rule lets a task use a published port.
    let guard = peer_port_policy(
        packet.dst.raw(),
        packet.tuple.dport.raw().into(),
        packet.protocol.into(),
    );
    let role = Role::of_request(packet, true);
    policy::check_caller(packet, guard, 0, role)?;
    let local = own_address(new.src).ok_or(Reject::reset(DropReason::NoRoute))?;
    let mtu = packet.skb.interface_mtu(local.ifindex);
    if packet.is_ipv6() {
        packet.forbid_fragmentation();
    }
    overlay::fits(packet, mtu)?;
    count(packet.skb, Path::EgressOut);
    nat::rewrite(packet, new)?;
    Ok(Verdict::uplink(local.ifindex).with_max_size(mtu))
}

/// Returns 1 if [`is_cloud_metadata`] is true for `address`, which is in network byte order. This is a BPF global
/// function, so the verifier checks its branches only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_metadata(address: u32, port: u32) -> u32 {
    is_cloud_metadata(ipv6::restricted_as(Be32::from_raw(address)), port as u16).into()
}

/// Returns the policy ID of the service with `mesh.allow` that publishes `port` at another node's `address`, or 0.
/// Both are in network byte order. This is a BPF global function, so the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn peer_port_policy(address: u32, port: u32, protocol: u32) -> u64 {
    let (address, port) = (Be32::from_raw(address), Be16::from_raw(port as u16));
    let address = ipv6::behind_handle(address)
        .and_then(Address::embedded)
        .unwrap_or(address);
    let mut key = PublishedKey {
        address,
        port,
        protocol: protocol as u8,
        reserved: 0,
    };
    if let Some(policy) = GUARDED_PORTS.lookup(&key) {
        return *policy;
    }
    if PEERS.get_ptr(address).is_none() && PEER_ADDRESSES.get_ptr(address).is_none() {
        return 0;
    }
    key.address = Be32::ZERO;
    if let Some(policy) = GUARDED_PORTS.lookup(&key) {
        return *policy;
    }
    key.address = Be32::from_raw(u32::MAX);
    key.port = Be16::new(port.get() & !(GUARDED_BLOCK_LEN - 1));
    GUARDED_PORTS.lookup(&key).map_or(0, |policy| *policy)
}

/// Returns the flow's conntrack entry if the packet is a reply on an egress flow, and `None` otherwise.
#[inline(always)]
pub fn find_reply_flow(packet: &mut Packet) -> Option<&'static Shared<Flow>> {
    packet.read_echo(ECHO_REPLY);
    // Skip the lookup if SNAT never assigns this port. A task may also send from its published UDP port, but replies to
    // that port on an uplink are handled by `ingress::receive`.
    if !is_node_port(packet.tuple.dport.get()) && packet.dst != TASK_CLIENT {
        return None;
    }
    join_flow(packet, false).ok()?;
    find(&packet.key()).filter(|flow| flow.get().kind == Kind::Egress as u8)
}

/// Delivers a reply on an egress flow to the task that opened the flow. If the task is gone, the packet is passed to
/// the host's network stack, which rejects it.
#[inline(always)]
pub fn to_task(packet: &mut Packet, flow: &Shared<Flow>) -> Result<Verdict, Reject> {
    let Some(task) = lb::endpoint_by_id(flow.get().backend) else {
        return Ok(Verdict::PASS);
    };
    if packet.has_options() {
        return Err(DropReason::IpOptions.into());
    }
    // If the policy denies the reply, drop it without an RST or ICMP error, because its source address may be spoofed.
    policy::check_egress(
        packet,
        task.policy,
        flow.get().rule,
        packet.dst == TASK_CLIENT,
        Role::Reply,
    )
    .map_err(|_| DropReason::PolicyEgress)?;
    let (key, rewrite) = (packet.key(), flow.get().rewrite);
    conntrack::touch(packet, &key, flow, now());
    count(packet.skb, Path::EgressIn);
    nat::rewrite(packet, &rewrite)?;
    overlay::deliver(packet, task)
}
