//! Finds the owner of a client's TCP connection. The owner is the node that runs the connection's backend.
//!
//! The node that receives a client's packet may have no conntrack entry for the connection, for example after an
//! eviction. That node then tunnels the packet to one candidate node after another. The candidates are the other nodes
//! with a task of the service, including draining tasks. Each candidate either accepts the packet or sends it back.
//!
//! The search works with any balancing method, and even if the service has changed since the connection was opened. The
//! search is rate-limited, because every spoofed packet would otherwise cause a query to every candidate.

use mesh_abi::Be32;
use mesh_abi::addressing::{INGRESS_VNI, TASK_CLIENT, UNKNOWN_MARK, mac_of, marked_mac};
use mesh_abi::allowance::Table;
use mesh_abi::conntrack::{Flow, FlowKey, Kind, SECOND, SEEKING_OWNER, State};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, Frontend, NodeConfig};

use crate::conntrack::flow_cache;
use crate::conntrack::tables::find;
use crate::lb::{endpoint_by_id, hashed, uplinks};
use crate::maps::{BACKEND_SLICES, REQUEST_FLOWS, SEARCH_RATE};
use crate::packet::buffer::Buffer;
use crate::packet::next_hop::LOOPBACK_IFINDEX;
use crate::packet::skb::now;
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Header, Packet, PacketKind, nat};
use crate::shared::{Lookup, Shared, store};
use crate::tunnel::{encryption, overlay};
use crate::{allowances, ipv6, scratch};

/// Rate limit for queries. A query is a packet that this node tunnels to another node to find the backend of an unknown
/// connection. The limit applies to a counter that decays over time ([`mesh_abi::conntrack::RequestRate`]), so it
/// allows about 7,600 queries per second on average.
const MAX_QUERIES: u32 = 1 << 16;

/// The value that [`seek_owner`] returns instead of an endpoint ID when the search for a connection's backend exceeds
/// its rate limit.
const RATE_LIMITED: u32 = u32::MAX;

/// Searches other nodes for the backend of a connection that is missing from this node's conntrack table. The nodes are
/// tried one at a time. Returns an endpoint that identifies the next node to try, or `None` if the packet should be
/// load-balanced instead.
///
/// If the search exceeds its rate limit, the result depends on how `frontend` balances connections:
///
/// - If `frontend` always selects backends by hash, the function fails with `NoFlow`, because the backend that the hash
///   selects was already tried.
/// - Otherwise the function returns `None`, and the caller selects a backend by hash.
#[inline(always)]
pub fn next_owner(
    packet: &Packet,
    key: &FlowKey,
    frontend: &Frontend,
) -> Result<Option<&'static Endpoint>, DropReason> {
    // These packets come from a host process or a local task. The conntrack entry of such a local connection is kept
    // until the connection ends, so there is no need to ask other nodes which backend the connection uses.
    if packet.skb.ifindex() == LOOPBACK_IFINDEX || packet.src == TASK_CLIENT {
        return Ok(None);
    }
    match seek_owner(packet.header, key, frontend) {
        RATE_LIMITED if frontend.is_hashed() => Err(DropReason::NoFlow),
        0 | RATE_LIMITED => Ok(None),
        id => Ok(endpoint_by_id(id)),
    }
}

/// Selects the next node to query for the backend of an unknown connection. This BPF global function implements
/// [`next_owner`].
///
/// Returns the ID of an endpoint on the selected node. Returns 0 if there is no node to query, or [`RATE_LIMITED`] if
/// the rate limit prevents a query.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn seek_owner(header: *const Header, key: *const FlowKey, frontend: *const Frontend) -> u32 {
    // SAFETY: the pointers are valid, because the only caller, `next_owner`, creates them from references.
    let (Some(header), Some(key)) = (unsafe { header.as_ref() }, unsafe { key.as_ref() }) else {
        return 0;
    };
    // SAFETY: `frontend` is valid, because the only caller, `next_owner`, creates it from a reference.
    let Some(frontend) = (unsafe { frontend.as_ref() }) else {
        return 0;
    };
    let mut index = 0;
    if let Some(flow) = search_entry(key) {
        if !header.is_syn() && endpoint_by_id(flow.get().backend).is_some() {
            store!(flow, seen = now());
            return flow.get().backend;
        }
        // Choose the next node to query in the search for this connection's backend. If `backend` is 0, the previous
        // node did not have the backend, and `number` holds the index of the next node. Otherwise restart at index 0,
        // because the list of nodes may have changed.
        index = if flow.get().backend == 0 {
            flow.get().number
        } else {
            0
        };
        let _ = REQUEST_FLOWS.remove(key);
    }
    if header.is_mid_stream() && index < u32::from(frontend.owners) {
        query_owner(key, frontend, index).unwrap_or(RATE_LIMITED)
    } else {
        0
    }
}

