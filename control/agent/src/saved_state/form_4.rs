//! The form before the present one, so that an upgraded node serves on before any manager speaks. Its services said nothing
//! of balancing and kept no addresses. Fields have no names on disk: a tuple reads as the struct did.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh_core::assignment::{
    AssignmentSet, ClusterSettings, EndpointView, NetworkView, NodeRoleSpec, PublishedView, ServiceView,
};
use mesh_core::balancing::Balancing;
use mesh_core::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_core::object::{EndpointId, Task};

use super::{SavedState, SavedTask};

/// Begins such a file.
pub const MAGIC: &[u8] = b"meshvw4\n";

type State = (Set, u64, BTreeMap<TaskId, SavedTask>, Option<Ipv4Addr>);

/// Ends in the lengths of secrets and configs, which are never written down.
type Set = (
    BTreeMap<TaskId, Task>,
    ClusterSettings,
    NodeRoleSpec,
    BTreeMap<NodeId, SocketAddr>,
    Arc<BTreeMap<NodeId, IpAddr>>,
    BTreeMap<NetworkId, NetworkView>,
    BTreeMap<EndpointId, EndpointView>,
    BTreeMap<ServiceId, Service>,
    [u8; 2],
);

type Service =
    (String, u64, bool, BTreeMap<NetworkId, IpAddr>, BTreeMap<NetworkId, Vec<String>>, Vec<PublishedView>);

/// The same in the present form.
pub fn upgrade((set, version, tasks, last_dns_client): State) -> SavedState {
    SavedState { set: assignments(set), version, tasks, last_dns_client }
}

fn assignments(
    (tasks, settings, role_spec, managers, peers, networks, endpoints, services, _): Set,
) -> AssignmentSet {
    let services = services.into_iter().map(|(id, old)| (id, service(old))).collect();
    AssignmentSet {
        tasks,
        settings,
        role_spec,
        managers,
        peers,
        networks,
        endpoints,
        services,
        ..AssignmentSet::default()
    }
}

fn service((name, created, publish_not_ready, vips, aliases, published): Service) -> ServiceView {
    ServiceView {
        name,
        created,
        balancing: Balancing::default(),
        keeps_addresses: false,
        publish_not_ready,
        vips,
        aliases,
        published,
    }
}
