//! Tests that the scheduler counts the tasks whose volumes are being created or moved.

use mesh_model::spec::ServiceSpec;

use super::*;
use crate::leader::scheduler::volumes::drain_obstacles;
use crate::testing::volume;

/// Returns a service whose replicas have a volume each.
fn members(name: &str, replicas: u32, per_node: u64) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    spec.task
        .container
        .options
        .mounts
        .push(volume(&format!("{name}-{{{{.Task.Slot}}}}")));
    spec.task.placement.max_replicas_per_node = per_node;
    spec
}

#[test]
fn members_with_new_volumes_are_spread() {
    for seed in 0..20 {
        let mut cluster = VirtualCluster::new(3, seed);
        cluster.loss = seed % 3 * 15;
        let services = [("limited", 1), ("plain", 0)]
            .map(|(name, limit)| cluster.create_service(members(name, 3, limit)));
        for service in services.map(Result::unwrap) {
            converge(&mut cluster, service, 3);
            assert_eq!(by_node(&cluster, service).len(), 3, "seed {seed}");
        }
    }
}

#[test]
fn task_that_waits_for_its_new_volume_keeps_its_resources() {
    let mut cluster = VirtualCluster::new(2, 7);
    cluster.run_for(SOON);
    let memory = cluster.node(node(1)).description.resources.memory_bytes;
    let services = [members("db", 1, 0), service_spec("api", 1)].map(|mut spec| {
        spec.task.resources.reservations.memory_bytes = memory;
        cluster.create_service(spec).unwrap()
    });
    for service in services {
        converge(&mut cluster, service, 1);
    }
}

#[test]
fn concurrent_drains_spread_members() {
    let mut cluster = VirtualCluster::new(2, 7);
    cluster.moves_volumes = true;
    let service = cluster.create_service(members("etcd", 2, 0)).unwrap();
    converge(&mut cluster, service, 2);
    (3..=4).for_each(|number| drop(cluster.join(join_request(number))));
    cluster.run_for(SOON);
    for number in [1, 2] {
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Drain)
            .unwrap();
    }
    cluster.run_for(secs(60));
    assert_eq!(by_node(&cluster, service), [(node(3), 1), (node(4), 1)].into());
}

#[test]
fn drain_that_cannot_finish_is_explained_beforehand() {
    let mut cluster = VirtualCluster::new(2, 7);
    let service = cluster.create_service(members("etcd", 2, 1)).unwrap();
    converge(&mut cluster, service, 2);
    let notes = drain_obstacles(&cluster.store, node(2));
    assert!(
        matches!(&notes[..], [note] if note.contains("max replicas per node") && note.contains("add or")),
        "{notes:?}"
    );
    cluster.join(join_request(3)).unwrap();
    cluster.run_for(SOON);
    assert_eq!(drain_obstacles(&cluster.store, node(2)), [""; 0]);
}

#[test]
fn scale_down_with_data_removes_highest_slots() {
    let mut cluster = VirtualCluster::new(2, 7);
    let service = cluster.create_service(members("db", 3, 0)).unwrap();
    converge(&mut cluster, service, 3);
    let first = cluster.live(service).remove(0);
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(1));
    cluster.scale_service(service, 2).unwrap();
    converge(&mut cluster, service, 2);
    assert_eq!(slots(&cluster, service), [1, 2]);
}
