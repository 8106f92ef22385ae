//! Load balancing: which backend of a virtual address or published port gets a flow.

pub mod backend_choice;
pub mod forwarded_ports;
pub mod hashed;
pub mod host_reply;
pub mod ingress_reply;
pub mod kept_addresses;
pub mod owner_search;
pub mod uplinks;

use mesh_abi::balancing::{HASH, ROUND_ROBIN};
use mesh_abi::conntrack::{Flow, FlowKey, State, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{DRAINING, Endpoint, Frontend};

use crate::conntrack;
use crate::maps::{ENDPOINTS_BY_ID, REQUEST_RATE};
use crate::packet::Packet;
use crate::packet::verdict::{Reject, count};
use crate::shared::{Lookup, Shared};

const OPENING: u8 = State::Opening as u8;
const CLOSING: u8 = State::Closing as u8;

/// How a backend is selected.
#[derive(Clone, Copy)]
#[repr(u16)]
pub enum Balance {
    /// One after the other.
    RoundRobin = ROUND_ROBIN,
    /// By a hash of the tuple, the same for each packet: flows that may be forgotten find their backend again.
    Hash = HASH,
}

impl Balance {
    /// How a client's packet finds its backend when its flow is not known, or begins anew. Connections take turns while
    /// they are few, and when the backend that they had does not answer. What proves nothing, or comes in crowds, may be
    /// forgotten at any time.
    #[inline(always)]
    pub fn of_request(packet: &Packet, anew: bool, now: u64) -> Self {
        if !packet.is_syn() {
            return Self::Hash;
        }
        if anew {
            return Self::RoundRobin;
        }
        match REQUEST_RATE.get(0) {
            Some(rate) if rate.update(|rate| rate.count(now)) => Self::Hash,
            _ => Self::RoundRobin,
        }
    }
}

/// Selects a backend of the frontend for a flow, as `balance` says unless the frontend has a method; `None` when it has no backend.
#[inline(always)]
pub fn select_backend(frontend: &Frontend, key: &FlowKey, balance: Balance) -> Option<&'static Endpoint> {
    endpoint_by_id(backend_choice::choose(frontend, key, balance as u16))
}

/// The backend of a flow that its opener's packet belongs to. Nothing when the packet starts the flow anew;
/// what was remembered of it is then forgotten.
#[inline(always)]
pub fn backend_of_flow(
    packet: &Packet,
    key: &FlowKey,
    flow: &Shared<Flow>,
    now: u64,
) -> Result<Option<&'static Endpoint>, Reject> {
    match endpoint_by_id(flow.get().backend) {
        Some(backend) if flow.get().service != 0 && must_rebalance(packet, flow, backend) => {}
        Some(backend) if !conntrack::reopens(packet, key, flow, now) => return Ok(Some(backend)),
        None if !packet.starts() => return Err(Reject::reset(DropReason::BackendGone)),
        _ => {}
    }
    count(packet.skb, Path::Reopened);
    conntrack::forget(key, flow);
    Ok(None)
}

/// Whether a balanced flow leaves the backend that it has: one that is draining loses flows of UDP, and connections
/// that it has not answered or that seem to be over.
#[inline(always)]
fn must_rebalance(packet: &Packet, flow: &Shared<Flow>, backend: &Endpoint) -> bool {
    backend.flags & DRAINING != 0
        && packet.starts()
        && (packet.protocol == UDP || matches!(flow.get().state, OPENING | CLOSING))
}

/// The endpoint with this id.
#[inline(always)]
pub fn endpoint_by_id(id: u32) -> Option<&'static Endpoint> {
    ENDPOINTS_BY_ID.lookup(id)
}
