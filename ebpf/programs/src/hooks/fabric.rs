//! The lab's fabric: ways between bridge ports that are cut or lose packets.

use mesh_abi::drop::DropReason;
use mesh_abi::net::{FABRIC_CUT, FabricKey};

use crate::maps::FABRIC;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, random};
use crate::packet::verdict::{Reject, Verdict};
use crate::shared::Lookup;

/// At the egress of a bridge port.
#[inline(always)]
pub fn cross(skb: Skb) -> Result<Verdict, Reject> {
    let way = FabricKey { from: skb.ingress_ifindex(), to: skb.ifindex() };
    match FABRIC.lookup(way) {
        Some(loss) if *loss >= FABRIC_CUT => Err(DropReason::FabricCut.into()),
        Some(loss) if random() % FABRIC_CUT < *loss => Err(DropReason::FabricLoss.into()),
        _ => Ok(Verdict::PASS),
    }
}
