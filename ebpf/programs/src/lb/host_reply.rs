//! Delivers replies to host processes that have connected to a published port over the loopback interface.

use mesh_abi::Be32;
use mesh_abi::addressing::{LOOPBACK, LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::conntrack::Tuple;
use mesh_abi::counter::Path;

use crate::lb::uplinks::own_address;
use crate::packet::next_hop::LOOPBACK_IFINDEX;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Packet, nat};

/// Returns whether `address` belongs to a client on this node, so that replies must be delivered to the local network
/// stack.
#[inline(always)]
pub fn is_own_client(address: Be32) -> bool {
    matches!(address, LOOPBACK_CLIENT | TASK_CLIENT) || own_address(address).is_some()
}

/// Delivers a reply to a host process by injecting it into the loopback interface.
#[inline(always)]
pub fn send(packet: &mut Packet) -> Result<Verdict, Reject> {
    if packet.dst == LOOPBACK_CLIENT {
        let loopback_tuple = Tuple {
            src: LOOPBACK,
            dst: LOOPBACK,
            ..packet.tuple
        };
        nat::rewrite(packet, &loopback_tuple)?;
    }
    count(packet.skb, Path::ReplyInject);
    nat::set_macs(packet.skb, [0; 6], [0; 6])?;
    Ok(Verdict::inject(LOOPBACK_IFINDEX))
}
