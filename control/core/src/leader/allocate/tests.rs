//! Tests for the allocation of subnets, addresses and ports.

mod capacity;
mod gateway_network;
mod kept_addresses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use mesh_model::object::{Task, TaskState};
use mesh_model::port::{DYNAMIC_PORTS, Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{Availability, NetworkAttachment, NetworkSpec, Role, ServiceMode, ServiceSpec};
use proptest::prelude::*;

use crate::command::refusal::Refusal;
use crate::store::Key;
use crate::testing::{VirtualCluster, init_request, join_request, network_spec, service_spec};

const SETTLE_TIME: Duration = Duration::from_secs(2);

fn subnet(cluster: &VirtualCluster, network: NetworkId) -> String {
    cluster.store.network(network).unwrap().subnet.to_string()
}

fn in_subnet(name: &str, subnet: &str) -> NetworkSpec {
    NetworkSpec {
        subnet: Some(subnet.parse().unwrap()),
        ..network_spec(name)
    }
}

fn joining(name: &str, replicas: u32, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    spec.task.networks = networks
        .iter()
        .map(|network| NetworkAttachment {
            network: *network,
            aliases: Vec::new(),
        })
        .collect();
    spec
}

fn dynamic(target: u16, mode: PublishMode) -> PublishedPort {
    PublishedPort {
        published: None,
        target: Port::new(target).unwrap(),
        protocol: Protocol::Tcp,
        mode,
    }
}

fn scale(cluster: &mut VirtualCluster, service: ServiceId, replicas: u32) {
    cluster
        .update_service(service, |spec| spec.mode = ServiceMode::Replicated { replicas })
        .unwrap();
    cluster.run_for(SETTLE_TIME);
}

#[test]
fn subnet_allocation_avoids_existing_networks_and_node_routes() {
    let mut init = init_request();
    // Give the node four routes. Subnet allocation must avoid the last two, which overlap the address pool. The default
    // route and 172.16.0.0/12 do not affect allocation.
    let routes: [IpNet; 4] =
        ["0.0.0.0/0", "172.16.0.0/12", "10.248.0.0/23", "10.248.3.128/25"].map(|net| net.parse().unwrap());
    init.node.description.routes = routes.to_vec();
    let mut cluster = VirtualCluster::with(init, 1, 1);
    assert_eq!(
        cluster.store.ingress_network().unwrap().subnet.to_string(),
        "10.248.2.0/24"
    );
    let mut second = join_request(2);
    second.description.routes = vec!["10.248.5.0/24".parse().unwrap()];
    cluster.join(second).unwrap();
    let mut names = (0..).map(|number| format!("net{number}"));
    let mut next = |cluster: &mut VirtualCluster| {
        let id = cluster
            .create_network(network_spec(&names.next().unwrap()))
            .unwrap();
        subnet(cluster, id)
    };
    assert_eq!(next(&mut cluster), "10.248.4.0/24");
    assert_eq!(next(&mut cluster), "10.248.6.0/24");
    cluster
        .create_network(in_subnet("wide", "10.248.7.0/24"))
        .unwrap();
    cluster
        .create_network(in_subnet("wider", "10.248.8.0/21"))
        .unwrap();
    assert_eq!(next(&mut cluster), "10.248.16.0/24");
}

#[test]
fn subnets_avoid_surroundings_of_nodes() {
    for (pool, route, expected) in [
        ("10.0.0.0/8", "10.248.0.0/23", ["10.249.0.0/24", "10.250.0.0/24"]),
        ("10.0.0.0/8", "10.0.0.0/8", ["10.249.0.0/24", "10.250.0.0/24"]),
        (
            "10.248.0.0/16",
            "10.248.0.0/23",
            ["10.248.2.0/24", "10.248.3.0/24"],
        ),
        (
            "10.248.0.0/16",
            "10.248.0.0/16",
            ["10.248.1.0/24", "10.248.2.0/24"],
        ),
        ("10.0.0.0/8", "10.128.0.0/9", ["10.0.0.0/24", "10.0.1.0/24"]),
    ] {
        let mut init = init_request();
        init.spec.default_address_pool = vec![pool.parse().unwrap()];
        init.node.data_path_addr = [10, 248, 0, 11].into();
        init.node.description.routes = vec![route.parse().unwrap()];
        let mut cluster = VirtualCluster::with(init, 1, 1);
        let mut second = join_request(2);
        second.description.addresses = vec![[10, 249, 200, 7].into()];
        cluster.join(second).unwrap();
        cluster.run_for(SETTLE_TIME);
        let ingress = cluster.store.ingress_network().unwrap().id;
        let app = cluster.create_network(network_spec("app")).unwrap();
        assert_eq!(
            [ingress, app].map(|id| subnet(&cluster, id)),
            expected,
            "{pool} {route}"
        );
    }
}

#[test]
fn addresses_come_only_from_the_ip_range() {
    let mut cluster = VirtualCluster::new(1, 1);
    let cidr: IpNet = "10.9.5.0/30".parse().unwrap();
    let ip_range = Some(mesh_model::spec::IpRange { cidr });
    cluster
        .create_network(NetworkSpec {
            ip_range,
            ..in_subnet("outside", "10.8.0.0/16")
        })
        .unwrap_err();
    let network = cluster
        .create_network(NetworkSpec {
            ip_range,
            ..in_subnet("back", "10.9.0.0/16")
        })
        .unwrap();
    cluster.create_service(joining("web", 5, &[network])).unwrap();
    cluster.run_for(SETTLE_TIME);
    let endpoints: Vec<_> = cluster.store.tasks().flat_map(|task| &task.endpoints).collect();
    assert_eq!(endpoints.len(), 3, "the VIP takes the fourth address");
    assert!(endpoints.iter().all(|endpoint| cidr.contains(&endpoint.address)));
}

#[test]
fn explicit_subnet_may_overlap_host_route_but_cannot_contain_address_of_node() {
    let mut init = init_request();
    init.node.description.routes = vec!["0.0.0.0/0".parse().unwrap(), "192.168.7.0/24".parse().unwrap()];
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let mut warning = |name: &str, subnet: &str| {
        let id = cluster.create_network(in_subnet(name, subnet)).unwrap();
        crate::command::subnet_warning(&cluster.store, id)
    };
    for (name, subnet) in [("one", "192.168.7.0/25"), ("two", "192.168.0.0/16")] {
        let message = warning(name, subnet).unwrap();
        assert!(
            message.starts_with(&format!(
                "subnet {subnet} overlaps the route to 192.168.7.0/24 on node n1"
            )),
            "{message}"
        );
    }
    assert_eq!(
        (
            warning("three", "10.248.0.0/24"),
            warning("four", "10.248.0.0/24")
        ),
        (None, None)
    );
    let addr = cluster.store.nodes().next().unwrap().status.data_path_addr;
    let around = IpNet::new(addr, 24).unwrap().trunc().to_string();
    let refusal = cluster
        .create_network(in_subnet("five", &around))
        .unwrap_err()
        .to_string();
    assert_eq!(
        refusal,
        format!("subnet {around} contains {addr}, the address of node n1")
    );
}

/// A network can be created even if a node's routes cover the whole address pool. For example, the VPN option
/// `redirect-gateway def1` replaces the default route with two /1 routes.
#[test]
fn network_can_be_created_even_if_host_routes_cover_address_pool() {
    for (routes, expected) in [
        (&["0.0.0.0/1", "128.0.0.0/1"][..], "10.248.1.0/24"),
        (&["10.0.0.0/8"], "10.248.1.0/24"),
        (&["10.248.1.0/24"], "10.248.2.0/24"),
    ] {
        let mut cluster = VirtualCluster::new(2, 1);
        let worker = mesh_model::id::NodeId::from_bits(2);
        let routes: Vec<IpNet> = routes.iter().map(|net| net.parse().unwrap()).collect();
        cluster.describe(worker, |node| node.routes.clone_from(&routes));
        cluster.run_for(SETTLE_TIME);
        let one = cluster.create_network(network_spec("one")).unwrap();
        assert_eq!(subnet(&cluster, one), expected, "{routes:?}");
        cluster.create_network(in_subnet("two", "10.9.0.0/24")).unwrap();
        cluster.silence(worker);
        cluster.run_for(SETTLE_TIME * 5);
        let gone = crate::command::remove_network(&cluster.store, one, cluster.now).unwrap();
        cluster.commit(&gone).unwrap();
        let three = cluster.create_network(network_spec("three")).unwrap();
        assert_eq!(
            subnet(&cluster, three),
            "10.248.1.0/24",
            "the routes of a down node are ignored"
        );
    }
}

#[test]
fn subnets_are_allocated_from_address_pools_in_order_until_none_remain() {
    let mut init = init_request();
    init.spec.default_address_pool = vec!["10.0.0.0/23".parse().unwrap(), "10.9.0.0/24".parse().unwrap()];
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let one = cluster.create_network(network_spec("one")).unwrap();
    let two = cluster.create_network(network_spec("two")).unwrap();
    assert_eq!(
        (subnet(&cluster, one), subnet(&cluster, two)),
        ("10.0.1.0/24".into(), "10.9.0.0/24".into())
    );
    assert_eq!(
        cluster.create_network(network_spec("three")).unwrap_err(),
        Refusal::PoolExhausted
    );
    let gone = crate::command::remove_network(&cluster.store, one, cluster.now).unwrap();
    cluster.commit(&gone).unwrap();
    let three = cluster.create_network(network_spec("three")).unwrap();
    assert_eq!(subnet(&cluster, three), "10.0.1.0/24");
    let vnis: Vec<_> = cluster.store.networks().map(|network| network.vni.0).collect();
    assert!(
        vnis.contains(&4099) && !vnis.contains(&4097),
        "a VNI must not be reused: {vnis:?}"
    );
}

#[test]
fn address_pool_at_end_of_ipv4_range_does_not_cause_overflow() {
    let mut init = init_request();
    init.spec.default_address_pool = vec!["223.255.255.0/24".parse().unwrap()];
    let mut cluster = VirtualCluster::with(init, 1, 1);
    assert_eq!(
        cluster.create_network(network_spec("one")).unwrap_err(),
        Refusal::PoolExhausted
    );
    let pool: Vec<IpNet> = vec!["255.255.255.0/24".parse().unwrap()];
    let taken = pool.clone();
    assert_eq!(super::subnet::first_free_subnet(&pool, 24, taken), None);
    assert_eq!(
        super::subnet::first_free_subnet(&pool, 24, Vec::new())
            .unwrap()
            .to_string(),
        "255.255.255.0/24"
    );
}

#[test]
fn addresses_are_allocated_round_robin() {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = cluster.create_network(in_subnet("net", "10.9.0.0/28")).unwrap();
    let service = cluster.create_service(joining("web", 1, &[net])).unwrap();
    cluster.run_for(SETTLE_TIME);
    let vip = cluster.store.service(service).unwrap().endpoint.vips[&net];
    let last = |cluster: &VirtualCluster| cluster.live(service)[0].endpoints[0].address.to_string();
    assert_eq!(
        (vip.to_string().as_str(), last(&cluster).as_str()),
        ("10.9.0.2", "10.9.0.3")
    );
    let mut given = Vec::new();
    for _ in 0..13 {
        scale(&mut cluster, service, 0);
        scale(&mut cluster, service, 1);
        given.push(last(&cluster).rsplit('.').next().unwrap().parse::<u8>().unwrap());
    }
    assert_eq!(
        given,
        [4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 3, 4],
        "allocation skips the gateway, VIP, network and broadcast addresses"
    );
}

#[test]
fn task_status_contains_error_while_subnet_has_no_free_address() {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = cluster.create_network(in_subnet("net", "10.9.0.0/29")).unwrap();
    let service = cluster.create_service(joining("web", 6, &[net])).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert_eq!(
        cluster.running(service),
        4,
        "six host addresses, minus the gateway and the VIP"
    );
    let stuck: Vec<Task> = cluster
        .live(service)
        .into_iter()
        .filter(|task| task.status.state == TaskState::New)
        .collect();
    assert_eq!(stuck.len(), 2);
    for task in &stuck {
        assert_eq!(
            task.status.err,
            "no available addresses on network net (10.9.0.0/29)"
        );
    }
    let refusal = cluster.create_service(joining("other", 1, &[net])).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "could not find an available IP in network net (10.9.0.0/29)"
    );
    assert_eq!(refusal.kind(), crate::command::refusal::RefusalKind::Exhausted);
    let first = cluster.live(service)[0].clone();
    let now = cluster.now;
    cluster
        .agent(first.node.unwrap())
        .end(first.id, TaskState::Complete, now);
    scale(&mut cluster, service, 5);
    let states: Vec<_> = cluster
        .live(service)
        .iter()
        .map(|task| task.status.state)
        .collect();
    assert_eq!(
        states
            .iter()
            .filter(|state| **state == TaskState::Running)
            .count(),
        4
    );
    scale(&mut cluster, service, 4);
    assert_eq!(
        cluster.running(service),
        4,
        "waiting tasks get the released addresses"
    );
    assert!(
        cluster
            .live(service)
            .iter()
            .all(|task| task.status.err.is_empty())
    );
}

