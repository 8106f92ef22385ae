//! Tests of several managers in one process, over real TLS on loopback: joining, leaving, restarts and recovery from
//! quorum loss.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::command::{create_service, remove_node, update_node};
use mesh_core::store::Store;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::spec::{NodeSpec, Role};
use mesh_model::version::VersionRange;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use meshd::manager_lifecycle::{ManagerPhase, QuorumImpact};

use crate::common::node::{Node, Stopped, leader, three_managers};
use crate::common::{TEST_TIMEOUT, commit_change, own_loopback, service};

async fn create(node: &Node, name: &str) -> ServiceId {
    let (id, transaction) =
        create_service(&node.store(), service(name, 0), now(), &mut SystemEntropy).unwrap();
    node.raft().propose(transaction).await.unwrap();
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_learns_cluster_version() {
    let manager = Node::bootstrap().await;
    let joined = Node::apply(&manager, Role::Worker, SocketAddr::from(([127, 0, 0, 1], 2377)))
        .await
        .unwrap();
    assert_eq!(joined.membership.cluster_version, VersionRange::SUPPORTED.max);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_managers_become_voters_and_replicate_store() {
    let nodes = three_managers().await;
    let ids: Vec<u64> = nodes.iter().map(Node::raft_id).collect();
    let service = create(&nodes[0], "web").await;
    for node in &nodes {
        node.wait_voters(&ids).await;
        node.wait("service", |store| store.service(service).map(drop))
            .await;
        node.served().await;
    }
    let store = nodes[2].store();
    for node in &nodes {
        let status = store.node(node.node()).unwrap().manager.clone().unwrap();
        assert_eq!(
            (status.raft_id, status.addr),
            (node.raft_id(), node.membership_file.now().manager_addr())
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_stop_and_catches_up_after_restart() {
    let [first, second, third] = three_managers().await;
    let stopped = first.stop().await;
    // The leader transferred leadership before stopping, so there is no wait for an election timeout.
    assert!(
        [&second, &third]
            .iter()
            .any(|node| node.raft().status().borrow().leader.is_some())
    );
    let service = create(leader(&[&second, &third]).await, "web").await;
    let first = stopped.start().await;
    first.wait_until_manager().await;
    first
        .wait("service created during the restart", |store| {
            store.service(service).map(drop)
        })
        .await;
    first.served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_survives_restart_of_all_managers() {
    let [first, second, third] = three_managers().await;
    let service = create(&first, "web").await;
    let stopped = [third.stop().await, second.stop().await, first.stop().await];
    let mut back = Vec::new();
    for stopped in stopped {
        back.push(stopped.start().await);
    }
    let nodes: Vec<&Node> = back.iter().collect();
    leader(&nodes).await;
    for node in nodes {
        node.served().await;
        assert!(node.store().service(service).is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_manager_join_resumes_after_restart() {
    let first = Node::bootstrap().await;
    let second = Node::admit_then_crash(&first, Role::Manager).await.start().await;
    second.wait_until_manager().await;
    first.wait_voters(&[first.raft_id(), second.raft_id()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_removed_from_raft_rejoins_with_new_id() {
    let [first, second, third] = three_managers().await;
    let gone = third.raft_id();
    first
        .raft()
        .change_members(mesh_raft::MemberChange::Remove { id: gone })
        .await
        .unwrap();
    let mut membership_file = third.membership_file.watch();
    let drawn = membership_file.wait_for(|now| now.raft_id.is_some_and(|id| id != gone));
    drop(tokio::time::timeout(TEST_TIMEOUT, drawn).await.unwrap().unwrap());
    third.wait_until_manager().await;
    first
        .wait_voters(&[first.raft_id(), second.raft_id(), third.raft_id()])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn departing_manager_is_removed_from_voters() {
    let [first, second, third] = three_managers().await;
    assert_eq!(first.lifecycle.quorum_impact().await, QuorumImpact::KeepsQuorum);
    second.lifecycle.depart().await;
    first.wait_voters(&[first.raft_id(), third.raft_id()]).await;
    let departed = |store: &Store| store.node(second.node()).unwrap().manager.is_none().then_some(());
    first.wait("departure", departed).await;
    // Make the leader leave the Raft group. It must first transfer leadership to the remaining manager.
    first.lifecycle.depart().await;
    third.wait_voters(&[third.raft_id()]).await;
    assert_eq!(third.lifecycle.quorum_impact().await, QuorumImpact::Cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_impact_is_correct_right_after_leadership_transfer() {
    let [first, second, third] = three_managers().await;
    for (from, to) in [(&first, &second), (&second, &third), (&third, &first)] {
        from.raft().transfer_leadership(Some(to.raft_id())).await.unwrap();
        to.leads().await;
        assert_eq!(to.lifecycle.quorum_impact().await, QuorumImpact::KeepsQuorum);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_services_and_tokens() {
    let [first, second, third] = three_managers().await;
    let service = create(&first, "web").await;
    third
        .wait("service", |store| store.service(service).map(drop))
        .await;
    let tokens = |node: &Node| [Role::Worker, Role::Manager].map(|role| node.token(role).to_string());
    let before = tokens(&first);
    drop((first.stop().await, second.stop().await));
    let preview = third.lifecycle.preview_new_cluster().await.unwrap();
    assert_eq!((preview.dropped.len(), preview.store.services().count()), (2, 1));
    let forced = third.lifecycle.force_new_cluster().await.unwrap();
    assert_eq!(forced.dropped, preview.dropped);
    third.leads().await;
    third.wait_voters(&[third.raft_id()]).await;
    assert!(third.store().service(service).is_some());
    assert_eq!(tokens(&third), before);
    let managers: Vec<_> = third
        .store()
        .nodes()
        .filter(|node| node.manager.is_some())
        .map(|node| node.id)
        .collect();
    assert_eq!(managers, [third.node()]);
    // The recovered cluster accepts new managers.
    let fourth = Node::join(&third, Role::Manager).await;
    fourth.wait_until_manager().await;
    create(&third, "later").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_dropped_by_force_new_cluster_become_workers() {
    let [first, second, third] = three_managers().await;
    let dropped = [first.stop().await, second.stop().await];
    third.lifecycle.force_new_cluster().await.unwrap();
    // Restart the two managers that `force_new_cluster` removed. Together they are a majority of the old Raft group,
    // but they must not form a second cluster.
    let [first, second] = dropped.map(Stopped::start);
    let (first, second) = tokio::join!(first, second);
    for node in [&first, &second] {
        node.served().await;
        node.wait_until_worker().await;
    }
    third.wait_voters(&[third.raft_id()]).await;
    set_role(&third, &first, Role::Manager).await;
    first.wait_until_manager().await;
}

/// A manager restarts with a saved address list that lacks the only running manager. It must find that manager's
/// address in its Raft state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_discovers_peers_from_raft_state() {
    let [first, second, third] = three_managers().await;
    let (gone, stopped) = (first.stop().await, second.stop().await);
    third.lifecycle.force_new_cluster().await.unwrap();
    stopped.set_known_managers(&[gone.addr(), stopped.addr()]);
    let second = stopped.start().await;
    assert_eq!(second.open_not_at(Some(second.addr())).await.0, third.addr());
    second.wait_until_worker().await;
}

/// Two nodes are offline while all managers are replaced, so the nodes know no valid manager address. The new leader
/// must connect to both nodes and send them the current managers' addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_contacts_nodes_that_know_only_stale_manager_addresses() {
    let old_managers = three_managers().await;
    let first = &old_managers[0];
    // When the leader contacts a disconnected node, it assumes that the node listens on the same port as the leader.
    // Therefore, use one port number for the future leader and for the two nodes that will go offline.
    let port = {
        let free = tokio::net::TcpListener::bind(own_loopback(1)).await.unwrap();
        free.local_addr().unwrap().port()
    };
    let at = |number| SocketAddr::new(own_loopback(number).ip(), port);
    let manager = Node::join_at(first, Role::Manager, at(1)).await;
    manager.wait_until_manager().await;
    let worker = Node::join_at(first, Role::Worker, at(2)).await;
    worker.served().await;
    let away = [manager.stop().await, worker.stop().await];
    let last = Node::join_at(first, Role::Manager, at(3)).await;
    last.wait_until_manager().await;
    set_role_of(first, away[0].node(), Role::Worker).await;
    last.wait("demotion", |store| {
        store.node(away[0].node())?.manager.is_none().then_some(())
    })
    .await;
    for old in &old_managers {
        old.lifecycle.depart().await;
    }
    last.wait_voters(&[last.raft_id()]).await;
    for old in old_managers {
        drop(old.stop().await);
    }
    for stopped in away {
        let node = stopped.start().await;
        assert_eq!(node.open_not_at(Some(node.addr())).await.0, last.addr());
        node.wait_until_worker().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_node_cannot_join_as_manager() {
    let first = Node::bootstrap().await;
    let closed = {
        let free = tokio::net::TcpListener::bind(own_loopback(0)).await.unwrap();
        free.local_addr().unwrap()
    };
    let refused = Node::apply(&first, Role::Manager, closed)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains(&format!("manager could not be added: cannot connect to {closed}")),
        "{refused}"
    );
    assert_eq!(first.store().nodes().count(), 1, "no node must be admitted");
    // Unlike a manager, a worker may join with an unreachable address.
    Node::apply(&first, Role::Worker, closed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_state_of_manager_is_deleted_after_demotion() {
    let [first, second, third] = three_managers().await;
    set_role(&first, &second, Role::Worker).await;
    second.wait_until_worker().await;
    first.wait_voters(&[first.raft_id(), third.raft_id()]).await;
    second.served().await;
    // Demote one of the last two managers. Both managers must acknowledge this Raft membership change, including the
    // manager that is being demoted.
    set_role(&first, &third, Role::Worker).await;
    third.wait_until_worker().await;
    first.wait_voters(&[first.raft_id()]).await;
    create(&first, "web").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_survives_repeated_promotion_and_demotion() {
    let first = Node::bootstrap().await;
    let second = Node::join(&first, Role::Worker).await;
    second.served().await;
    for _ in 0..2 {
        set_role(&first, &second, Role::Manager).await;
        second.wait_until_manager().await;
        first.wait_voters(&[first.raft_id(), second.raft_id()]).await;
        assert_eq!(second.keys.identity().peer().role, Role::Manager);
        set_role(&first, &second, Role::Worker).await;
        second.wait_until_worker().await;
        first.wait_voters(&[first.raft_id()]).await;
    }
    second.served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_hang_if_node_is_demoted_while_leaving_cluster() {
    let [first, second, third] = three_managers().await;
    let mut membership_file = second.membership_file.watch();
    set_role(&first, &second, Role::Worker).await;
    drop(
        membership_file
            .wait_for(|now| now.role == Role::Worker)
            .await
            .unwrap(),
    );
    second.membership_file.close().await;
    first.wait_voters(&[first.raft_id(), third.raft_id()]).await;
    second
        .wait_phase("stopped manager", |phase| matches!(phase, ManagerPhase::None))
        .await;
    drop(
        tokio::time::timeout(TEST_TIMEOUT, second.stop())
            .await
            .expect("the node should shut down"),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demoted_leader_is_replaced_by_another_manager() {
    let [first, second, third] = three_managers().await;
    set_role(&first, &first, Role::Worker).await;
    first.wait_until_worker().await;
    let leader = leader(&[&second, &third]).await;
    leader.wait_voters(&[second.raft_id(), third.raft_id()]).await;
    create(leader, "web").await;
    first.served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_manager_node_also_removes_it_from_raft_voters() {
    let [first, second, third] = three_managers().await;
    let gone = third.stop().await;
    let id = gone.node();
    let reachable_ids = [first.raft_id(), second.raft_id()].into();
    commit_change(&first.raft(), |store| {
        remove_node(store, id, true, &reachable_ids, now())
    })
    .await;
    first.wait_voters(&[first.raft_id(), second.raft_id()]).await;
    drop(gone);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_raft_state_is_kept_if_other_managers_have_no_quorum() {
    let first = Node::bootstrap().await;
    first.leads().await;
    let second = Node::join(&first, Role::Manager).await;
    second.wait_until_manager().await;
    let stopped = second.stop().await;
    let file = stopped.raft_file();
    std::fs::write(&file, "nothing that raft wrote").unwrap();
    let second = stopped.start().await;
    let phase = second.lifecycle.phase().borrow().clone();
    let ManagerPhase::Failed { error } = phase else {
        panic!("corrupt Raft state must fail the manager")
    };
    assert!(
        error.contains("state.redb") && error.contains("--force-new-cluster"),
        "{error}"
    );
    assert_eq!(std::fs::read_to_string(file).unwrap(), "nothing that raft wrote");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_without_raft_state_rejoins_with_new_id() {
    let [first, second, third] = three_managers().await;
    let lost = third.raft_id();
    let stopped = third.stop().await;
    std::fs::remove_dir_all(stopped.raft_file().parent().unwrap()).unwrap();
    let third = stopped.start().await;
    third.wait_until_manager().await;
    assert_ne!(third.raft_id(), lost);
    first
        .wait_voters(&[first.raft_id(), second.raft_id(), third.raft_id()])
        .await;
    assert!(first.raft().members().borrow().is_removed(lost));
}

/// Two managers are restored from backups that were made when the cluster had fewer managers. Both must rejoin with new
/// Raft IDs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_restored_from_stale_backup_gets_new_raft_id() {
    let stopped = Node::bootstrap().await.stop().await;
    let single_manager_backup = stopped.copy();
    let first = stopped.start().await;
    first.leads().await;
    let second = Node::join(&first, Role::Manager).await;
    second.wait_until_manager().await;
    let stopped = second.stop().await;
    let one_of_two = stopped.copy();
    let second = stopped.start().await;
    second.wait_until_manager().await;
    leader(&[&first, &second]).await;
    let third = Node::join(&first, Role::Manager).await;
    third.wait_until_manager().await;
    let old_ids = [first.raft_id(), second.raft_id()];
    let second = second.stop().await.restore(one_of_two).start().await;
    second.wait_until_manager().await;
    let first = first.stop().await.restore(single_manager_backup).start().await;
    first.wait_until_manager().await;
    third
        .wait_voters(&[first.raft_id(), second.raft_id(), third.raft_id()])
        .await;
    assert!(
        old_ids
            .iter()
            .all(|number| third.raft().members().borrow().is_removed(*number))
    );
}

#[tokio::test]
async fn sole_manager_starts_with_a_delay_after_restore_from_backup() {
    let stopped = Node::bootstrap().await.stop().await;
    let copy = stopped.copy();
    let first = stopped.restore(copy).start().await;
    assert!(matches!(
        *first.lifecycle.phase().borrow(),
        ManagerPhase::Failed { .. }
    ));
    // A manager that was restored from a backup waits 10 s for other managers. Advance tokio's clock to skip most of
    // that wait.
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(9)).await;
    tokio::time::resume();
    assert!(matches!(
        *first.lifecycle.phase().borrow(),
        ManagerPhase::Failed { .. }
    ));
    first.wait_until_manager().await;
    first.leads().await;
    create(&first, "web").await;
}

/// The test binds the manager's port while the daemon is stopped. On a real host, any local user could do the same,
/// unless the DNS server process keeps the port bound, as it normally does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_cannot_start_until_its_port_is_free() {
    let [first, second, third] = three_managers().await;
    let addr = third.addr();
    let stopped = third.stop().await;
    let taken = tokio::net::TcpListener::bind(addr).await.unwrap();
    let third = stopped.start().await;
    let phase = third.lifecycle.phase().borrow().clone();
    let ManagerPhase::Failed { error } = phase else {
        panic!("a port conflict must fail the manager")
    };
    let holder = format!("(process {})", std::process::id());
    assert!(
        error.contains(&holder) && error.contains(&addr.to_string()),
        "{error}"
    );
    third.open_not_at(Some(addr)).await;
    drop(taken);
    third.wait_until_manager().await;
    first
        .wait_voters(&[first.raft_id(), second.raft_id(), third.raft_id()])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_managers_learn_the_new_address_of_a_manager() {
    let [first, second, third] = three_managers().await;
    let stopped = third.stop().await;
    let addr = stopped.change_port().await;
    let third = stopped.start().await;
    first
        .wait("new address", |store| {
            let manager = store.node(third.node())?.manager.as_ref()?;
            (manager.addr == addr).then_some(())
        })
        .await;
    first
        .wait_voters(&[first.raft_id(), second.raft_id(), third.raft_id()])
        .await;
    // Wait for the follower too, because it applies the change later than the leader.
    let mut members = second.raft().members();
    let learned = members.wait_for(|members| members.get(third.raft_id()).unwrap().addr == Some(addr));
    tokio::time::timeout(TEST_TIMEOUT, learned)
        .await
        .unwrap()
        .unwrap();
}

/// Changes a node's desired role, as `node promote` and `node demote` do.
async fn set_role(leader: &Node, node: &Node, role: Role) {
    set_role_of(leader, node.node(), role).await;
}

async fn set_role_of(leader: &Node, node: NodeId, role: Role) {
    commit_change(&leader.raft(), |store| {
        let known = store.node(node).unwrap();
        let spec = NodeSpec {
            role,
            ..known.spec.clone()
        };
        let reachable = store
            .nodes()
            .filter_map(|node| Some(node.manager.as_ref()?.raft_id))
            .collect();
        update_node(store, known.id, known.meta.version, spec, &reachable, now())
    })
    .await;
}
