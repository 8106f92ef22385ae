//! Tests of updates of global services, which proceed node by node.

use mesh_model::spec::ServiceSpec;

use super::*;

fn global(order: UpdateOrder) -> ServiceSpec {
    let mut spec = service_spec("agent", 0);
    (spec.mode, spec.update.order) = (ServiceMode::Global, order);
    spec
}

fn running_global(nodes: u32, order: UpdateOrder) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(nodes, 7);
    let broken = Some((TaskState::Preparing, TaskState::Rejected));
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            breaks: broken,
            ..Behaviour::default()
        },
    );
    let service = cluster.create_service(global(order)).unwrap();
    converge(&mut cluster, service, nodes as usize);
    (cluster, service)
}

#[test]
fn global_service_is_updated_one_node_at_a_time() {
    for (order, fewest) in [(UpdateOrder::StopFirst, 2), (UpdateOrder::StartFirst, 3)] {
        let (mut cluster, service) = running_global(3, order);
        set_image(&mut cluster, service, NEXT);
        assert_eq!(update(&cluster, service).slots, 3);
        while state_of(&cluster, service) == Some(UpdateState::Updating) {
            assert!(cluster.running(service) >= fewest, "{order:?}");
            cluster.run_for(Duration::from_millis(1));
        }
        assert_eq!(images(&cluster, service), all(NEXT, 3));
        assert!(by_node(&cluster, service).into_values().all(|tasks| tasks == 1));
    }
}

#[test]
fn update_to_broken_image_is_rolled_back_on_all_nodes() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut cluster, service) = running_global(3, order);
        cluster
            .update_service(service, |spec| {
                spec.update.failure_action = FailureAction::Rollback;
            })
            .unwrap();
        set_image(&mut cluster, service, BAD);
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(images(&cluster, service), all(GOOD, 3));
    }
}

#[test]
fn task_on_paused_node_is_updated_once_node_is_active() {
    let (mut cluster, service) = running_global(3, UpdateOrder::StopFirst);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster
        .update_node(node(3), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(1));
    set_image(&mut cluster, service, NEXT);
    assert_eq!(update(&cluster, service).slots, 2);
    cluster.run_for(secs(60));
    assert_eq!(update(&cluster, service).state, UpdateState::Updating);
    assert_eq!(
        images(&cluster, service),
        [(GOOD.into(), 1), (NEXT.into(), 1)].into()
    );
    for number in [2, 3] {
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Active)
            .unwrap();
    }
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 3));
}