#[test]
fn full_subnet_does_not_block_other_services() {
    let mut cluster = VirtualCluster::new(1, 1);
    let small = cluster.create_network(in_subnet("small", "10.9.0.0/29")).unwrap();
    let large = cluster.create_network(network_spec("large")).unwrap();
    let both = cluster
        .create_service(joining("both", 8, &[large, small]))
        .unwrap();
    let other = cluster.create_service(joining("other", 3, &[large])).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert_eq!((cluster.running(both), cluster.running(other)), (4, 3));
    let stuck = cluster
        .live(both)
        .into_iter()
        .filter(|task| task.status.state == TaskState::New);
    assert_eq!(
        stuck
            .inspect(|task| assert!(task.endpoints.is_empty(), "a task gets all its addresses or none"))
            .count(),
        4
    );
}

#[test]
fn task_that_publishes_a_port_has_ingress_as_its_first_network() {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = cluster.create_network(network_spec("net")).unwrap();
    let mut spec = joining("web", 1, &[net]);
    spec.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SETTLE_TIME);
    let task = cluster.live(service)[0].clone();
    let networks: Vec<_> = task.endpoints.iter().map(|endpoint| endpoint.network).collect();
    assert_eq!(networks, [cluster.store.ingress_network().unwrap().id, net]);
    assert_eq!(task.endpoints[0].address.to_string(), "10.248.0.2");
    let vips: Vec<_> = cluster
        .store
        .service(service)
        .unwrap()
        .endpoint
        .vips
        .keys()
        .copied()
        .collect();
    assert_eq!(vips, [net], "a service has no VIP in the ingress network");
}

