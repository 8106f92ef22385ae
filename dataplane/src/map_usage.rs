//! Usage statistics of the BPF maps.

use std::os::fd::{AsFd, AsRawFd};

use aya::maps::MapData;
use mesh_abi::map;

use crate::desired::{DesiredState, Location};

/// Entry counts and memory usage of the BPF maps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapUsage {
    /// Number of VIPs.
    pub vips: u64,
    /// Number of active backends, summed over all VIPs.
    pub vip_backends: u64,
    /// Number of published ports.
    pub published_ports: u64,
    /// Number of active backends, summed over all published ports.
    pub published_backends: u64,
    /// Number of endpoints on this node.
    pub local_endpoints: u64,
    /// Number of endpoints on other nodes.
    pub remote_endpoints: u64,
    /// Usage of each conntrack map.
    pub flow_tables: Vec<FlowTable>,
    /// Kernel memory currently used by the BPF maps, in bytes.
    pub map_bytes: u64,
}

/// Usage of one conntrack map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowTable {
    /// Name of the map: `established`, `opening` or `requests`. See [`crate::FlowCapacity`] for the flows that each map
    /// holds.
    pub name: &'static str,
    /// Current number of entries in the map. Each flow uses two entries.
    pub entries: u64,
    /// Maximum number of entries.
    pub limit: u64,
}

impl FlowTable {
    /// Returns the user-facing table name for a conntrack BPF map.
    pub(crate) fn name_of(map: &str) -> &'static str {
        match map {
            map::FLOWS => "established",
            map::REQUEST_FLOWS => "requests",
            _ => "opening",
        }
    }
}

impl MapUsage {
    /// Counts the VIPs, published ports, backends and endpoints in `state`. Leaves `map_bytes` at 0.
    pub(crate) fn new(state: Option<&DesiredState>, flow_tables: Vec<FlowTable>) -> Self {
        let Some(state) = state else {
            return Self {
                flow_tables,
                ..Self::default()
            };
        };
        let is_local = |location: &Location| matches!(location, Location::Local(_));
        let local = state
            .endpoints
            .values()
            .filter(|endpoint| is_local(&endpoint.location))
            .count();
        Self {
            vips: state.vips.len() as u64,
            vip_backends: state.vips.iter().map(|vip| vip.backends.len() as u64).sum(),
            published_ports: state.published.len() as u64,
            published_backends: state
                .published
                .iter()
                .map(|port| port.backends.len() as u64)
                .sum(),
            local_endpoints: (local as u64).saturating_sub(state.request_proxy.into()),
            remote_endpoints: (state.endpoints.len() - local) as u64,
            flow_tables,
            ..Self::default()
        }
    }
}

/// Returns the memory used by the BPF map with this ID, in bytes (`proc_pid_fdinfo(5)`).
pub(crate) fn map_bytes(id: u32) -> Option<u64> {
    let map = MapData::from_id(id).ok()?;
    let fdinfo =
        std::fs::read_to_string(format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd())).ok()?;
    fdinfo
        .lines()
        .find_map(|line| line.strip_prefix("memlock:")?.trim().parse().ok())
}
