//! Addresses that tasks have given up: a new TCP connection to one goes to the task's service.

use mesh_abi::Be32;
use mesh_abi::conntrack::{Flow, State};
use mesh_abi::drop::DropReason;
use mesh_abi::kept::{GIVEN_UP, KeptAddress};
use mesh_abi::net::{EndpointKey, Frontend};

use crate::maps::{KEPT_ADDRESSES, VIPS};
use crate::packet::Packet;
use crate::packet::verdict::Reject;
use crate::shared::{Lookup, Shared};

/// The frontend that takes a SYN to a given-up address; nothing for all other packets. A task of the same service is
/// refused: members of a cluster know each other by address, and a dead one must look dead.
#[inline(always)]
pub fn frontend(packet: &Packet) -> Result<Option<&'static Frontend>, Reject> {
    let Some(kept) = given_up(packet) else { return Ok(None) };
    if entry(packet.vni, packet.src).is_some_and(|sender| sender.frontend == kept.frontend) {
        return Err(Reject::reset(DropReason::NoEndpoint));
    }
    Ok(VIPS.lookup(&kept.frontend))
}

/// Whether the packet is a SYN to a given-up address with the ports of an earlier connection that nobody saw end, as when
/// its task's node has died. It must not follow that one.
#[inline(always)]
pub fn supersedes(packet: &Packet, flow: &Shared<Flow>) -> bool {
    flow.get().state == State::Established as u8 && given_up(packet).is_some()
}

/// The entry of a SYN's destination, if that is given up.
#[inline(always)]
fn given_up(packet: &Packet) -> Option<&'static KeptAddress> {
    if !packet.is_syn() {
        return None;
    }
    entry(packet.vni, packet.dst).filter(|kept| kept.flags & GIVEN_UP != 0)
}

#[inline(always)]
fn entry(vni: u32, address: Be32) -> Option<&'static KeptAddress> {
    KEPT_ADDRESSES.lookup(EndpointKey { vni, address })
}
