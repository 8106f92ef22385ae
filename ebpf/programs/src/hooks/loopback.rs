//! The `loopback_ingress` hook, which lets host processes reach published ports at 127.0.0.1 and at the node's
//! addresses.
//!
//! Such requests never reach an uplink. The hook intercepts them on the loopback interface and handles them like
//! external requests. The replies are injected back into the loopback interface.
//!
//! The hook also runs on the veth pair between the node and its tasks. On `mesh-host`, it intercepts the requests of
//! tasks to published ports before the firewall sees them. On `mesh-host-peer`, it takes the host's replies to tasks.
//!
//! ```text
//! host process -> loopback_ingress -+- published port --> hooks::ingress -> backend
//!                                   +- reply to a task -> reverse NAT ----> task
//!                                   +- otherwise -------> host
//! ```

use mesh_abi::Be32;
use mesh_abi::addressing::{INGRESS_VNI, LOOPBACK, LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::conntrack::Tuple;
use mesh_abi::net::{Frontend, NodeConfig};

use crate::conntrack::ends::join_flow;
use crate::hooks::{egress, ingress};
use crate::lb::host_reply;
use crate::maps::config;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict};
use crate::packet::{Frame, Packet, PacketKind, local_reply, nat, socket};
use crate::scratch;

/// Handles a packet on the loopback interface or the `mesh-host` veth pair. Forwards the packet if it is a request to a
/// published port, or a reply from the host to a task. Passes all other packets to the host.
#[inline(always)]
pub fn from_host(skb: Skb) -> Result<Verdict, Reject> {
    let Ok(config) = config() else {
        return Ok(Verdict::PASS);
    };
    // SAFETY: the program parses only this packet.
    let mut packet = Packet::new(skb, unsafe { scratch::header(INGRESS_VNI) }?);
    let Some(frontend) = requested(&mut packet, config) else {
        if packet.dst != TASK_CLIENT {
            return Ok(Verdict::PASS);
        }
        return match egress::find_reply_flow(&mut packet) {
            Some(flow) => egress::to_task(&mut packet, flow),
            None => Ok(Verdict::PASS),
        };
    };
    if packet.dst == LOOPBACK {
        let from_outside = Tuple {
            src: LOOPBACK_CLIENT,
            dst: config.data_path_addr,
            ..packet.tuple
        };
        nat::rewrite(&mut packet, &from_outside)?;
    }
    join_flow(&packet, false)?;
    let reject = match ingress::receive(&mut packet, frontend, config) {
        Ok(verdict) => return Ok(verdict),
        Err(reject) => reject,
    };
    let source = packet.dst;
    if local_reply::reject(&mut packet, &reject, source) {
        if packet.kind == PacketKind::Other {
            // `local_reply::reject` has turned the request into an ICMP error, which contains a copy of the request's
            // IP header. Mark the packet as `IcmpError`, so that reverse NAT also restores the addresses in that copy.
            packet.kind = PacketKind::IcmpError;
        }
        host_reply::send(&mut packet)
    } else {
        Ok(Verdict::DROP)
    }
}

/// Parses the packet and returns the load balancer frontend of the published port to which the packet is addressed.
/// Returns `None` if there is no such port, or if a host socket would receive the packet.
#[inline(always)]
fn requested(packet: &mut Packet, config: &NodeConfig) -> Option<&'static Frontend> {
    packet
        .read_network(Frame::read(packet.skb).ok()?.ether_type)
        .ok()?;
    packet.read_transport().ok()?;
    if !matches!(packet.kind, PacketKind::Transport | PacketKind::Fragment) || packet.has_options() {
        return None;
    }
    // Do not intercept the packet if only one of its two addresses is 127.0.0.1. Reverse NAT could not restore the
    // other address in the replies.
    let address = match (packet.src == LOOPBACK, packet.dst == LOOPBACK) {
        (true, true) => config.data_path_addr,
        (false, false) if packet.src != Be32::ZERO => packet.dst,
        _ => return None,
    };
    let frontend = ingress::published(&packet.tuple, packet.protocol, address)?;
    if !frontend.is_public() && packet.dst != LOOPBACK {
        return None;
    }
    if socket::has_receiver(packet.skb, &packet.tuple, packet.protocol) {
        None
    } else {
        Some(frontend)
    }
}
