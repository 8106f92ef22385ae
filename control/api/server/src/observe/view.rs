//! Converts dataplane state to API types.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use mesh_api::engine::system::{FlowTable, MapUsage};
use mesh_api::mesh::{Backend, Counters, Traffic, Vip};
use mesh_core::store::Store;
use mesh_dataplane::desired::Protocol;
use mesh_dataplane::{BackendView, VipView};
use mesh_node_service::network::backends::hold_seconds;

/// Converts a node's VIPs and published ports to their API type. `store` supplies the host names of the backends'
/// nodes. A worker has no store, and shows the nodes' addresses.
///
/// `ipv6` holds the IPv6 addresses at which the node serves published ports.
pub fn vips(seen: Vec<VipView>, ipv6: &[Ipv6Addr], store: Option<&Store>) -> Vec<Vip> {
    let mut hostnames = BTreeMap::new();
    for (store, task) in store
        .iter()
        .flat_map(|store| store.tasks().map(move |task| (store, task)))
    {
        let Some(node) = task.node else { continue };
        hostnames.extend(
            task.endpoints
                .iter()
                .map(|endpoint| (endpoint.id.0, store.hostname(node))),
        );
    }
    let backend = |BackendView {
                       endpoint,
                       task,
                       address,
                       node,
                   }| {
        let node = hostnames
            .get(&endpoint)
            .cloned()
            .or_else(|| node.map(|node| node.to_string()));
        Backend {
            id: endpoint,
            address: address.to_string(),
            task,
            node: node.unwrap_or_default(),
        }
    };
    let vip = |seen: VipView| Vip {
        ipv6_addresses: ipv6
            .iter()
            .filter(|_| seen.address.is_none())
            .map(ToString::to_string)
            .collect(),
        service: seen.service,
        network: seen.network_name,
        vni: seen.network.unwrap_or(0),
        address: seen.address.map_or_default(|address| address.to_string()),
        published_port: seen.port.map_or(0, |(port, _)| port),
        protocol: seen
            .port
            .map_or("", |(_, protocol)| protocol_name(protocol))
            .to_owned(),
        backends: seen.backends.into_iter().map(backend).collect(),
        proxied_ports: seen.proxied,
        hold_seconds: hold_seconds(seen.hold_until),
    };
    seen.into_iter().map(vip).collect()
}

pub(crate) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    }
}

/// Converts the dataplane's counters to their API type. The DNS counters are left empty.
pub fn counters(seen: mesh_dataplane::Counters) -> Counters {
    let traffic = |traffic: mesh_dataplane::Traffic| Traffic {
        packets: traffic.packets,
        bytes: traffic.bytes,
    };
    Counters {
        paths: seen
            .paths
            .into_iter()
            .map(|(name, seen)| (name.to_owned(), traffic(seen)))
            .collect(),
        drops: seen
            .drops
            .into_iter()
            .map(|(name, count)| (name.to_owned(), count))
            .collect(),
        healed: seen.healed,
        flows_expired: seen.flows_expired,
        dns: BTreeMap::new(),
    }
}

/// Converts the dataplane's map usage to its API type.
pub fn map_usage(seen: &mesh_dataplane::MapUsage) -> MapUsage {
    let table = |table: &mesh_dataplane::FlowTable| FlowTable {
        name: table.name.to_owned(),
        entries: table.entries,
        limit: table.limit,
    };
    MapUsage {
        vips: seen.vips,
        vip_backends: seen.vip_backends,
        published_ports: seen.published_ports,
        published_backends: seen.published_backends,
        local_endpoints: seen.local_endpoints,
        remote_endpoints: seen.remote_endpoints,
        flow_tables: seen.flow_tables.iter().map(table).collect(),
        map_bytes: seen.map_bytes,
    }
}
