//! Load balancing: selection of a backend for each flow to a VIP or published port.

pub mod backend_choice;
pub mod hashed;
pub mod hold;
pub mod host_reply;
pub mod ingress_reply;
pub mod kept_addresses;
pub mod owner_search;
pub mod steering;
pub mod uplinks;

use mesh_abi::balancing::{HASH, ROUND_ROBIN};
use mesh_abi::conntrack::{Flow, FlowKey, SECOND, STRAY_REPLY, State, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{DRAINING, Endpoint, Frontend};

use crate::maps::{ENDPOINTS_BY_ID, REQUEST_RATE};
use crate::packet::Packet;
use crate::packet::verdict::{Reject, count};
use crate::shared::{Lookup, Shared};
use crate::{conntrack, edges};

const OPENING: u8 = State::Opening as u8;
const REPLIED: u8 = State::Replied as u8;
const CLOSING: u8 = State::Closing as u8;
/// Seconds for which a handshake keeps a backend that has answered. They cover the SYN-ACK's first three
/// retransmissions. After that, the backend may be unable to complete the handshake.
const ANSWER_LIFETIME: u64 = 10;

/// The load balancing method to use for a VIP or published port that does not specify its own.
#[derive(Clone, Copy)]
#[repr(u16)]
pub enum Balance {
    /// Selects the backends in round-robin order.
    RoundRobin = ROUND_ROBIN,
    /// Selects by a hash of the tuple, so that a flow keeps its backend even if its conntrack entry is evicted.
    Hash = HASH,
}

impl Balance {
    /// Returns the default balancing method for a packet that a client sends to a published port. `reopened` means that
    /// the packet starts a new flow with the same addresses and ports as an existing flow.
    ///
    /// A SYN is balanced by round robin in two cases:
    ///
    /// - The rate of new client flows is low.
    /// - `reopened` is set. The previous backend may not have responded, and a hash would select it again.
    ///
    /// All other packets are balanced by a hash of the flow. A hashed flow keeps its backend even if its conntrack
    /// entry is evicted.
    #[inline(always)]
    pub fn of_request(packet: &Packet, reopened: bool, now: u64) -> Self {
        if !packet.is_syn() {
            return Self::Hash;
        }
        if reopened {
            return Self::RoundRobin;
        }
        match REQUEST_RATE.get(0) {
            Some(rate) if rate.get().is_high(now) => Self::Hash,
            _ => Self::RoundRobin,
        }
    }
}

/// Selects a backend for a new flow to `frontend`, which is a VIP or published port. Uses the frontend's own balancing
/// method, or `balance` if it has none. Returns `None` if no backend is available.
#[inline(always)]
pub fn select_backend(frontend: &Frontend, key: &FlowKey, balance: Balance) -> Option<&'static Endpoint> {
    endpoint_by_id(backend_choice::choose(frontend, key, balance as u16))
}

/// Returns the backend of an existing flow, for a packet from the side that opened the flow.
///
/// If the flow needs a new backend, this removes its conntrack entries and returns `None`. There are three such cases:
///
/// - The packet starts a new connection with the same addresses and ports.
/// - The backend no longer exists.
/// - The backend is draining, and `must_rebalance` returns `true`.
///
/// A repeated SYN that the backend has answered starts no new connection if `has_same_path` is set. This means that it
/// entered the cluster at the same node as before, which has not chosen another backend.
///
/// Fails if the backend no longer exists and the packet cannot start a new flow.
#[inline(always)]
pub fn backend_of_flow(
    packet: &Packet,
    key: &FlowKey,
    flow: &Shared<Flow>,
    has_same_path: bool,
    now: u64,
) -> Result<Option<&'static Endpoint>, Reject> {
    match endpoint_by_id(flow.get().backend) {
        Some(backend) if flow.get().service != 0 && must_rebalance(packet, flow, backend) => {}
        Some(backend) if has_same_path && is_answered(packet, flow, backend, now) => {
            return Ok(Some(backend));
        }
        Some(backend) if !conntrack::reopens(packet, key, flow, now) => return Ok(Some(backend)),
        None if !packet.can_start_flow() => return Err(Reject::reset(DropReason::BackendGone)),
        _ => {}
    }
    count(packet.skb, Path::Reopened);
    if packet.is_syn() {
        edges::count_packet(packet, key, flow);
    }
    conntrack::forget(key, flow);
    Ok(None)
}

/// Returns whether `packet` repeats a SYN that a serving `backend` has answered. The SYN-ACK or its retransmission may
/// be on its way to the client, whose ACK any other backend would reset.
#[inline(always)]
fn is_answered(packet: &Packet, flow: &Shared<Flow>, backend: &Endpoint, now: u64) -> bool {
    flow.get().state == REPLIED
        && flow.get().flags & STRAY_REPLY == 0
        && flow.get().service != 0
        && backend.flags & DRAINING == 0
        && packet.is_syn()
        && now / SECOND < u64::from(flow.get().created) + ANSWER_LIFETIME
}

/// Returns whether a flow must move to another backend because `backend` is draining. A UDP flow moves immediately. A
/// TCP flow moves only when a SYN arrives and the flow's conntrack state is `OPENING` or `CLOSING`.
#[inline(always)]
fn must_rebalance(packet: &Packet, flow: &Shared<Flow>, backend: &Endpoint) -> bool {
    backend.flags & DRAINING != 0
        && packet.can_start_flow()
        && (packet.protocol == UDP || matches!(flow.get().state, OPENING | CLOSING))
}

#[inline(always)]
pub fn endpoint_by_id(id: u32) -> Option<&'static Endpoint> {
    ENDPOINTS_BY_ID.lookup(id)
}
