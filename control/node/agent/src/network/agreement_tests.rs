//! Makes random changes to a simulated cluster. After each change, checks that every node's DNS table and load
//! balancers match the cluster state in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use mesh_core::features::policy::of_service;
use mesh_core::testing::{VirtualCluster, network_spec, service_spec};
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::label::Mode;
use mesh_model::object::{Task, TaskState};
use mesh_model::spec::{EndpointMode, NetworkAttachment, ServiceMode, ServiceSpec};
use mesh_policy::Label;

use crate::host::resolver_config::ResolverConfig;
use crate::network::desired_network::desired_state;
use crate::network::dns_table::dns_table;
use crate::network::facts::{LocalFacts, LocalTask, NodeFacts};
use crate::network::renderer::tests::Incremental;

const NODES: u32 = 4;

fn node(number: u32) -> NodeId {
    NodeId::from_bits(number.into())
}

/// Returns whether a task should receive traffic according to the store.
fn serves(task: &Task) -> bool {
    let healthy = task
        .status
        .container
        .as_ref()
        .is_none_or(|container| container.health.serves());
    task.status.state == TaskState::Running && task.desired_state == TaskState::Running && healthy
}

/// Returns the local state that the agent of node `id` would observe if the node's tasks matched their status in the
/// store.
fn facts(cluster: &VirtualCluster, id: NodeId) -> LocalFacts {
    let local = |(task, last): (&Task, u8)| LocalTask {
        accepts_ipv6: true,
        is_translated: false,
        stack: String::new(),
        udp_ports: None,
        may_use_metadata: false,
        name: task.name(),
        spec_version: task.spec_version,
        netns: task.id.to_string().into(),
        dns_client: Ipv4Addr::new(198, 18, 1, last),
        dns: task.spec.container.dns.clone(),
        endpoints: task.endpoints.clone(),
        routed: None,
        serving: serves(task),
        is_failing: false,
        has_ended: false,
        policy: cluster
            .store
            .service(task.service)
            .and_then(|it| of_service(it, Mode::Deny, &Label::ALL)),
        service: Some(task.service_name.to_string()),
    };
    let here = cluster
        .store
        .node_tasks(id)
        .filter(|task| task.status.state == TaskState::Running);
    let tasks = here
        .zip(0..)
        .map(|(task, last)| (task.id, local((task, last))))
        .collect();
    let node = NodeFacts {
        id,
        hostname: String::new(),
        data_path_addr: cluster.node(id).status.data_path_addr,
        uplinks: Vec::new(),
        path_mtu: 1500,
        manager_addresses: [].into(),
        resolver: ResolverConfig::default(),
    };
    LocalFacts {
        node,
        tasks,
        peers: [].into(),
        dead_tunnels: [].into(),
        holds: [].into(),
        withdrawn: [].into(),
        own_withdrawals: mesh_dataplane::Withdrawals::default(),
    }
}

type Serving = BTreeMap<(String, ServiceId), BTreeSet<IpAddr>>;

/// Returns the addresses of all tasks that, according to the store, should receive traffic. The addresses are grouped
/// by network and service. Tasks on nodes that are down or have left are omitted, but tasks on node `id` are always
/// included.
fn stored(cluster: &VirtualCluster, id: NodeId) -> Serving {
    let mut serving = Serving::new();
    for task in cluster.store.tasks().filter(|task| serves(task)) {
        let is_up = |other| other == id || !cluster.node(other).status.state.is_down_or_left();
        for endpoint in task.endpoints.iter().filter(|_| task.node.is_some_and(is_up)) {
            let network = cluster
                .store
                .network(endpoint.network)
                .unwrap()
                .spec
                .name
                .to_string();
            serving
                .entry((network, task.service))
                .or_default()
                .insert(endpoint.address);
        }
    }
    serving
}

