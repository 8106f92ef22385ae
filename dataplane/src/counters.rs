//! Counters maintained by the eBPF programs and by this process.

use std::collections::BTreeMap;

use aya::maps::PerCpuArray;
use mesh_abi::counter::{Count, Path};
use mesh_abi::drop::DropReason;
use mesh_abi::map;
use serde::Serialize;

use crate::bpf::pins::{BpfMapError, Pins};

/// Packet and byte counts for one forwarding path, such as from task to task or into the VXLAN tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// Number of packets. A GSO packet counts as one.
    pub packets: u64,
    /// Number of bytes, including Ethernet headers.
    pub bytes: u64,
}

/// Dataplane counters. `paths` and `drops` are stored in pinned maps and survive a restart of meshd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Traffic per forwarding path, keyed by the name of the `mesh_abi::counter::Path`.
    pub paths: BTreeMap<&'static str, Traffic>,
    /// Dropped packets per reason, keyed by the name of the `mesh_abi::drop::DropReason`.
    pub drops: BTreeMap<&'static str, u64>,
    /// Number of repairs since meshd started. A repair reverts a change that another process made to the dataplane's
    /// interfaces, programs or maps.
    pub healed: u64,
    /// Number of expired conntrack entries deleted since meshd started.
    pub flows_expired: u64,
}

impl Counters {
    /// Returns the number of flow event records that the eBPF programs could not send to the daemon because the ring
    /// buffer was full.
    pub fn records_lost(&self) -> u64 {
        self.paths
            .get(Path::RecordLost.name())
            .map_or(0, |traffic| traffic.packets)
    }
}

/// Reads the per-CPU counters of the eBPF programs and sums them.
pub(crate) fn read_counters(pins: &Pins) -> Result<Counters, BpfMapError> {
    let mut counters = Counters::default();
    let paths: PerCpuArray<_, Count> = pins.open(map::COUNTERS)?;
    for path in Path::ALL {
        let values = paths
            .get(&(*path as u32), 0)
            .map_err(BpfMapError::new("read", map::COUNTERS))?;
        let sum = values.iter().fold(Traffic::default(), |sum, count| Traffic {
            packets: sum.packets.wrapping_add(count.packets),
            bytes: sum.bytes.wrapping_add(count.bytes),
        });
        counters.paths.insert(path.name(), sum);
    }
    let drops: PerCpuArray<_, u64> = pins.open(map::DROPS)?;
    for reason in DropReason::ALL {
        let values = drops
            .get(&(*reason as u32), 0)
            .map_err(BpfMapError::new("read", map::DROPS))?;
        let sum = values.iter().fold(0_u64, |sum, count| sum.wrapping_add(*count));
        counters.drops.insert(reason.name(), sum);
    }
    Ok(counters)
}
