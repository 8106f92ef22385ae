//! Replaces the address of a node behind NAT with its number in the published-port traffic that it forwards.
//!
//! Nodes at different sites can have the same private address. Without this translation, the backend's node would
//! confuse their flows with each other, and with requests to its own address.

use mesh_abi::addressing::{LOOPBACK_CLIENT, REPLY_MARK, UNKNOWN_MARK};
use mesh_abi::drop::DropReason;
use mesh_abi::encryption::ASSIGNED_NUMBER_PREFIX;
use mesh_abi::net::NodeConfig;

use crate::maps::EGRESS_SOURCES;
use crate::packet::{Packet, nat};
use crate::shared::Lookup;

/// Translates a request that this node is about to forward, or a packet that has come back with the marker `mark`.
#[inline(always)]
pub fn translate(packet: &mut Packet, mark: u8, config: &NodeConfig) -> Result<(), DropReason> {
    if config.data_path_addr.bytes()[0] != ASSIGNED_NUMBER_PREFIX {
        return Ok(());
    }
    let Some(&address) = EGRESS_SOURCES.lookup(&config.uplink_ifindex) else {
        return Ok(());
    };
    let (mut new, number) = (packet.tuple, config.data_path_addr);
    match mark {
        // A request to 127.0.0.1 has had the number as its destination from the start.
        REPLY_MARK if new.src == number && new.dst != LOOPBACK_CLIENT => new.src = address,
        UNKNOWN_MARK if new.dst == number => new.dst = address,
        REPLY_MARK | UNKNOWN_MARK => {}
        _ if new.dst == address => new.dst = number,
        _ => {}
    }
    nat::rewrite(packet, &new)
}
