//! Converts dataplane state to API types, using a manager's store to resolve numeric IDs to names.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_api::engine::system::{FlowTable, MapUsage};
use mesh_api::mesh::{Backend, Counters, Flow, Traffic, Vip};
use mesh_convert::time_text;
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use mesh_dataplane::desired::Protocol;
use mesh_dataplane::{
    BackendView, FlowCounters, FlowEvent, FlowKind, FlowPath, FlowRecord, FlowState, LiveFlow, VipView,
    monotonic_now,
};
use mesh_rpc::clock::now;

/// A lookup table from dataplane IDs to the names of networks, tasks and nodes. It is empty on a worker, which has no
/// store.
#[derive(Default)]
pub struct Names {
    networks: BTreeMap<u32, String>,
    /// The task name and the host name of the task's node, keyed by the dataplane's endpoint ID.
    endpoints: BTreeMap<u32, (String, String)>,
}

impl Names {
    /// Collects the names of the networks, tasks and nodes in `store`. The result is empty if `store` is `None`.
    pub fn read(store: Option<&Store>) -> Self {
        let mut names = Self::default();
        let Some(store) = store else { return names };
        for network in store.networks() {
            names.networks.insert(network.vni.0, network.spec.name.to_string());
        }
        for task in store.tasks() {
            let node = task.node.and_then(|node| store.node(node));
            let node = node.map(|node| node.description.hostname.clone()).unwrap_or_default();
            for endpoint in &task.endpoints {
                names.endpoints.insert(endpoint.id.0, (task.name(), node.clone()));
            }
        }
        names
    }

    /// Converts a VIP or published port to its API type.
    pub fn vip(&self, seen: VipView) -> Vip {
        let (port, protocol) = match seen.port {
            Some((port, protocol)) => (port, protocol_name(protocol).to_owned()),
            None => (0, String::new()),
        };
        let vni = seen.network.unwrap_or(0);
        Vip {
            service: seen.service,
            network: self.networks.get(&vni).cloned().unwrap_or_default(),
            vni,
            address: seen.address.map(|address| address.to_string()).unwrap_or_default(),
            published_port: port,
            protocol,
            backends: seen.backends.iter().map(|backend| self.backend(backend)).collect(),
        }
    }

    fn backend(&self, seen: &BackendView) -> Backend {
        let (task, node) = self.endpoints.get(&seen.endpoint).cloned().unwrap_or_default();
        let address = || seen.node.map(|node| node.to_string()).unwrap_or_default();
        Backend {
            id: seen.endpoint,
            address: seen.address.to_string(),
            task,
            node: if node.is_empty() { address() } else { node },
        }
    }

    /// Converts a tracked flow to its API type.
    pub fn live_flow(&self, seen: LiveFlow) -> Flow {
        Flow {
            time: time_text(now() - Duration::from_nanos(seen.age)),
            state: state_name(seen.state).to_owned(),
            idle: seen.idle,
            ..self.path(seen.path, seen.figures)
        }
    }

    /// Converts a flow event to its API type.
    pub fn flow_event(&self, seen: FlowRecord) -> Flow {
        Flow {
            time: time_text(wall_clock(seen.at)),
            event: event_name(seen.event).to_owned(),
            reason: if let FlowEvent::Dropped(reason) | FlowEvent::Audited(reason) = seen.event {
                reason.to_owned()
            } else {
                String::new()
            },
            label: seen.label.unwrap_or_default().to_owned(),
            caller: seen.caller.unwrap_or_default(),
            ..self.path(seen.path, seen.figures)
        }
    }

    /// Returns the name of the task that owns an endpoint, or an empty string if it is unknown.
    pub fn task(&self, endpoint: u32) -> String {
        self.endpoints.get(&endpoint).map(|(task, _)| task.clone()).unwrap_or_default()
    }

    fn path(&self, path: FlowPath, figures: Option<FlowCounters>) -> Flow {
        Flow {
            sent: figures.map(|it| it.sent),
            received: figures.map(|it| it.received),
            handshake: figures.map_or(0, |it| it.handshake),
            kind: kind_name(path.kind).to_owned(),
            protocol: protocol_name(path.protocol).to_owned(),
            vni: path.network.unwrap_or(0),
            client: path.client.to_string(),
            frontend: path.frontend.to_string(),
            backend: path.backend.to_string(),
            endpoint: path.endpoint,
            task: self.task(path.endpoint),
            service: path.service.unwrap_or_default(),
            ingress_node: path.ingress_node.map(|node| node.to_string()).unwrap_or_default(),
            ..Flow::default()
        }
    }
}

/// A cache of the [`Names`] lookup table. Building the table visits every task, so it is rebuilt only when the store
/// changes.
#[derive(Default)]
pub struct NameCache {
    /// The store's Raft log index at the time that `names` was built.
    index: Option<u64>,
    names: Names,
}

impl NameCache {
    /// Returns the table that maps IDs to the names in `store`. Rebuilds the table if the store has changed since the
    /// last call.
    pub fn of(&mut self, store: Option<&Store>) -> &Names {
        let index = store.map(Store::index);
        if self.index != index {
            *self = Self { index, names: Names::read(store) };
        }
        &self.names
    }
}

pub(crate) fn state_name(state: FlowState) -> &'static str {
    match state {
        FlowState::Opening => "opening",
        FlowState::Replied => "replied",
        FlowState::Established => "established",
        FlowState::Closing => "closing",
    }
}

pub(crate) fn event_name(event: FlowEvent) -> &'static str {
    match event {
        FlowEvent::New => "new",
        FlowEvent::Closed => "closed",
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

pub(crate) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    }
}

/// Converts a `CLOCK_MONOTONIC` time in nanoseconds to wall-clock time.
fn wall_clock(at: u64) -> Timestamp {
    now() - Duration::from_nanos(monotonic_now().saturating_sub(at))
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

#[cfg(test)]
mod tests {
    use mesh_core::testing::{VirtualCluster, service_spec};

    use super::*;

    #[test]
    fn name_cache_is_rebuilt_only_if_store_has_changed() {
        let mut cluster = VirtualCluster::new(1, 1);
        cluster.create_service(service_spec("web", 1)).unwrap();
        cluster.run_for(Duration::from_secs(2));
        let mut latest = NameCache::default();
        assert!(latest.of(None).networks.is_empty());
        assert!(!latest.of(Some(&cluster.store)).networks.is_empty());
        // Check that the name cache is not rebuilt while the store is unchanged. Clear the cached networks first,
        // because a rebuild would bring them back.
        latest.names.networks.clear();
        assert!(latest.of(Some(&cluster.store)).networks.is_empty());
        cluster.create_service(service_spec("db", 1)).unwrap();
        assert!(!latest.of(Some(&cluster.store)).networks.is_empty());
    }
}
