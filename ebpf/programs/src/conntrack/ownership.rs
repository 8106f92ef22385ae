//! Keeps track of which task has opened a flow. Network policy needs this to tell replies from requests.

use aya_ebpf::bindings::{BPF_ANY, BPF_NOEXIST};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, INBOUND, Kind, SECOND, UDP};
use mesh_abi::net::EndpointKey;

use crate::allowances;
use crate::conntrack::tables::{find, mirror, opening};
use crate::conntrack::{forget, new_flow};
use crate::maps::{ENDPOINTS, FLOWS, FLOWS_OPENING};
use crate::shared::{Lookup, Shared, store};

/// Looks up the conntrack entry for a packet from the endpoint `sender`. If the address of either side now belongs to
/// another task, removes the flow and returns `None`, because network policy allowed the flow only for the previous
/// task.
#[inline(always)]
pub fn find_for_sender(key: &FlowKey, sender: u32) -> Option<&'static Shared<Flow>> {
    let flow = find(key)?;
    if is_inherited(key, flow, sender) {
        forget(key, flow);
        return None;
    }
    Some(flow)
}

/// Returns whether the client address or the server address of `flow` now belongs to a different task.
#[inline(never)]
fn is_inherited(key: &FlowKey, flow: &Shared<Flow>, sender: u32) -> bool {
    let opener = flow.get().opener;
    if flow.get().direction == Direction::Forward as u8 {
        return opener != 0 && opener != sender;
    }
    let address = if flow.get().kind == Kind::FromProxy as u8 {
        key.tuple.dst
    } else {
        flow.get().rewrite.dst
    };
    let client = EndpointKey {
        vni: key.vni,
        address,
    };
    flow.get().backend != sender
        || (opener != 0 && ENDPOINTS.lookup(client).is_some_and(|client| client.id != opener))
}

/// Recreates the reply-direction conntrack entry of a task's UDP flow if it has been evicted. `flow` is the surviving
/// entry for the request direction.
#[inline(never)]
pub fn restore_reply_entry(key: &FlowKey, flow: &Shared<Flow>) {
    let partner = flow.get().partner(UDP);
    if FLOWS_OPENING.get_ptr(&partner).is_none()
        && FLOWS.get_ptr(&partner).is_none()
        && let Some(mirrored) = mirror(key, flow)
    {
        let _ = FLOWS_OPENING.insert(&partner, mirrored, u64::from(BPF_NOEXIST));
    }
}

/// Creates the conntrack entries for a UDP flow from the remote endpoint `opener` to the local endpoint `backend`.
/// Without these entries, the local task's first reply would look like the start of a new flow. Network policy would
/// then treat the remote task's datagrams as replies.
#[inline(always)]
pub fn remember_inbound(key: &FlowKey, opener: u32, backend: u32, now: u64) {
    insert_inbound(key, opener, backend, now);
}

/// Implements [`remember_inbound`] as a BPF global function. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn insert_inbound(key: *const FlowKey, opener: u32, backend: u32, now: u64) -> i32 {
    // SAFETY: the only caller, `remember_inbound`, passes a reference.
    let (Some(key), Ok(flow)) = (unsafe { key.as_ref() }, new_flow()) else {
        return 1;
    };
    store!(
        flow,
        rewrite = key.tuple,
        partner_vni = key.vni,
        backend = backend,
        kind = Kind::Direct as u8
    );
    store!(
        flow,
        flags = INBOUND,
        opener = opener,
        seen = now,
        created = (now / SECOND) as u32
    );
    allowances::admit_flow(key, flow);
    let Some(mirrored) = mirror(key, flow) else {
        return 1;
    };
    let map = opening(Kind::Direct as u8);
    let partner = flow.get().partner(UDP);
    // Entries of an earlier flow in `FLOWS` would hide the new entries.
    let _ = FLOWS.remove(key);
    let _ = FLOWS.remove(&partner);
    let inserted = map.insert(&partner, mirrored, u64::from(BPF_ANY));
    i32::from(inserted.is_err() || map.insert(key, flow, u64::from(BPF_ANY)).is_err())
}
