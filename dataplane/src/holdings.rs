//! How much the dataplane holds.

use std::os::fd::{AsFd, AsRawFd};

use aya::maps::MapData;
use mesh_abi::map;

use crate::desired::{DesiredState, Location};

/// How much the dataplane holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holdings {
    /// Virtual addresses,
    pub vips: u64,
    /// and their backends that take new flows, counted for each.
    pub vip_backends: u64,
    /// Published ports,
    pub published_ports: u64,
    /// and their backends.
    pub published_backends: u64,
    /// Endpoints of tasks on this node.
    pub local_endpoints: u64,
    /// Endpoints of tasks on other nodes.
    pub remote_endpoints: u64,
    /// What is remembered of flows.
    pub flow_tables: Vec<FlowTable>,
    /// Bytes of the kernel's memory that its BPF maps take now.
    pub map_bytes: u64,
}

/// How full a table of flows is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowTable {
    /// `established`, `opening` or `requests`, as in [`crate::FlowCapacity`].
    pub name: &'static str,
    /// Entries; a flow has two.
    pub entries: u64,
    /// Entries that it has room for.
    pub limit: u64,
}

impl FlowTable {
    /// What the table in this map is called.
    pub(crate) fn name_of(map: &str) -> &'static str {
        match map {
            map::FLOWS => "established",
            map::REQUEST_FLOWS => "requests",
            _ => "opening",
        }
    }
}

impl Holdings {
    /// What a state stands for.
    pub(crate) fn new(state: Option<&DesiredState>, flow_tables: Vec<FlowTable>) -> Self {
        let Some(state) = state else { return Self { flow_tables, ..Self::default() } };
        let is_local = |location: &Location| matches!(location, Location::Local(_));
        let local = state.endpoints.values().filter(|endpoint| is_local(&endpoint.location)).count();
        Self {
            vips: state.vips.len() as u64,
            vip_backends: state.vips.iter().map(|vip| vip.backends.len() as u64).sum(),
            published_ports: state.published.len() as u64,
            published_backends: state.published.iter().map(|port| port.backends.len() as u64).sum(),
            local_endpoints: local as u64,
            remote_endpoints: (state.endpoints.len() - local) as u64,
            flow_tables,
            map_bytes: 0,
        }
    }
}

/// Bytes that the kernel says the map with this number takes (`proc_pid_fdinfo(5)`).
pub(crate) fn map_bytes(id: u32) -> Option<u64> {
    let map = MapData::from_id(id).ok()?;
    let told = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd())).ok()?;
    told.lines().find_map(|line| line.strip_prefix("memlock:")?.trim().parse().ok())
}