#[test]
fn dynamic_ports_are_unique_and_survive_updates() {
    let mut cluster = VirtualCluster::new(1, 1);
    let ports = |cluster: &VirtualCluster, service: ServiceId| -> Vec<u16> {
        cluster
            .store
            .service(service)
            .unwrap()
            .endpoint
            .ports
            .iter()
            .map(|port| port.published.get())
            .collect()
    };
    cluster.describe(NodeId::from_bits(1), |node| {
        node.listening = vec![(Port::new(30_001).unwrap(), Protocol::Tcp)];
    });
    cluster.run_for(SETTLE_TIME);
    let publishing = |name: &str, ports: &[PublishedPort]| {
        let mut spec = service_spec(name, 1);
        spec.endpoint.ports = ports.to_vec();
        spec
    };
    let explicit = PublishedPort {
        published: Port::new(30_000),
        ..dynamic(1, PublishMode::Ingress)
    };
    let first = publishing(
        "first",
        &[
            dynamic(81, PublishMode::Ingress),
            explicit,
            dynamic(80, PublishMode::Ingress),
        ],
    );
    let first = cluster.create_service(first).unwrap();
    assert_eq!(ports(&cluster, first), [30_002, 30_000, 30_003]);
    let second = cluster
        .create_service(publishing("second", &[dynamic(80, PublishMode::Host)]))
        .unwrap();
    assert_eq!(
        ports(&cluster, second),
        [30_001],
        "host-mode allocation ignores listening ports, because the scheduler avoids that node"
    );
    cluster
        .update_service(first, |spec| spec.endpoint.ports.truncate(2))
        .unwrap();
    assert_eq!(ports(&cluster, first), [30_002, 30_000]);
    cluster
        .update_service(first, |spec| {
            spec.endpoint.ports.push(dynamic(80, PublishMode::Ingress));
        })
        .unwrap();
    assert_eq!(ports(&cluster, first), [30_002, 30_000, 30_003]);
}

