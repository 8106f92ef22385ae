//! Published ports for the node's own processes: at 127.0.0.1 and at the node's addresses, as everybody else has them.
//!
//! Such a request never leaves the loopback interface by itself. It is taken from there and treated like one from
//! outside; its replies are brought back there.

use mesh_abi::addressing::{INGRESS_VNI, LOOPBACK, LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::conntrack::Tuple;
use mesh_abi::net::{Frontend, NodeConfig};

use crate::hooks::{egress, ingress};
use crate::lb::host_reply;
use crate::maps::config;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict};
use crate::packet::{ETH_IPV4, Frame, Header, Packet, PacketKind, local_reply, nat, socket};

/// At the loopback interface. What is no request for a published port, and no answer to a task, goes on.
#[inline(always)]
pub fn from_host(skb: Skb) -> Result<Verdict, Reject> {
    let Ok(config) = config() else { return Ok(Verdict::PASS) };
    let mut header = Header::new(INGRESS_VNI);
    let mut packet = Packet::new(skb, &mut header);
    let Some(frontend) = requested(&mut packet, config) else {
        return match egress::answered(&mut packet) {
            Some(flow) if packet.dst == TASK_CLIENT => egress::to_task(&mut packet, flow),
            _ => Ok(Verdict::PASS),
        };
    };
    if packet.dst == LOOPBACK {
        let from_outside = Tuple { src: LOOPBACK_CLIENT, dst: config.data_path_addr, ..packet.tuple };
        nat::rewrite(&mut packet, &from_outside)?;
    }
    let reject = match ingress::receive(&mut packet, frontend, config) {
        Ok(verdict) => return Ok(verdict),
        Err(reject) => reject,
    };
    let source = packet.dst;
    if local_reply::reject(&mut packet, &reject, source) {
        if packet.kind == PacketKind::Other {
            // The error is about a packet that was rewritten, and is rewritten back inside too.
            packet.kind = PacketKind::IcmpError;
        }
        host_reply::send(&mut packet)
    } else {
        Ok(Verdict::DROP)
    }
}

/// The published port that the packet asks for, unless a socket of the node has it.
#[inline(always)]
fn requested(packet: &mut Packet, config: &NodeConfig) -> Option<&'static Frontend> {
    if Frame::read(packet.skb).ok()?.ether_type != ETH_IPV4 {
        return None;
    }
    packet.read_ip().ok()?;
    packet.read_transport().ok()?;
    if !matches!(packet.kind, PacketKind::Transport | PacketKind::Fragment) || packet.has_options() {
        return None;
    }
    // Other addresses of 127.0.0.0/8 are for the node's own use, and replies could not tell them apart.
    let address = match (packet.src == LOOPBACK, packet.dst == LOOPBACK) {
        (true, true) => config.data_path_addr,
        (false, false) => packet.dst,
        _ => return None,
    };
    let frontend = ingress::published(&packet.tuple, packet.protocol, address)?;
    if socket::takes(packet.skb, &packet.tuple, packet.protocol) { None } else { Some(frontend) }
}
