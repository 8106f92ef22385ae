//! The lab's fabric: ways between bridge ports that are cut or lose packets.

use mesh_abi::{
    drop::DropReason,
    net::{FABRIC_CUT, FabricKey},
};

use crate::{
    maps::FABRIC,
    packet::{
        buffer::Buffer,
        skb::{Skb, random},
        verdict::{Reject, Verdict},
    },
    shared::Lookup,
};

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