/// Advances the search for a connection's backend to the candidate task at `index` in the frontend's list. Records the
/// candidate in conntrack and returns its endpoint ID. Returns `None` if recording fails, for example because searches
/// exceed their rate limit.
#[inline(always)]
fn query_owner(key: &FlowKey, frontend: &Frontend, index: u32) -> Option<u32> {
    let task = *BACKEND_SLICES.get(frontend.offset + frontend.count + index)?;
    record_query(key, frontend, index, task).map(|()| task)
}

/// Saves the progress of the search for the task that serves the connection `key`. The progress is stored in a
/// conntrack entry. Returns `None` if the rate limit for searches is exceeded or the entry cannot be inserted.
///
/// `index` is the position of the current candidate in the frontend's list of candidate tasks. `task` is the
/// candidate's endpoint ID, or 0 if no packet has been sent to the candidate yet.
#[inline(always)]
fn record_query(key: &FlowKey, frontend: &Frontend, index: u32, task: u32) -> Option<()> {
    if !allowances::take(Table::Searches, ipv6::client(key.tuple.src)) {
        return None;
    }
    let now = now();
    let rate = SEARCH_RATE.get(0)?;
    rate.update(|rate| rate.count(now));
    if rate.get().opened > MAX_QUERIES {
        store!(rate, opened = MAX_QUERIES);
        return None;
    }
    let flow = &scratch::get().ok()?.flow;
    flow.set(Flow {
        flags: SEEKING_OWNER,
        number: index,
        ..Flow::remote(key, task, frontend.service, now)
    });
    crate::conntrack::ends::set_ends(key, flow);
    allowances::admit_flow(key, flow);
    REQUEST_FLOWS.insert(key, flow, 0).ok()
}

#[inline(always)]
fn search_entry(key: &FlowKey) -> Option<&'static Shared<Flow>> {
    REQUEST_FLOWS
        .lookup(key)
        .filter(|flow| flow.get().flags & SEEKING_OWNER != 0)
}

/// Returns whether the packet belongs to a TCP connection whose backend runs on this node.
#[inline(always)]
pub fn owns(packet: &Packet) -> bool {
    find(&packet.key()).is_some_and(|flow| {
        flow.get().kind == Kind::Published as u8 && flow.get().matches_segment(packet.seq, packet.ack)
    })
}

/// Sends the packet back to `node` to signal that the connection's backend is not on this node. Fails if the packet is
/// not a mid-stream TCP segment.
#[inline(always)]
pub fn disown(packet: &Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    if !packet.is_mid_stream() {
        return Err(DropReason::NoFlow.into());
    }
    count(packet.skb, Path::NotOwned);
    nat::set_macs(
        packet.skb,
        mac_of(config.data_path_addr),
        marked_mac(UNKNOWN_MARK, 0),
    )?;
    let mtu = overlay::tunnel_mtu(node, config);
    overlay::encapsulate(
        packet,
        INGRESS_VNI,
        node,
        mtu,
        encryption::arrival_flags(packet.skb),
        config,
    )
}