#[test]
fn service_keeps_published_port_when_host_process_listens_on_same_port() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut spec = service_spec("web", 1);
    let fixed = PublishedPort {
        published: Port::new(8080),
        ..dynamic(80, PublishMode::Ingress)
    };
    spec.endpoint.ports = vec![fixed, dynamic(81, PublishMode::Ingress)];
    let service = cluster.create_service(spec).unwrap();
    let ports = cluster.store.service(service).unwrap().endpoint.ports.clone();
    cluster.describe(NodeId::from_bits(1), |node| {
        node.listening = [8080, 30_000]
            .into_iter()
            .filter_map(Port::new)
            .map(|port| (port, Protocol::Tcp))
            .collect();
    });
    cluster.run_for(SETTLE_TIME);
    scale(&mut cluster, service, 2);
    assert_eq!(cluster.store.service(service).unwrap().endpoint.ports, ports);
    let mut other = service_spec("other", 1);
    other.endpoint.ports = vec![fixed];
    assert!(cluster.create_service(other).is_err());
}

#[test]
fn dynamic_port_changes_if_update_publishes_its_number_explicitly() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut spec = service_spec("web", 1);
    spec.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
    let service = cluster.create_service(spec).unwrap();
    let explicit = PublishedPort {
        published: Port::new(30_000),
        ..dynamic(81, PublishMode::Ingress)
    };
    cluster
        .update_service(service, |spec| spec.endpoint.ports.push(explicit))
        .unwrap();
    let ports = &cluster.store.service(service).unwrap().endpoint.ports;
    assert_eq!(
        ports.iter().map(|port| port.published.get()).collect::<Vec<_>>(),
        [30_001, 30_000]
    );
}

