//! Tests the hidden network between the gateways and the tasks of routed services.

use mesh_model::engine_info::GatewayStatus;
use mesh_model::label::{GATEWAY_CONSTRAINT, GATEWAY_SUBNET, HTTP};
use mesh_model::object::GATEWAY_NETWORK;
use mesh_model::time::Timestamp;

use super::*;
use crate::command::remove_network;
use crate::store::Store;

fn route(spec: &mut ServiceSpec) {
    spec.labels.insert(HTTP.into(), format!("{}.test:80", spec.name));
}

fn routed(name: &str, replicas: u32, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = joining(name, replicas, networks);
    route(&mut spec);
    spec
}

fn settled_gateways(cluster: &mut VirtualCluster) -> Vec<String> {
    cluster.run_for(SETTLE_TIME);
    cluster.check_assignments();
    cluster
        .store
        .gateway_network()
        .unwrap()
        .gateways
        .values()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn first_route_attaches_thousands_of_running_tasks() {
    let mut cluster = VirtualCluster::new(3, 1);
    let web = cluster.create_service(service_spec("web", 2000)).unwrap();
    cluster
        .run_until(SETTLE_TIME * 30, |it| it.running(web) == 2000)
        .unwrap();
    assert!(cluster.store.gateway_network().is_none());
    let before: Vec<_> = cluster.live(web).iter().map(|task| task.id).collect();
    cluster.update_service(web, route).unwrap();
    assert_eq!(
        settled_gateways(&mut cluster),
        ["10.255.192.2", "10.255.192.3", "10.255.192.4"]
    );
    let tasks = cluster.live(web);
    assert!(tasks.iter().map(|task| task.id).eq(before));
    let lowest = tasks
        .iter()
        .map(|task| task.gateway_endpoint().unwrap().address)
        .min();
    assert_eq!(lowest, Some([10, 255, 196, 0].into()));
    let restored = Store::from_snapshot(&cluster.store.to_snapshot()).unwrap();
    assert_eq!(restored.gateway_network(), cluster.store.gateway_network());
}

#[test]
fn only_gateway_nodes_have_addresses() {
    let mut cluster = VirtualCluster::new(3, 1);
    let web = cluster.create_service(routed("web", 1, &[])).unwrap();
    assert_eq!(settled_gateways(&mut cluster).len(), 3);
    let constraint = format!("node.id=={}", NodeId::from_bits(2));
    cluster
        .update_cluster(|spec| drop(spec.labels.insert(GATEWAY_CONSTRAINT.into(), constraint)))
        .unwrap();
    assert_eq!(settled_gateways(&mut cluster), ["10.255.192.3"]);
    cluster.remove_service(web).unwrap();
    assert!(settled_gateways(&mut cluster).is_empty());
}

#[test]
fn former_gateway_keeps_address_until_drained_or_deadline() {
    let mut cluster = VirtualCluster::new(2, 1);
    let web = cluster.create_service(routed("web", 0, &[])).unwrap();
    for node in [1, 2].map(NodeId::from_bits) {
        cluster.describe(node, |it| {
            it.engine.gateway = Some(GatewayStatus::Serving { problems: [].into() });
        });
    }
    cluster.run_for(SETTLE_TIME);
    cluster.remove_service(web).unwrap();
    assert_eq!(settled_gateways(&mut cluster).len(), 2);
    cluster.describe(NodeId::from_bits(1), |it| it.engine.gateway = None);
    assert_eq!(settled_gateways(&mut cluster).len(), 1);
    cluster.run_for(mesh_route::READINESS_NOTICE + mesh_route::DRAIN_LIMIT);
    assert!(settled_gateways(&mut cluster).is_empty());
}

#[test]
fn stopping_task_waits_for_gateway_node() {
    let mut cluster = VirtualCluster::new(2, 1);
    let web = cluster.create_service(routed("web", 1, &[])).unwrap();
    cluster.run_for(SETTLE_TIME);
    let task = cluster.live(web).remove(0);
    let other = cluster
        .store
        .nodes()
        .find(|node| Some(node.id) != task.node)
        .unwrap()
        .id;
    cluster.set_stuck(other, true);
    cluster.scale_service(web, 0).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert!(
        !cluster
            .store
            .task(task.id)
            .unwrap()
            .departure
            .unwrap()
            .deregistered
    );
}

#[test]
fn gateway_subnet_is_reserved_at_init() {
    let mut init = init_request();
    init.spec.default_address_pool = vec!["10.9.0.0/16".parse().unwrap()];
    init.spec.subnet_prefix_len = 18;
    let mut cluster = VirtualCluster::with(init, 1, 1);
    cluster.update_cluster(|spec| spec.labels = [].into()).unwrap();
    let created = ["a", "b", "c"].map(|name| cluster.create_network(network_spec(name)).err());
    assert_eq!(created, [None, None, Some(Refusal::PoolExhausted)]);
    cluster.create_service(routed("web", 1, &[])).unwrap();
    assert_eq!(settled_gateways(&mut cluster), ["10.9.192.2"]);
}

#[test]
fn gateway_subnet_is_settable_until_first_route() {
    let set = |cluster: &mut VirtualCluster, subnet: &str| {
        cluster.update_cluster(|spec| drop(spec.labels.insert(GATEWAY_SUBNET.into(), subnet.into())))
    };
    let mut init = init_request();
    init.spec
        .labels
        .insert(GATEWAY_SUBNET.into(), "10.248.0.0/20".into());
    let mut cluster = VirtualCluster::with(init, 1, 1);
    for (subnet, reason) in [
        ("10.248.0.0/18", "overlaps the network 10.248.16.0/24"),
        ("172.16.0.0/18", "the address of node n1"),
        ("198.18.0.0/18", "reserved for internal use"),
        ("10.9.0.1/18", "host bits"),
        ("10.9.0.0/22", "from /8 to /21"),
        ("fd00::/18", "only IPv4"),
    ] {
        let refusal = set(&mut cluster, subnet).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    set(&mut cluster, "172.29.0.0/21").unwrap();
    let web = cluster.create_service(routed("web", 1, &[])).unwrap();
    set(&mut cluster, "10.9.0.0/18").unwrap_err();
    assert_eq!(settled_gateways(&mut cluster), ["172.29.0.2"]);
    assert_eq!(cluster.running(web), 1);
    cluster.remove_service(web).unwrap();
    set(&mut cluster, "10.9.0.0/18").unwrap_err();
}

#[test]
fn first_route_is_refused_while_gateway_subnet_overlaps() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut big = network_spec("big");
    big.subnet = "10.255.0.0/16".parse().ok();
    let big = cluster.create_network(big).unwrap();
    let refusal = cluster
        .create_service(routed("web", 1, &[]))
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("network 10.255.0.0/16") && refusal.contains("--gateway-subnet"),
        "{refusal}"
    );
    cluster
        .update_cluster(|spec| drop(spec.labels.insert(GATEWAY_SUBNET.into(), "172.29.0.0/21".into())))
        .unwrap();
    cluster.create_service(routed("web", 1, &[big])).unwrap();
    assert_eq!(settled_gateways(&mut cluster), ["172.29.0.2"]);
}

