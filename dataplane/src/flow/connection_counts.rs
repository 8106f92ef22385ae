//! Puts the counts of backends' connections right: the programs miss those that end without a word, and those from before a
//! backend was counted.

use std::collections::BTreeMap;

use aya::maps::{HashMap, MapData, MapError};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, State};
use mesh_abi::map;

use crate::bpf::maps::{insert, read_all, remove};
use crate::bpf::pins::{BpfMapError, Pins};
use crate::bpf::sys::walk;

/// Counts anew. Where no service is balanced by its connections, no flow is read.
pub fn recount(pins: &Pins) -> Result<(), BpfMapError> {
    let mut counted: HashMap<MapData, u32, u32> = pins.hash(map::CONNECTIONS)?;
    let mut counts: BTreeMap<u32, u32> = read_all(&counted, map::CONNECTIONS)?;
    if counts.is_empty() {
        return Ok(());
    }
    for count in counts.values_mut() {
        *count = 0;
    }
    walk(&pins.hash(map::FLOWS)?, |_: FlowKey, flow: Flow| {
        if flow.state == State::Established as u8 && flow.direction == Direction::Forward as u8 {
            counts.entry(flow.backend).and_modify(|count| *count += 1);
        }
        true
    })
    .map_err(|error| BpfMapError::new("read", map::FLOWS)(MapError::IoError(error)))?;
    counts.into_iter().try_for_each(|(backend, count)| match count {
        0 => remove(&mut counted, map::CONNECTIONS, &backend),
        _ => insert(&mut counted, map::CONNECTIONS, backend, count),
    })
}
