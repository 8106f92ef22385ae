//! Tests of removing a network that still has stopping tasks. The tasks belong to a service that was already removed.

use super::*;

#[test]
fn removed_network_keeps_subnet_until_last_task_ends() {
    let mut cluster = VirtualCluster::new(2, 1);
    let network = cluster.create_network(network_spec("app")).unwrap();
    let mut spec = service_spec("web", 2);
    spec.task.networks = vec![attachment(network)];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let subnet = cluster.store.network(network).unwrap().subnet;
    cluster.set_behaviour(Behaviour {
        stop: secs(5),
        ..Behaviour::default()
    });
    let refused = command::remove_network(&cluster.store, network, cluster.now).unwrap_err();
    assert!(refused.to_string().contains("in use by service web"), "{refused}");
    cluster.remove_service(service).unwrap();
    let removed = command::remove_network(&cluster.store, network, cluster.now).unwrap();
    cluster.commit(&removed).unwrap();
    assert!(
        cluster.store.find_network("app").is_err()
            && cluster.store.find_network(&network.to_string()).is_err()
    );
    let mut joining = service_spec("late", 1);
    joining.task.networks = vec![attachment(network)];
    assert!(
        cluster.create_service(joining).is_err(),
        "a service must not attach to a removed network"
    );
    let again = cluster.create_network(network_spec("app")).unwrap();
    assert_ne!(
        cluster.store.network(again).unwrap().subnet,
        subnet,
        "the old subnet is still in use by tasks"
    );
    cluster.new_leader();
    let gone = |cluster: &VirtualCluster| cluster.store.network(network).is_none();
    let took = cluster.run_until(secs(20), gone).unwrap();
    assert!(
        took > secs(1),
        "network was deleted after {took:?}, before its tasks ended"
    );
    assert!(
        cluster
            .store
            .tasks()
            .all(|task| task.service != service || task.status.state.is_final())
    );
    cluster.check_assignments();
}