#[test]
fn service_is_rejected_when_no_dynamic_port_is_free() {
    let mut cluster = VirtualCluster::new(1, 1);
    let publishing = |name: &str, ports: Vec<PublishedPort>| {
        let mut spec = service_spec(name, 1);
        spec.endpoint.ports = ports;
        spec
    };
    let fixed = |number| PublishedPort {
        published: Some(number),
        ..dynamic(80, PublishMode::Ingress)
    };
    let numbers = DYNAMIC_PORTS.filter_map(Port::new).collect::<Vec<_>>();
    for (index, some) in numbers.chunks(crate::command::PORTS_MAX).enumerate() {
        let ports = some.iter().copied().map(fixed).collect();
        cluster
            .create_service(publishing(&format!("all{index}"), ports))
            .unwrap();
    }
    let refusal = cluster
        .create_service(publishing("web", vec![dynamic(80, PublishMode::Ingress)]))
        .unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "cannot assign a published port: all tcp ports in 30000-32767 are in use"
    );
    assert_eq!(refusal.kind(), crate::command::refusal::RefusalKind::Exhausted);
}

#[test]
fn port_cannot_be_published_while_process_on_active_worker_is_using_it() {
    let mut cluster = VirtualCluster::new(2, 1);
    let web = Port::new(80).unwrap();
    let worker = cluster
        .store
        .nodes()
        .find(|node| node.spec.role == Role::Worker)
        .unwrap()
        .id;
    cluster.describe(worker, |node| {
        let ports = DYNAMIC_PORTS.filter_map(Port::new).chain([web]);
        node.listening = ports.map(|port| (port, Protocol::Tcp)).collect();
    });
    cluster.run_for(SETTLE_TIME);
    let mut any = service_spec("any", 1);
    any.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
    cluster.create_service(any).unwrap();
    let mut spec = service_spec("web", 1);
    let explicit = PublishedPort {
        published: Some(web),
        ..dynamic(80, PublishMode::Ingress)
    };
    spec.endpoint.ports = vec![explicit];
    let refusal = cluster.create_service(spec.clone()).unwrap_err();
    assert!(
        refusal
            .to_string()
            .starts_with("port 80/tcp is in use by a process on node "),
        "{refusal}"
    );
    cluster
        .update_node(worker, |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.create_service(spec).unwrap();
}

/// Checks that no address, VNI or ingress port is allocated twice, and that no endpoint ID is reused. `seen` maps the
/// endpoint IDs from earlier calls to their tasks.
fn check_allocations(
    cluster: &VirtualCluster,
    seen: &mut BTreeMap<u32, mesh_model::id::TaskId>,
) -> Result<(), TestCaseError> {
    let mut addresses: BTreeMap<(NetworkId, IpAddr), Key> = BTreeMap::new();
    let store = &cluster.store;
    let tasks = store.tasks().filter(|task| !task.status.state.is_final());
    let of_tasks = tasks.flat_map(|task| {
        task.endpoints
            .iter()
            .map(|endpoint| (endpoint.network, endpoint.address, Key::Task(task.id)))
    });
    let of_services = store.services().flat_map(|service| {
        service
            .endpoint
            .vips
            .iter()
            .map(|(network, address)| (*network, *address, Key::Service(service.id)))
    });
    let of_networks = store
        .networks()
        .map(|network| (network.id, network.gateway, Key::Network(network.id)));
    for (network, address, owner) in of_tasks.chain(of_services).chain(of_networks) {
        let subnet = store.network(network).unwrap().subnet;
        prop_assert!(
            subnet.contains(&address) && address != subnet.network() && address != subnet.broadcast()
        );
        prop_assert_eq!(
            addresses.insert((network, address), owner),
            None,
            "{} was allocated twice",
            address
        );
    }
    let vnis: BTreeSet<_> = store.networks().map(|network| network.vni).collect();
    prop_assert_eq!(vnis.len(), store.networks().count());
    let ports: Vec<_> = store
        .services()
        .flat_map(|service| &service.endpoint.ports)
        .filter(|port| port.mode == PublishMode::Ingress)
        .map(|port| (port.published, port.protocol))
        .collect();
    prop_assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
    for task in store.tasks() {
        for endpoint in &task.endpoints {
            prop_assert_eq!(
                *seen.entry(endpoint.id.0).or_insert(task.id),
                task.id,
                "an endpoint ID was allocated twice"
            );
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(crate::testing::cases(12))]

    /// Randomly creates, scales and removes services, and makes their tasks fail. No resource is ever allocated twice,
    /// and all addresses are released at the end.
    #[test]
    fn random_operations_never_duplicate_or_leak_allocations(seed: u64) {
        let mut cluster = VirtualCluster::new(3, seed);
        let nets: Vec<_> = (0..2).map(|n| {
            cluster.create_network(in_subnet(&format!("net{n}"), &format!("10.9.{n}.0/28"))).unwrap()
        }).collect();
        let (mut services, mut seen) = (Vec::new(), BTreeMap::new());
        for round in 0..25 {
            match cluster.below(6) {
                0 | 1 => {
                    let net = nets[usize::from(cluster.below(2) == 0)];
                    let mut spec = joining(&format!("s{round}"), 1, &[net]);
                    if cluster.below(2) == 0 {
                        spec.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
                    }
                    services.extend(cluster.create_service(spec).ok());
                }
                2 | 3 if !services.is_empty() => {
                    let at = usize::try_from(cluster.below(services.len() as u64)).unwrap();
                    let replicas = u32::try_from(cluster.below(6)).unwrap();
                    cluster.update_service(services[at], |spec| spec.mode = ServiceMode::Replicated { replicas }).unwrap();
                }
                4 if !services.is_empty() => {
                    let at = usize::try_from(cluster.below(services.len() as u64)).unwrap();
                    cluster.remove_service(services.swap_remove(at)).unwrap();
                }
                _ => {
                    let task = cluster.store.tasks().find(|task| task.status.state == TaskState::Running).cloned();
                    let now = cluster.now;
                    if let Some(task) = task {
                        cluster.agent(task.node.unwrap()).end(task.id, TaskState::Failed, now);
                    }
                }
            }
            let pause = Duration::from_millis(cluster.below(60));
            cluster.run_for(pause);
            check_allocations(&cluster, &mut seen)?;
        }
        for service in services {
            cluster.remove_service(service).unwrap();
        }
        cluster.run_for(SETTLE_TIME);
        prop_assert_eq!(cluster.store.task_count(), 0);
        for net in nets {
            let left: Vec<_> = cluster.store.network_addresses(net).map(|(_, owner)| owner).collect();
            prop_assert_eq!(left, vec![Key::Network(net)], "an address leaked");
            crate::command::remove_network(&cluster.store, net, cluster.now).unwrap();
        }
        cluster.check_assignments();
    }
}

proptest! {
    #![proptest_config(crate::testing::cases(256))]

    /// Compares `first_free_subnet` with a naive search through all aligned subnets of the pool.
    #[test]
    fn subnet_allocator_finds_same_free_subnet_as_naive_search(
        pool in (0_u32..4, 22_u8..=24),
        prefix_len in 24_u8..=28,
        taken in proptest::collection::vec((0_u32..1 << 8, 24_u8..=30), 0..12),
    ) {
        let net = |bits: u32, prefix_len: u8| {
            ipnet::Ipv4Net::new(std::net::Ipv4Addr::from_bits(0x0a00_0000 + bits), prefix_len).unwrap().trunc()
        };
        let pool = net(pool.0 << 8, pool.1);
        let taken: Vec<IpNet> = taken.into_iter().map(|(bits, len)| net(bits << 2, len).into()).collect();
        let clear = |cut: &ipnet::Ipv4Net| taken.iter().all(|other| !super::overlap(other, &IpNet::V4(*cut)));
        let naive = pool.subnets(prefix_len).unwrap().find(clear);
        prop_assert_eq!(super::subnet::first_free_subnet(&[pool.into()], prefix_len, taken.clone()), naive);
    }
}

#[test]
fn full_ingress_network_blocks_only_tasks_with_published_ports() {
    let mut init = init_request();
    (init.spec.default_address_pool, init.spec.subnet_prefix_len) =
        (vec!["10.0.0.0/29".parse().unwrap()], 29);
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let mut spec = service_spec("web", 8);
    spec.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.running(web), 5, "six host addresses, minus the gateway");
    for task in cluster
        .live(web)
        .iter()
        .filter(|task| task.status.state == TaskState::New)
    {
        assert_eq!(
            task.status.err,
            "no available addresses on network ingress (10.0.0.0/29)"
        );
    }
    let plain = cluster.create_service(service_spec("plain", 2)).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.running(plain), 2);
    scale(&mut cluster, web, 5);
    assert_eq!(cluster.running(web), 5);
}
