//! Corrects the per-backend connection counts used by least-connections load balancing. The eBPF programs miss
//! connections that end without a FIN or RST, and connections opened before counting started for a backend.

use std::collections::BTreeMap;

use mesh_abi::conntrack::{Flow, FlowKey, State, TCP};
use mesh_abi::map;

use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};

/// New counts for the backends in the `CONNECTIONS` map.
pub struct Recount {
    map: Hash<u32, u32>,
    counts: BTreeMap<u32, u32>,
}

impl Recount {
    /// Starts the count of each backend at 0. Fails if the map cannot be read.
    pub fn start(pins: &Pins) -> Result<Self, BpfMapError> {
        let map = Hash::open(pins, map::CONNECTIONS)?;
        let counts = map
            .read_all::<Vec<_>>()?
            .into_iter()
            .map(|(backend, _)| (backend, 0))
            .collect();
        Ok(Self { map, counts })
    }

    /// Counts the forward entry of a flow if the flow is an established connection.
    pub fn add(&mut self, key: &FlowKey, flow: &Flow) {
        if key.protocol == TCP && flow.state == State::Established as u8 {
            self.counts.entry(flow.backend).and_modify(|count| *count += 1);
        }
    }

    /// Replaces the counts in the map. Fails if the map cannot be written.
    ///
    /// This overwrites the changes that the eBPF programs have made during the count, until the next recount.
    pub fn write(mut self) -> Result<(), BpfMapError> {
        self.counts
            .into_iter()
            .try_for_each(|(backend, count)| match count {
                0 => self.map.remove(&backend),
                _ => self.map.insert(backend, count),
            })
    }
}
