//! Lists the flows in the conntrack maps.

use aya::maps::{Array, MapData};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, INBOUND, REFUSED, SECOND, idle_limit};
use mesh_abi::map;
use mesh_abi::meter::{self, Meter};

use super::{FlowCounters, FlowPath, FlowState, LiveFlow};
use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::reconciler::Applied;

/// Returns up to `limit` flows from the conntrack maps, in map iteration order. Skips flows for which the predicate
/// `wanted` returns `false`.
pub fn live_flows(
    pins: &Pins,
    applied: &Applied,
    now: u64,
    limit: usize,
    wanted: impl Fn(&LiveFlow) -> bool,
) -> Result<Vec<LiveFlow>, BpfMapError> {
    let meters = pins.open(map::METERS)?;
    let mut flows = Vec::new();
    for name in map::FLOW_MAPS {
        Hash::open(pins, name)?.walk(|key: FlowKey, flow: Flow| {
            if flows.len() < limit {
                let found = read(&key, &flow, applied, now).filter(&wanted);
                flows.extend(found.map(|live| LiveFlow {
                    figures: read_counters(&meters, meter::tag(&key, &flow)),
                    ..live
                }));
            }
            flows.len() < limit
        })?;
    }
    Ok(flows)
}

/// Converts the conntrack entry for a flow's original direction into a `LiveFlow`. Returns `None` for reply-direction
/// entries and expired entries. Also returns `None` for flows that another node reports: those forwarded to a remote
/// backend, and those from a remote task.
fn read(key: &FlowKey, flow: &Flow, applied: &Applied, now: u64) -> Option<LiveFlow> {
    let idle = now.saturating_sub(flow.seen);
    if flow.direction != Direction::Forward as u8
        || flow.flags & INBOUND != 0
        || idle > idle_limit(key.protocol, flow.state, flow.flags)
    {
        return None;
    }
    let path = FlowPath {
        protocol: super::protocol(key.protocol)?,
        kind: super::kind(flow.kind)?,
        network: super::network(key.vni),
        client: super::source(&key.tuple),
        frontend: super::destination(&key.tuple),
        backend: super::destination(&flow.rewrite),
        endpoint: flow.backend,
        service: applied.services.name(flow.service).map(str::to_owned),
        task: None,
        caller: None,
        caller_task: None,
        ingress_node: super::node(flow.node),
    };
    let age = now.saturating_sub(u64::from(flow.created) * SECOND);
    let state = if flow.flags & REFUSED == 0 { super::state(flow.state)? } else { FlowState::Refused };
    Some(LiveFlow {
        path: path.without_aliases(applied, flow.opener, &flow.rewrite)?.with_names(
            applied,
            flow.opener,
            flow.backend,
        ),
        figures: None,
        state,
        age,
        idle,
    })
}

fn read_counters(meters: &Array<MapData, Meter>, tag: u32) -> Option<FlowCounters> {
    let own = |slot| meters.get(&slot, 0).ok().filter(|meter| meter.tag == tag);
    meter::slots(tag).into_iter().find_map(own).map(|meter| FlowCounters::new(meter.bytes, meter.handshake))
}
