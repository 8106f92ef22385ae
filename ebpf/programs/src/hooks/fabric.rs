//! The `fabric` hook, which simulates partitions and packet loss between the ports of the lab's bridge.
//!
//! ```text
//! bridge port -> fabric -+- link is cut ---> drop
//!                        +- link is lossy -> drop at random
//!                        +- otherwise -----> destination port
//! ```

use mesh_abi::drop::DropReason;
use mesh_abi::net::{FABRIC_CUT, FabricKey};

use crate::maps::FABRIC;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, random};
use crate::packet::verdict::{Reject, Verdict};
use crate::shared::Lookup;

/// Simulates packet loss on the test lab's bridge. Drops the packet with the probability that is configured for its
/// pair of ingress and egress ports, and passes it otherwise.
#[inline(always)]
pub fn cross(skb: Skb) -> Result<Verdict, Reject> {
    let link = FabricKey {
        from: skb.ingress_ifindex(),
        to: skb.ifindex(),
    };
    match FABRIC.lookup(link) {
        Some(loss) if *loss >= FABRIC_CUT => Err(DropReason::FabricCut.into()),
        Some(loss) if random() % FABRIC_CUT < *loss => Err(DropReason::FabricLoss.into()),
        _ => Ok(Verdict::PASS),
    }
}
