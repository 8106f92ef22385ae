//! Replies of published ports to processes of the node itself, which asked over the loopback interface.

use mesh_abi::Be32;
use mesh_abi::addressing::{LOOPBACK, LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::conntrack::Tuple;
use mesh_abi::counter::Path;

use crate::lb::uplinks::own_address;
use crate::packet::next_hop::LOOPBACK_IFINDEX;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Packet, nat};

/// Whether a reply is for a process of this node.
#[inline(always)]
pub fn is_own_client(address: Be32) -> bool {
    matches!(address, LOOPBACK_CLIENT | TASK_CLIENT) || own_address(address).is_some()
}

/// A reply to a process of this node, as if it came over the loopback interface.
#[inline(always)]
pub fn send(packet: &mut Packet) -> Result<Verdict, Reject> {
    if packet.dst == LOOPBACK_CLIENT {
        let as_asked = Tuple { src: LOOPBACK, dst: LOOPBACK, ..packet.tuple };
        nat::rewrite(packet, &as_asked)?;
    }
    count(packet.skb, Path::ReplyInject);
    nat::set_macs(packet.skb, [0; 6], [0; 6])?;
    Ok(Verdict::inject(LOOPBACK_IFINDEX))
}