#[test]
fn gateway_network_is_hidden_and_overlaps_nothing() {
    let mut init = init_request();
    init.node.description.addresses = vec![[10, 255, 0, 7].into()];
    init.node.description.routes = vec!["10.254.200.0/24".parse().unwrap()];
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let web = cluster.create_service(routed("web", 0, &[])).unwrap();
    cluster.run_for(SETTLE_TIME);
    cluster.remove_service(web).unwrap();
    assert_eq!(subnet(&cluster, GATEWAY_NETWORK), "10.254.128.0/18");
    assert!(
        cluster
            .store
            .networks()
            .all(|network| network.id != GATEWAY_NETWORK)
    );
    for text in ["mesh-gateway", &GATEWAY_NETWORK.to_string()] {
        cluster.store.find_network(text).unwrap_err();
    }
    remove_network(&cluster.store, GATEWAY_NETWORK, Timestamp::default()).unwrap_err();
    cluster
        .create_service(joining("intruder", 1, &[GATEWAY_NETWORK]))
        .unwrap_err();
    let inside = cluster
        .create_network(in_subnet("mesh-gateway", "10.254.129.0/24"))
        .unwrap();
    let refusal = cluster.create_service(routed("both", 1, &[inside])).unwrap_err();
    assert!(matches!(refusal, Refusal::NetworksOverlap { .. }), "{refusal}");
}