/// Handles a client's packet that the peer `node` has sent back, because that peer does not run the connection's
/// backend.
///
/// The packet is injected on the uplink again, so that it is forwarded to the next node that might run the backend.
/// Fails if this node did not send the connection's packets to `node`, or if the packet is not a mid-stream TCP
/// segment. Also fails if a new search cannot be recorded, or if no uplink leads to the client.
#[inline(always)]
pub fn disowned(packet: &Packet, frontend: &Frontend, node: Be32) -> Result<Verdict, Reject> {
    if !packet.is_mid_stream() || note_refusal(&packet.key(), frontend, node.raw()) != 0 {
        return Err(DropReason::NoFlow.into());
    }
    let uplink = uplinks::to_client(packet.skb, packet.src, packet.dst).ok_or(DropReason::NoRoute)?;
    flow_cache::forget(&flow_cache::key(packet, flow_cache::uplink_origin(uplink)));
    Ok(Verdict::inject(uplink))
}

/// Records that the backend of the connection `key` is not on `node`. The search for the backend then continues with
/// the next node. This is a BPF global function.
///
/// `node` must be either the node that the search is currently querying, or the node of the backend that the
/// connection's hash selects. Returns 0 on success, and 1 in these cases:
///
/// - `node` is neither of those nodes.
/// - The search needs a new conntrack entry, and the entry cannot be created.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_refusal(key: *const FlowKey, frontend: *const Frontend, node: u32) -> i32 {
    // SAFETY: the pointers are valid, because the only caller, `disowned`, creates them from references.
    let (Some(key), Some(frontend)) = (unsafe { key.as_ref() }, unsafe { frontend.as_ref() }) else {
        return 1;
    };
    let is_there = |task: &Endpoint| task.node.raw() == node;
    if let Some(flow) =
        search_entry(key).filter(|flow| endpoint_by_id(flow.get().backend).is_some_and(is_there))
    {
        store!(flow, backend = 0, number = flow.get().number + 1);
        return 0;
    }
    if !hashed::backend(frontend, key).is_some_and(is_there) {
        return 1;
    }
    i32::from(find(key).is_none() && record_query(key, frontend, 0, 0).is_none())
}

/// Reroutes a connection's replies through `node`, after the client's packets have started to enter the cluster at that
/// node.
///
/// A malicious peer could abuse this to divert the replies. The route therefore changes only if the packet's sequence
/// and acknowledgement numbers are within the TCP window. At most one attempt per second is allowed. Fails if the
/// change is refused.
#[inline(always)]
pub fn follow_client(packet: &Packet, flow: &Shared<Flow>, node: Be32) -> Result<(), DropReason> {
    // Do not reroute the replies if this packet is an ICMP error. The error may come from any router, so it does not
    // show at which node the client's own packets enter the cluster.
    let stays = flow.get().node == node || packet.kind == PacketKind::IcmpError;
    if stays || move_flow(packet.header, flow, node.raw()) == 0 {
        Ok(())
    } else {
        Err(DropReason::TunnelMark)
    }
}

/// Reroutes the flow's replies through `node` if the TCP segment in `header` passes the checks that [`follow_client`]
/// describes. Stores `node` in both of the flow's conntrack entries. Returns 0 on success, and 1 if the change is
/// refused.
///
/// This is a BPF global function, which only `follow_client` calls.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn move_flow(header: *const Header, flow: *const Shared<Flow>, node: u32) -> i32 {
    // SAFETY: `header` and `flow` are valid, because the only caller, `follow_client`, creates both pointers from
    // references.
    let (Some(header), Some(flow)) = (unsafe { header.as_ref() }, unsafe { flow.as_ref() }) else {
        return 1;
    };
    let is_open = flow.get().kind == Kind::Published as u8 && flow.get().state == State::Established as u8;
    let now = now();
    if !is_open || !header.is_mid_stream() || now.saturating_sub(flow.get().seen) < SECOND {
        return 1;
    }
    store!(flow, seen = now);
    if !flow.get().is_in_window(header.seq) {
        return 1;
    }
    let Some(other) =
        find(&flow.get().partner(header.protocol)).filter(|other| other.get().is_in_window(header.ack))
    else {
        return 1;
    };
    store!(flow, node = Be32::from_raw(node));
    store!(other, node = Be32::from_raw(node));
    0
}
