//! Tests of network attachment services. Such a service represents one standalone container that is attached to a
//! cluster network.

use mesh_model::spec::NetworkSpec;

use super::*;
use crate::command::{AttachContainer, attach_container};
use crate::testing::network_spec;

/// Returns a cluster in which a standalone container on node 2 is attached to a network.
fn attached() -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(2, 7);
    cluster
        .create_network(NetworkSpec {
            attachable: true,
            ..network_spec("app")
        })
        .unwrap();
    let wanted = AttachContainer {
        networks: vec![("app".into(), Vec::new())],
        ..AttachContainer::default()
    };
    let made = attach_container(&cluster.store, node(2), wanted, cluster.now, &mut cluster.entropy);
    let (service, transaction) = made.unwrap();
    cluster.commit(&transaction).unwrap();
    converge(&mut cluster, service, 1);
    assert_eq!(by_node(&cluster, service), [(node(2), 1)].into());
    (cluster, service)
}

#[test]
fn network_attachment_is_deleted_when_its_task_ends() {
    let (mut cluster, service) = attached();
    let task = cluster.live(service).remove(0);
    end(&mut cluster, &task, TaskState::Complete);
    let is_gone = |cluster: &VirtualCluster| {
        cluster.store.service(service).is_none() && cluster.store.service_tasks(service).count() == 0
    };
    cluster.run_until(SOON, is_gone).unwrap();
    cluster.check_assignments();
}

#[test]
fn network_attachment_survives_drain_and_outage_but_not_node_removal() {
    let (mut cluster, service) = attached();
    let before = ids(&cluster.live(service));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(5));
    cluster.silence(node(2));
    cluster.run_for(secs(60));
    assert_eq!(ids(&cluster.live(service)), before);
    cluster.remove_node(node(2), true).unwrap();
    cluster
        .run_until(secs(5), |cluster| cluster.store.service(service).is_none())
        .unwrap();
}
