//! The slow path of the `proxy_egress` hook, which handles the packets that the request proxy sends
//! (`mesh_abi::proxy`). The hook does not trust the proxy.
//!
//! ```text
//! proxy -> proxy_egress -+- reply to a caller --> check policy, reverse NAT -> caller
//!                        +- outbound alias -----> check target and policy, NAT -> local task or tunnel
//!                        +- otherwise ----------> drop, or reject with RST
//! ```

use mesh_abi::addressing::mac_number;
use mesh_abi::conntrack::{Flow, FlowKey, Kind, TCP, Tuple};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, TaskInterface};
use mesh_abi::proxy::{OUTBOUND_ALIASES, PROXY_GATEWAY, PROXY_VNI, ProxyTarget};
use mesh_abi::{Be16, Be32};

use crate::conntrack::{self, flow_cache, tables};
use crate::lb::{self, steering};
use crate::maps::{PROXY_TARGETS, TASK_INTERFACES, config};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_IPV4, Frame, Packet, local_reply, nat};
use crate::policy::{self, Role};
use crate::scratch;
use crate::shared::{Lookup, Shared, store};
use crate::tunnel::overlay;

/// Forwards or rejects a frame from the proxy, which may send only plain TCP segments.
#[inline(always)]
pub fn from_proxy(skb: Skb) -> Result<Verdict, Reject> {
    flow_cache::start_slow_path()?;
    let frame = Frame::read(skb)?;
    if frame.ether_type != ETH_IPV4 {
        return Err(DropReason::EtherType.into());
    }
    let mac = Be32::new(mac_number(frame.smac));
    // SAFETY: the program parses only this packet.
    let mut packet = Packet::new(skb, unsafe { scratch::header(PROXY_VNI) }?);
    packet.read_ip()?;
    if packet.protocol != TCP || packet.has_options() || packet.is_fragment() {
        return Err(DropReason::Protocol.into());
    }
    packet.read_transport()?;
    flow_cache::note_arrival(&packet, flow_cache::from_task(skb.ifindex()), mac)?;
    let key = packet.key();
    let sent = match tables::find(&key) {
        Some(flow) if flow.get().kind == Kind::ToProxy as u8 => to_caller(&mut packet, &key, flow),
        flow => to_backend(&mut packet, &key, flow),
    };
    match sent {
        Ok(verdict) => {
            flow_cache::cache_verdict(&packet, &verdict);
            Ok(verdict)
        }
        // Both ends of the veth pair have the same MAC address, so the reply needs no other.
        Err(reject) if local_reply::reject(&mut packet, &reject, PROXY_GATEWAY) => {
            Ok(Verdict::task(skb.ifindex()))
        }
        Err(_) => Ok(Verdict::DROP),
    }
}

/// Delivers a reply to the task that has opened `flow`.
#[inline(always)]
fn to_caller(packet: &mut Packet, key: &FlowKey, flow: &Shared<Flow>) -> Result<Verdict, Reject> {
    if packet.is_syn() {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    let caller = lb::endpoint_by_id(flow.get().opener).ok_or(Reject::reset(DropReason::NoEndpoint))?;
    let rewrite = flow.get().rewrite;
    if steering::denying_policy(caller.vni, rewrite.src, rewrite.sport, caller.id) != 0 {
        return Err(Reject::reset(DropReason::PolicyAllow));
    }
    conntrack::touch(packet, key, flow, now());
    nat::rewrite(packet, &rewrite)?;
    count(packet.skb, Path::Local);
    overlay::deliver(packet, caller)
}

/// Forwards a packet as the caller whose outbound alias is the packet's source address.
#[inline(always)]
fn to_backend(packet: &mut Packet, key: &FlowKey, flow: Option<&Shared<Flow>>) -> Result<Verdict, Reject> {
    let caller = packet
        .src
        .get()
        .checked_sub(OUTBOUND_ALIASES)
        .and_then(|index| TASK_INTERFACES.lookup(index));
    let caller = caller.ok_or(Reject::reset(DropReason::NoFlow))?;
    packet.sender = caller.endpoint;
    let (rewrite, backend);
    if let Some(flow) = flow
        && let Some(known) = lb::backend_of_flow(packet, key, flow, true, now())?
    {
        check_policy(packet, caller, known)?;
        (rewrite, backend) = (flow.get().rewrite, known);
        conntrack::touch(packet, key, flow, now());
    } else {
        (rewrite, backend) = start(packet, key, caller)?;
    }
    let config = config()?;
    if backend.ifindex == 0 {
        // Check the MTU before NAT, so that the ICMP error quotes the packet as the proxy sent it.
        overlay::fits(packet, overlay::tunnel_mtu(backend.node, config))?;
    }
    nat::clamp_mss(packet, || caller.mtu)?;
    nat::rewrite(packet, &rewrite)?;
    overlay::forward(packet, caller.flags, backend, config)
}

/// Opens a flow to a proxied port of a task. Returns the addresses and ports after NAT, and the task.
#[inline(always)]
fn start(
    packet: &mut Packet,
    key: &FlowKey,
    caller: &TaskInterface,
) -> Result<(Tuple, &'static Endpoint), Reject> {
    if !packet.is_syn() {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    let backend = overlay::endpoint(caller.vni, packet.dst).filter(|it| is_target(it, key.tuple.dport));
    let backend = backend.ok_or(Reject::reset(DropReason::NoEndpoint))?;
    check_policy(packet, caller, backend)?;
    let flow = conntrack::new_flow()?;
    let src = if backend.id == caller.endpoint {
        caller.gateway
    } else {
        caller.address
    };
    store!(
        flow,
        rewrite = Tuple { src, ..key.tuple },
        partner_vni = caller.vni,
        backend = backend.id
    );
    store!(flow, kind = Kind::FromProxy as u8, opener = caller.endpoint);
    conntrack::open(packet, key, flow, now())?;
    Ok((flow.get().rewrite, backend))
}

#[inline(never)]
fn is_target(task: &Endpoint, port: Be16) -> bool {
    PROXY_TARGETS
        .get_ptr(&ProxyTarget {
            service: task.service,
            vni: task.vni,
            port,
            reserved: 0,
        })
        .is_some()
}

/// Applies the `mesh.allow` of a local backend. The header has the caller's real address meanwhile, for the flow record
/// of audit mode.
#[inline(always)]
fn check_policy(packet: &mut Packet, caller: &TaskInterface, backend: &Endpoint) -> Result<(), Reject> {
    (packet.vni, packet.tuple.src) = (caller.vni, caller.address);
    let role = Role::of_request(packet, true);
    let checked = policy::check_caller(packet, backend.policy, caller.endpoint, role);
    (packet.vni, packet.tuple.src) = (PROXY_VNI, packet.src);
    checked
}
