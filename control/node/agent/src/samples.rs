//! A sample cluster for tests, with two nodes, two services, two overlay networks and the ingress network.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "test fixtures"
)]

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use mesh_model::assignment::{
    AssignmentSet, ClusterNames, EndpointView, NetworkView, PeerView, PublishedView, ServiceView,
};
use mesh_model::balancing::Balancing;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::object::{
    EndpointId, Expectation, FormerTargets, Meta, Task, TaskEndpoint, TaskState, TaskStatus, Vni,
};
use mesh_model::port::{Port, Protocol, PublishMode};
use mesh_model::spec::{ContainerSpec, DnsConfig, Placement, Resources, RestartPolicy, TaskSpec};
use mesh_model::time::Timestamp;

use crate::host::resolver_config::ResolverConfig;
use crate::network::facts::{LocalFacts, LocalTask, NodeFacts};

pub const HERE: u128 = 1;
pub const THERE: u128 = 2;
pub const INGRESS: u128 = 10;
pub const FRONT: u128 = 11;
pub const BACK: u128 = 12;
pub const WEB: u128 = 20;
pub const DB: u128 = 21;

pub fn net(id: u128) -> NetworkId {
    NetworkId::from_bits(id)
}

pub fn address(third: u8, last: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, third, last).into()
}

pub fn node() -> NodeFacts {
    NodeFacts {
        id: NodeId::from_bits(HERE),
        hostname: "n1".into(),
        data_path_addr: [192, 0, 2, 11].into(),
        uplinks: vec!["eth0".into()],
        path_mtu: 1500,
        manager_addresses: [].into(),
        resolver: ResolverConfig {
            servers: vec![([192, 0, 2, 53], 53).into()],
            search: vec![],
        },
    }
}

/// Returns the state that the agent observes on the sample node. It consists of the node's network settings and a
/// single task with ID 2.
pub fn facts() -> LocalFacts {
    LocalFacts {
        node: node(),
        tasks: [(TaskId::from_bits(2), local())].into(),
        peers: [].into(),
        dead_tunnels: [].into(),
        holds: [].into(),
        withdrawn: [].into(),
        own_withdrawals: mesh_dataplane::Withdrawals::default(),
    }
}

