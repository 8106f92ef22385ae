//! Tests that a task's IP address stays reserved for the service after the task ends. Also tests how a reserved address
//! is later freed or reused.

use mesh_model::label::KEEP_ADDRESS;
use mesh_model::spec::EndpointMode;

use super::*;
use crate::store::Store;
use crate::testing::volume;

type SpecChange = fn(&mut ServiceSpec);

fn host(address: IpAddr) -> u8 {
    address.to_string().rsplit('.').next().unwrap().parse().unwrap()
}

fn kept(store: &Store) -> Vec<u8> {
    store
        .kept_addresses()
        .iter()
        .map(|kept| host(kept.address))
        .collect()
}

fn switch(spec: &mut ServiceSpec, value: &str) {
    spec.labels.insert(KEEP_ADDRESS.into(), value.into());
}

/// Starts a service `web` that publishes a port and has one task, whose IP address ends in `.3`.
///
/// Also starts a service `proxy` in the same network, so that the node keeps receiving the network's state after the
/// `web` task has ended.
fn web() -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = cluster.create_network(network_spec("net")).unwrap();
    let mut spec = joining("web", 1, &[net]);
    spec.endpoint.ports = vec![dynamic(80, PublishMode::Ingress)];
    let web = cluster.create_service(spec).unwrap();
    cluster.run_for(SETTLE_TIME);
    cluster.create_service(joining("proxy", 1, &[net])).unwrap();
    cluster.run_for(SETTLE_TIME);
    (cluster, web)
}

#[test]
fn ip_of_ended_task_stays_reserved_except_in_ingress_network() {
    let (mut cluster, web) = web();
    let (first, endpoint) = (cluster.store.index(), cluster.live(web)[0].endpoints[1].clone());
    scale(&mut cluster, web, 0);
    for index in first..=cluster.store.index() {
        let then = cluster.history().at(index).unwrap();
        let is_owned = then.address_owner(endpoint.network, endpoint.address).is_some();
        assert_eq!(kept(&then), if is_owned { vec![] } else { vec![3] }, "at {index}");
    }
    let assigned = &cluster.agent(NodeId::from_bits(1)).set().kept_addresses;
    assert_eq!(
        *assigned,
        vec![((endpoint.network, endpoint.address), web)].into()
    );
    assert_eq!(
        kept(&Store::from_snapshot(&cluster.store.to_snapshot()).unwrap()),
        [3]
    );
}

#[test]
fn ip_of_ended_task_is_freed_when_service_no_longer_needs_it() {
    let changes: [Option<SpecChange>; 3] = [
        None,
        Some(|spec| spec.task.networks.clear()),
        Some(|spec| switch(spec, "off")),
    ];
    for change in changes {
        let (mut cluster, web) = web();
        scale(&mut cluster, web, 0);
        scale(&mut cluster, web, 1);
        let before = cluster.store.index();
        match change {
            Some(change) => cluster.update_service(web, change).unwrap(),
            None => cluster.remove_service(web).unwrap(),
        }
        cluster.run_for(SETTLE_TIME);
        cluster.check_assignments();
        assert_eq!(
            (kept(&cluster.history().at(before).unwrap()), kept(&cluster.store)),
            (vec![3], vec![])
        );
    }
}

#[test]
fn addresses_of_ended_tasks_are_reused_last() {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = cluster.create_network(in_subnet("net", "10.9.0.0/29")).unwrap();
    let [one, two, three, plain] =
        [("one", "on"), ("two", "on"), ("three", "on"), ("plain", "off")].map(|(name, keeps)| {
            let mut spec = joining(name, 0, &[net]);
            spec.endpoint.mode = EndpointMode::Dnsrr;
            switch(&mut spec, keeps);
            cluster.create_service(spec).unwrap()
        });
    let given = [one, one, two, plain, two, two, two, one, three].map(|service| {
        scale(&mut cluster, service, 1);
        cluster.check_assignments();
        let address = host(cluster.live(service)[0].endpoints[0].address);
        assert!(!kept(&cluster.store).contains(&address));
        scale(&mut cluster, service, 0);
        address
    });
    assert_eq!(given, [2, 3, 4, 5, 6, 5, 4, 2, 3]);
    let late = cluster.create_service(joining("late", 4, &[net])).unwrap();
    cluster.run_for(SETTLE_TIME);
    assert_eq!(
        (cluster.running(late), kept(&cluster.store)),
        (4, vec![]),
        "kept addresses are reused for the VIP and all tasks"
    );
}

#[test]
fn default_for_keeping_task_addresses_can_be_overridden_by_service_label() {
    let with_volume: SpecChange = |spec| spec.task.container.options.mounts.push(volume("data"));
    let cases: [(u32, SpecChange, bool); 5] = [
        (2, |_| {}, true),
        (1, with_volume, true),
        (2, with_volume, false),
        (2, |spec| spec.endpoint.mode = EndpointMode::Dnsrr, false),
        (2, |spec| spec.mode = ServiceMode::Global, false),
    ];
    for (replicas, change, default) in cases {
        let mut spec = service_spec("web", replicas);
        change(&mut spec);
        assert_eq!(spec.keeps_addresses(), default, "{spec:?}");
        switch(&mut spec, if default { "off" } else { "on" });
        assert_eq!(spec.keeps_addresses(), !default, "{spec:?}");
    }
    let (mut cluster, web) = web();
    let refusal = cluster
        .update_service(web, |spec| switch(spec, "yes"))
        .unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "invalid label mesh.keep-address: expected \"on\" or \"off\", got \"yes\""
    );
}
