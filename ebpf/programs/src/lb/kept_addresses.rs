//! Redirects new TCP connections that are addressed to a task that no longer exists. These connections are
//! load-balanced across the backends of that task's service (see `mesh_abi::kept`).

use mesh_abi::Be32;
use mesh_abi::conntrack::{Flow, State};
use mesh_abi::drop::DropReason;
use mesh_abi::kept::{GIVEN_UP, KeptAddress};
use mesh_abi::net::{EndpointKey, Frontend};

use crate::maps::{KEPT_ADDRESSES, VIPS};
use crate::packet::Packet;
use crate::packet::verdict::Reject;
use crate::shared::{Lookup, Shared};

/// If the packet is a SYN to a task that no longer exists, returns the load balancer frontend of that task's service.
/// Returns `None` for all other packets.
///
/// Fails if the sender is a task of the same service. Replicas may identify each other by IP address, so one replica
/// must not answer in place of a dead one.
#[inline(always)]
pub fn frontend(packet: &Packet) -> Result<Option<&'static Frontend>, Reject> {
    let Some(kept) = given_up(packet) else {
        return Ok(None);
    };
    if entry(packet.vni, packet.src).is_some_and(|sender| sender.frontend == kept.frontend) {
        return Err(Reject::reset(DropReason::NoEndpoint));
    }
    Ok(VIPS.lookup(&kept.frontend))
}

/// Returns whether the packet starts a new connection that must replace the conntrack entry `flow`.
///
/// This is the case if `flow` is established and the packet is a SYN to the address of a task that no longer exists.
/// Such stale entries remain after a node failure, for example.
#[inline(always)]
pub fn supersedes(packet: &Packet, flow: &Shared<Flow>) -> bool {
    flow.get().state == State::Established as u8 && given_up(packet).is_some()
}

/// If the packet is a SYN to the address of a former task, returns the `KEPT_ADDRESSES` entry for that address. The
/// entry identifies the task's service.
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
