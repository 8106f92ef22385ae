//! Converts dataplane state to API types.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use mesh_api::engine::system::{FlowTable, MapUsage};
use mesh_api::mesh::{Backend, Counters, Flow, Traffic, Vip};
use mesh_convert::time_text;
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use mesh_dataplane::desired::{PROXY_ENDPOINT, Protocol};
use mesh_dataplane::{
    BackendView, FlowCounters, FlowEvent, FlowKind, FlowPath, FlowProtocol, FlowRecord, FlowState, LiveFlow,
    VipView, monotonic_now,
};
use mesh_rpc::clock::now;

/// Converts a node's VIPs and published ports to their API type. `store` supplies the host names of the backends'
/// nodes. A worker has no store, and shows the nodes' addresses.
///
/// `ipv6` holds the IPv6 addresses at which the node serves published ports.
pub fn vips(seen: Vec<VipView>, ipv6: &[Ipv6Addr], store: Option<&Store>) -> Vec<Vip> {
    let mut hostnames = BTreeMap::new();
    for (store, task) in store.iter().flat_map(|store| store.tasks().map(move |task| (store, task))) {
        let Some(node) = task.node else { continue };
        hostnames.extend(task.endpoints.iter().map(|endpoint| (endpoint.id.0, store.hostname(node))));
    }
    let backend = |BackendView { endpoint, task, address, node }| {
        let node = hostnames.get(&endpoint).cloned().or_else(|| node.map(|node| node.to_string()));
        Backend { id: endpoint, address: address.to_string(), task, node: node.unwrap_or_default() }
    };
    let vip = |seen: VipView| Vip {
        ipv6_addresses: ipv6.iter().filter(|_| seen.address.is_none()).map(ToString::to_string).collect(),
        service: seen.service,
        network: seen.network_name,
        vni: seen.network.unwrap_or(0),
        address: seen.address.map(|address| address.to_string()).unwrap_or_default(),
        published_port: seen.port.map_or(0, |(port, _)| port),
        protocol: seen.port.map_or("", |(_, protocol)| protocol_name(protocol)).to_owned(),
        backends: seen.backends.into_iter().map(backend).collect(),
        proxied_ports: seen.proxied,
        hold_seconds: hold_seconds(seen.hold_until),
    };
    seen.into_iter().map(vip).collect()
}

/// Returns the seconds until a hold ends at `deadline`, in `CLOCK_MONOTONIC` nanoseconds, rounded up.
pub fn hold_seconds(deadline: Option<u64>) -> u64 {
    deadline.and_then(mesh_process::clock::time_until).map_or(0, |left| left.as_secs() + 1)
}

/// Converts a tracked flow to its API type.
pub(crate) fn live_flow(seen: LiveFlow) -> Flow {
    Flow {
        time: time_text(now() - Duration::from_nanos(seen.age)),
        state: state_name(seen.state).to_owned(),
        idle: seen.idle,
        rtt: seen.socket.map_or(0, |socket| socket.rtt),
        retransmissions: seen.socket.map(|socket| socket.retransmissions),
        ..flow(seen.path, seen.figures)
    }
}

/// Converts a flow event to its API type. `boot` is the result of [`boot_time`].
pub(crate) fn flow_event(seen: FlowRecord, boot: Timestamp) -> Flow {
    Flow {
        time: time_text(boot + Duration::from_nanos(seen.at)),
        event: event_name(seen.event).to_owned(),
        reason: if let FlowEvent::Dropped(reason) | FlowEvent::Audited(reason) = seen.event {
            reason.to_owned()
        } else {
            String::new()
        },
        label: seen.label.unwrap_or_default().to_owned(),
        ..flow(seen.path, seen.figures)
    }
}

fn flow(path: FlowPath, figures: Option<FlowCounters>) -> Flow {
    Flow {
        sent: figures.map(|it| it.sent),
        received: figures.map(|it| it.received),
        handshake: figures.map_or(0, |it| it.handshake),
        kind: kind_name(path.kind).to_owned(),
        protocol: flow_protocol_name(path.protocol).to_owned(),
        vni: path.network.unwrap_or(0),
        client: path.client.to_string(),
        frontend: path.frontend.to_string(),
        backend: if path.endpoint == PROXY_ENDPOINT { "proxy".to_owned() } else { path.backend.to_string() },
        endpoint: path.endpoint,
        caller: path.caller.unwrap_or_default(),
        caller_task: path.caller_task.unwrap_or_default(),
        task: path.task.unwrap_or_default(),
        service: path.service.unwrap_or_default(),
        ingress_node: path.ingress_node.map(|node| node.to_string()).unwrap_or_default(),
        ..Flow::default()
    }
}

pub(crate) fn state_name(state: FlowState) -> &'static str {
    match state {
        FlowState::Opening => "opening",
        FlowState::Replied => "replied",
        FlowState::Established => "established",
        FlowState::Closing => "closing",
        FlowState::Refused => "refused",
    }
}

pub(crate) fn event_name(event: FlowEvent) -> &'static str {
    match event {
        FlowEvent::New => "new",
        FlowEvent::Closed => "closed",
        FlowEvent::Refused => "refused",
        FlowEvent::Dropped(_) => "dropped",
        FlowEvent::Audited(_) => "audited",
    }
}

pub(crate) fn kind_name(kind: FlowKind) -> &'static str {
    match kind {
        FlowKind::Vip => "vip",
        FlowKind::Direct => "direct",
        FlowKind::Published => "published",
        FlowKind::Egress => "egress",
    }
}

pub(crate) fn flow_protocol_name(protocol: FlowProtocol) -> &'static str {
    match protocol {
        FlowProtocol::Tcp => "tcp",
        FlowProtocol::Udp => "udp",
        FlowProtocol::Icmp => "icmp",
        FlowProtocol::Other => "other",
    }
}

pub(crate) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    }
}

/// Returns the wall-clock time at which `CLOCK_MONOTONIC` was 0. Two calls differ slightly, so the events of one list
/// must share one result to stay in order.
pub(crate) fn boot_time() -> Timestamp {
    now() - Duration::from_nanos(monotonic_now())
}

/// Converts the dataplane's counters to their API type. The DNS counters are left empty.
pub fn counters(seen: mesh_dataplane::Counters) -> Counters {
    let traffic =
        |traffic: mesh_dataplane::Traffic| Traffic { packets: traffic.packets, bytes: traffic.bytes };
    Counters {
        paths: seen.paths.into_iter().map(|(name, seen)| (name.to_owned(), traffic(seen))).collect(),
        drops: seen.drops.into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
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
