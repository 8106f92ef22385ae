//! Corrects the per-backend connection counts used by least-connections load balancing. The eBPF programs miss
//! connections that end without a FIN or RST, and connections opened before counting started for a backend.

use std::collections::BTreeMap;

use mesh_abi::conntrack::{Direction, Flow, FlowKey, State, TCP};
use mesh_abi::map;

use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};

/// Recomputes the per-backend connection counts in the `CONNECTIONS` map from the established conntrack entries. Does
/// nothing if that map is empty.
pub fn recount(pins: &Pins) -> Result<(), BpfMapError> {
    let mut counted = Hash::open(pins, map::CONNECTIONS)?;
    let mut counts: BTreeMap<u32, u32> = counted.read_all()?;
    if counts.is_empty() {
        return Ok(());
    }
    for count in counts.values_mut() {
        *count = 0;
    }
    Hash::open(pins, map::FLOWS)?.walk(|key: FlowKey, flow: Flow| {
        if key.protocol == TCP
            && flow.state == State::Established as u8
            && flow.direction == Direction::Forward as u8
        {
            counts.entry(flow.backend).and_modify(|count| *count += 1);
        }
        true
    })?;
    counts.into_iter().try_for_each(|(backend, count)| match count {
        0 => counted.remove(&backend),
        _ => counted.insert(backend, count),
    })
}
