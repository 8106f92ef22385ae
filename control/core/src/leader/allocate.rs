//! Allocation of subnets, IP addresses, VNIs, endpoint IDs and published ports.
//!
//! Each allocation is a pure function of one store state. If two allocations from the same state pick the same address,
//! VNI, endpoint ID or ingress port, the store's uniqueness checks (`store/integrity.rs`) reject the second
//! transaction.

mod address;
mod allocator;
mod gateway_network;
mod port;
pub(crate) mod service_endpoint;
mod subnet;
mod task_endpoints;
#[cfg(test)]
mod tests;

use address::vips;
pub(crate) use address::{address_count, next_address, usable_addresses};
pub(crate) use allocator::Allocator;
use port::published_ports;
pub(crate) use service_endpoint::service_endpoint;
pub(crate) use subnet::{
    check_excludes_node_addresses, check_gateway_overlaps, choose_gateway_subnet, choose_subnet, next_vni,
    overlap, present_nodes, specific_routes,
};
pub(crate) use task_endpoints::task_networks;
use task_endpoints::{AddressError, task_endpoints};