fn check(cluster: &mut VirtualCluster, id: NodeId, incremental: &mut Incremental) {
    let (facts, stored) = (facts(cluster, id), stored(cluster, id));
    let set = cluster.agent(id).set().clone();
    incremental.check(&set, &facts);
    let (state, table) = (desired_state(&set, &facts), dns_table(&set, &facts, 1));
    for (service, view) in &set.services {
        for network in view
            .aliases
            .keys()
            .filter_map(|network| set.networks.get(network))
        {
            let expected = stored
                .get(&(network.name.clone(), *service))
                .cloned()
                .unwrap_or_default();
            let zone = &table.zones[&network.vni.0];
            let named = |name: &str| {
                zone.names[name]
                    .addresses
                    .iter()
                    .copied()
                    .collect::<BTreeSet<_>>()
            };
            let location = format!("{} in {} on {id}", view.name, network.name);
            assert_eq!(
                named(&format!("tasks.{}", view.name)),
                expected,
                "DNS records of {location}"
            );
            let balancer = state
                .vips
                .iter()
                .find(|vip| vip.vni == network.vni.0 && vip.service == view.name);
            match balancer {
                Some(vip) => {
                    let backends = vip
                        .backends
                        .iter()
                        .map(|backend| state.endpoints[backend].address);
                    assert_eq!(
                        backends.collect::<BTreeSet<_>>(),
                        expected,
                        "backends of {location}"
                    );
                    assert_eq!(named(&view.name), [vip.address].into());
                }
                None => assert_eq!(named(&view.name), expected, "addresses of {location}"),
            }
        }
    }
}

fn random_service_spec(cluster: &mut VirtualCluster, number: u32, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = service_spec(&format!("s{number}"), u32::try_from(cluster.below(6)).unwrap());
    let attached = |network: &NetworkId| NetworkAttachment {
        network: *network,
        aliases: Vec::new(),
    };
    spec.task.networks = networks
        .iter()
        .filter(|_| cluster.below(2) == 0)
        .map(attached)
        .collect();
    spec.endpoint.mode = if cluster.below(3) == 0 {
        EndpointMode::Dnsrr
    } else {
        EndpointMode::Vip
    };
    spec
}

#[test]
fn dns_and_load_balancers_match_store_after_random_changes() {
    let mut cluster = VirtualCluster::new(NODES, 12);
    let networks = ["red", "green", "blue"].map(|name| cluster.create_network(network_spec(name)).unwrap());
    let (mut services, mut silent) = (Vec::new(), BTreeSet::new());
    let mut renderers = BTreeMap::new();
    let changes = if std::env::var_os("MESH_LONG").is_some() {
        1000
    } else {
        150
    };
    for number in 0..changes {
        let target = node(1 + u32::try_from(cluster.below(NODES.into())).unwrap());
        let count = u64::try_from(services.len()).unwrap();
        let picked = usize::try_from(cluster.below(count.max(1))).unwrap();
        match cluster.below(8) {
            0..=2 if services.len() < 12 => {
                let spec = random_service_spec(&mut cluster, number, &networks);
                services.push(cluster.create_service(spec).unwrap());
            }
            3 if !services.is_empty() => cluster.remove_service(services.swap_remove(picked)).unwrap(),
            4 if silent.insert(target) => cluster.silence(target),
            5 | 6 if silent.remove(&target) => cluster.resume(target),
            _ if !services.is_empty() => {
                let replicas = u32::try_from(cluster.below(7)).unwrap();
                let change = |spec: &mut ServiceSpec| spec.mode = ServiceMode::Replicated { replicas };
                cluster.update_service(services[picked], change).unwrap();
            }
            _ => {}
        }
        let pause = Duration::from_millis(500 + cluster.below(2000));
        cluster.run_for(pause);
        for id in (1..=NODES).map(node).filter(|id| !silent.contains(id)) {
            check(&mut cluster, id, renderers.entry(id).or_default());
        }
    }
}
