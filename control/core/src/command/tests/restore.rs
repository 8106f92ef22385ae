//! Tests for restoring a cluster from a backup.

use super::*;
use crate::testing::VirtualCluster;

/// Returns a manager's join request for `restore_cluster`, with the ID, host name and address of node `number`.
fn manager(number: u32) -> JoinNode {
    let mut request = join_request(number);
    (request.spec.role, request.manager) = (Role::Manager, Some(status(77)));
    request
}

#[test]
fn restored_cluster_does_not_reuse_ids_allocated_after_backup() {
    let mut fixture = Fixture::new();
    let backup = fixture.store.clone();
    let lost = fixture.network(network_spec("lost")).unwrap();
    let lost = fixture.store.network(lost).unwrap().vni;
    fixture.store = backup.clone();
    fixture.apply(&restore_cluster(&backup, manager(9), &[], AT).unwrap());
    let new = fixture.network(network_spec("new")).unwrap();
    assert!(fixture.store.network(new).unwrap().vni > lost);
    assert!(fixture.store.next_endpoint().0 > backup.next_endpoint().0 + 1_000_000);
}

#[test]
fn restored_manager_can_replace_node_from_backup() {
    let mut fixture = Fixture::new();
    fixture
        .join(2, |join| {
            drop(join.spec.labels.insert("disk".to_owned(), "ssd".to_owned()));
        })
        .unwrap();
    fixture.apply(&restore_cluster(&fixture.store, manager(2), &[], AT).unwrap());
    let (old, new) = (fixture.node(1), fixture.node(2));
    assert_eq!(
        (old.spec.role, &old.manager, old.status.state),
        (Role::Worker, &None, NodeState::Down)
    );
    assert_eq!((new.spec.role, &new.manager), (Role::Manager, &Some(status(77))));
    assert_eq!(
        (
            new.description.hostname.as_str(),
            new.spec.labels["disk"].as_str()
        ),
        ("n2", "ssd")
    );
}

#[test]
fn workers_keep_tasks_for_five_minutes_after_restore() {
    let mut cluster = VirtualCluster::new(3, 1);
    let service = cluster.create_service(service_spec("web", 3)).unwrap();
    cluster.run_for(Duration::from_secs(2));
    let tasks = |cluster: &VirtualCluster| -> BTreeSet<_> {
        cluster.live(service).iter().map(|task| task.id).collect()
    };
    let before = tasks(&cluster);
    let [late, lost] = [2, 3].map(NodeId::from_bits);
    cluster.silence(late);
    cluster.silence(lost);
    cluster
        .commit(&restore_cluster(&cluster.store, manager(1), &[], cluster.now).unwrap())
        .unwrap();
    cluster.new_leader();
    cluster.run_for(Duration::from_secs(290));
    assert_eq!(tasks(&cluster), before);
    cluster.resume(late);
    cluster.run_for(Duration::from_secs(20));
    let states = [late, lost].map(|id| cluster.node(id).status.state);
    assert_eq!(states, [NodeState::Ready, NodeState::Down]);
    assert_eq!(
        (
            tasks(&cluster).intersection(&before).count(),
            cluster.running(service)
        ),
        (2, 3)
    );
}

#[test]
fn tasks_of_node_removed_by_restore_are_replaced_at_once() {
    let mut cluster = VirtualCluster::new(2, 1);
    let service = cluster.create_service(service_spec("web", 2)).unwrap();
    cluster.run_for(Duration::from_secs(2));
    let [kept, removed] = [1, 2].map(NodeId::from_bits);
    cluster.silence(removed);
    cluster
        .commit(&restore_cluster(&cluster.store, manager(1), &[removed], cluster.now).unwrap())
        .unwrap();
    cluster.new_leader();
    cluster.run_for(Duration::from_secs(10));
    assert!(cluster.store.node(removed).is_none());
    assert_eq!(
        cluster
            .live(service)
            .iter()
            .map(|task| task.node)
            .collect::<Vec<_>>(),
        [Some(kept); 2]
    );
}