/// Returns task `id` of the service `web`. It has the address `10.0.0.ID` in the ingress network and `10.0.1.ID` in the
/// overlay network `front`.
pub fn task(id: u8, slot: u32) -> Task {
    let endpoint = |subnet_index: u8, network: u128| TaskEndpoint {
        is_late: false,
        is_primary: false,
        id: EndpointId(u32::from(subnet_index) * 100 + u32::from(id)),
        network: net(network),
        address: address(subnet_index, id),
    };
    Task {
        id: TaskId::from_bits(u128::from(id)),
        meta: Meta::default(),
        service: ServiceId::from_bits(WEB),
        service_name: "web".parse().unwrap(),
        spec: Arc::new(TaskSpec {
            container: ContainerSpec {
                image: "mesh/whoami:1".into(),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy::default(),
            placement: Placement::default(),
            networks: Vec::new(),
            force_update: 0,
        }),
        spec_version: 1,
        slot,
        node: Some(NodeId::from_bits(HERE)),
        desired_state: TaskState::Running,
        start_at: Timestamp::ZERO,
        restarts: Vec::new(),
        status: TaskStatus {
            state: TaskState::Assigned,
            timestamp: Timestamp::ZERO,
            message: String::new(),
            err: String::new(),
            cause: None,
            container: None,
        },
        endpoints: vec![endpoint(0, INGRESS), endpoint(1, FRONT)],
        host_ports: Vec::new(),
        running_at: None,
        departure: None,
        generic: std::collections::BTreeMap::new(),
        job_iteration: None,
        monitored: false,
        volumes: Vec::new(),
        stamps: [].into(),
        inherited: None,
        succession: None,
        restart_labels: mesh_model::object::RestartLabels::default(),
        survey: None,
    }
}

fn network(id: u128, name: &str, third: u8) -> (NetworkId, NetworkView) {
    let view = NetworkView {
        name: name.into(),
        vni: Vni(4096 + u32::from(third)),
        subnet: format!("10.0.{third}.0/24").parse().unwrap(),
        gateway: address(third, 1),
        internal: id == BACK,
        ingress: id == INGRESS,
        gateways: [].into(),
        mtu: None,
        encrypted: false,
    };
    (net(id), view)
}

/// Returns a sample endpoint for task `id` on `node`. Its IP address is `10.0.x.y`, where `x` is `subnet_index` and `y`
/// is `id`. See [`task`].
pub fn endpoint(subnet_index: u8, network: u128, id: u8, node: u128) -> (EndpointId, EndpointView) {
    let view = EndpointView {
        network: net(network),
        address: address(subnet_index, id),
        node: NodeId::from_bits(node),
        task: TaskId::from_bits(u128::from(id)),
        task_name: format!("web.{id}.T{id}"),
        hostname: None,
        service: ServiceId::from_bits(WEB),
        node_is_away: false,
        is_failing: false,
        is_encrypted: false,
        expectation: Expectation::None,
        active: true,
        leaves: false,
        spec_version: 1,
    };
    (EndpointId(u32::from(subnet_index) * 100 + u32::from(id)), view)
}

/// Returns the state that the managers assign to the sample node. The service `web` runs task 2 on this node and task 3
/// on the other node. The service `db` has no tasks, and has a VIP in the network `BACK`.
pub fn set() -> AssignmentSet {
    let web = ServiceView {
        translates_ipv6: false,
        stack: String::new(),
        name: "Web".into(),
        created: 1,
        balancing: Balancing::default(),
        keeps_addresses: true,
        publish_not_ready: false,
        routing: Arc::default(),
        requests: mesh_route::RequestOptions::default(),
        callers: None,
        hold: mesh_model::label::DEFAULT_HOLD,
        former_targets: FormerTargets::default(),
        canary: None,
        vips: [(net(INGRESS), address(0, 250)), (net(FRONT), address(1, 250))].into(),
        aliases: [(net(INGRESS), vec![]), (net(FRONT), vec!["WWW".into()])].into(),
        published: vec![PublishedView {
            published: Port::new(8080).unwrap(),
            target: Port::new(80).unwrap(),
            protocol: Protocol::Tcp,
            mode: PublishMode::Ingress,
            loopback_only: false,
            is_closed_database: false,
        }],
        clients: None,
    };
    let db = ServiceView {
        translates_ipv6: false,
        stack: String::new(),
        name: "db".into(),
        created: 2,
        balancing: Balancing::default(),
        keeps_addresses: true,
        publish_not_ready: false,
        routing: Arc::default(),
        requests: mesh_route::RequestOptions::default(),
        callers: None,
        hold: mesh_model::label::DEFAULT_HOLD,
        former_targets: FormerTargets::default(),
        canary: None,
        vips: [(net(BACK), address(2, 250))].into(),
        aliases: [(net(BACK), vec![])].into(),
        published: vec![],
        clients: None,
    };
    AssignmentSet {
        tasks: [(TaskId::from_bits(2), task(2, 1))].into(),
        peers: Arc::new([(NodeId::from_bits(THERE), PeerView::at([192, 0, 2, 12].into()))].into()),
        networks: [
            network(INGRESS, "ingress", 0),
            network(FRONT, "Front", 1),
            network(BACK, "Back", 2),
        ]
        .into(),
        endpoints: vec![
            endpoint(0, INGRESS, 2, HERE),
            endpoint(1, FRONT, 2, HERE),
            endpoint(0, INGRESS, 3, THERE),
            endpoint(1, FRONT, 3, THERE),
        ]
        .into(),
        names: Arc::new(ClusterNames {
            services: [(WEB, "web"), (DB, "db")]
                .map(|(id, it)| (ServiceId::from_bits(id), mesh_model::name::digest(it)))
                .to_vec()
                .into(),
            networks: [].into(),
        }),
        services: vec![(ServiceId::from_bits(WEB), web), (ServiceId::from_bits(DB), db)].into(),
        ..AssignmentSet::default()
    }
}

/// Returns the locally observed state of the sample node's only task, which has ID 2.
pub fn local() -> LocalTask {
    LocalTask {
        accepts_ipv6: true,
        is_translated: false,
        stack: String::new(),
        udp_ports: None,
        may_use_metadata: false,
        name: String::new(),
        spec_version: 1,
        netns: "/run/mesh/netns/2".into(),
        dns_client: Ipv4Addr::new(198, 18, 1, 2),
        dns: DnsConfig::default(),
        endpoints: task(2, 1).endpoints,
        routed: None,
        serving: true,
        is_failing: false,
        has_ended: false,
        policy: None,
        service: None,
    }
}

/// Applies `change` to every endpoint in `set`.
pub fn change_endpoints(set: &mut AssignmentSet, change: impl Fn(&mut EndpointView)) {
    for (id, mut view) in set.endpoints.clone() {
        change(&mut view);
        set.endpoints.insert(id, view);
    }
}
