//! Tests of nodes that stop applying updates from the leader. Before a task is stopped, the leader waits for the nodes
//! to remove it from their load balancers, so a hung node delays the stop.

use mesh_model::id::ServiceId;

use super::super::departure_tracker::DEREGISTER_WITHIN;
use super::*;

/// Returns a three-node cluster with a nine-replica service on an overlay network.
fn cluster() -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(3, 1);
    let mut spec = service_spec("web", 9);
    spec.task.networks = vec![attachment(cluster.create_network(network_spec("net")).unwrap())];
    let web = cluster.create_service(spec).unwrap();
    cluster
        .run_until(secs(60), |cluster| cluster.running(web) == 9)
        .unwrap();
    cluster.run_for(SOON);
    (cluster, web)
}

/// Scales the service down to `replicas`. Returns whether the leader timed out waiting for the nodes to remove the
/// surplus task from their load balancers.
fn scale_down_times_out(cluster: &mut VirtualCluster, web: ServiceId, replicas: u32) -> bool {
    cluster.scale_service(web, replicas).unwrap();
    let gone = |cluster: &VirtualCluster| {
        let left = cluster
            .store
            .service_tasks(web)
            .filter(|task| !task.status.state.is_final());
        left.count() == usize::try_from(replicas).unwrap()
    };
    let took = cluster.run_until(secs(60), gone).unwrap();
    cluster.run_for(SOON);
    assert!(took < secs(1) || took >= DEREGISTER_WITHIN, "{took:?}");
    took >= DEREGISTER_WITHIN
}

#[test]
fn scaling_down_does_not_wait_again_for_node_that_is_still_hung() {
    let (mut cluster, web) = cluster();
    cluster.set_stuck(node(3), true);
    assert!(scale_down_times_out(&mut cluster, web, 8));
    cluster.repeat_applied(node(3));
    assert!(
        !scale_down_times_out(&mut cluster, web, 7),
        "repeating an old version is not catching up"
    );
    cluster.describe(node(3), |_| {});
    cluster.run_for(SOON);
    assert!(
        !scale_down_times_out(&mut cluster, web, 6),
        "opening a new session is not catching up"
    );
    cluster.set_stuck(node(3), false);
    cluster.run_for(SOON);
    cluster.set_stuck(node(3), true);
    assert!(scale_down_times_out(&mut cluster, web, 5));
}

#[test]
fn scaling_down_does_not_wait_for_node_that_hangs_repeatedly() {
    let (mut cluster, web) = cluster();
    let mut waited = Vec::new();
    for replicas in (3..9).rev() {
        cluster.set_stuck(node(3), true);
        waited.push(scale_down_times_out(&mut cluster, web, replicas));
        cluster.set_stuck(node(3), false);
        cluster.run_for(SOON);
    }
    assert_eq!(waited, [true, true, true, false, false, false]);
    cluster.run_for(secs(1800));
    cluster.set_stuck(node(3), true);
    assert!(
        scale_down_times_out(&mut cluster, web, 2),
        "the node should be waited for again after the rate limit refills"
    );
}
