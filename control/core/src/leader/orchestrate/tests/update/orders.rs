//! Tests of update order, parallelism and delay.

use mesh_model::spec::ServiceSpec;

use super::*;

fn ordered(order: UpdateOrder, parallelism: u64) -> UpdateConfig {
    UpdateConfig {
        parallelism,
        order,
        ..UpdateConfig::default()
    }
}

/// Runs the cluster until the service's update ends. Returns the minimum and the maximum number of tasks that ran at
/// the same time. The maximum includes tasks that are being stopped, and the minimum excludes them.
fn extremes(cluster: &mut VirtualCluster, service: ServiceId) -> (usize, usize) {
    let (mut fewest, mut most) = (usize::MAX, 0);
    while state_of(cluster, service) == Some(UpdateState::Updating) {
        fewest = fewest.min(cluster.running(service));
        most = most.max(observed(cluster, service, TaskState::Running));
        cluster.run_for(Duration::from_millis(1));
    }
    (fewest, most)
}

/// Returns the number of the service's tasks with observed state `state`, regardless of their desired state.
fn observed(cluster: &VirtualCluster, service: ServiceId, state: TaskState) -> usize {
    cluster
        .store
        .service_tasks(service)
        .filter(|task| task.status.state == state)
        .count()
}

#[test]
fn stop_first_update_prepares_new_task_while_old_task_stops() {
    let (mut cluster, service) = updating(2, 1, UpdateConfig::default());
    let old = cluster.live(service)[0].clone();
    cluster.set_behaviour(Behaviour {
        stop: secs(3),
        ..Behaviour::default()
    });
    set_image(&mut cluster, service, NEXT);
    cluster.run_for(secs(2));
    let new = cluster.live(service)[0].clone();
    assert_eq!(
        (new.desired_state, new.status.state),
        (TaskState::Ready, TaskState::Ready)
    );
    assert_eq!(
        cluster.store.task(old.id).unwrap().status.state,
        TaskState::Running
    );
    let ended = |cluster: &VirtualCluster| cluster.store.task(old.id).unwrap().status.state.is_final();
    cluster.run_until(secs(2), ended).unwrap();
    assert_eq!(cluster.running(service), 0);
    let gap = cluster
        .run_until(secs(1), |cluster| cluster.running(service) == 1)
        .unwrap();
    assert!(
        gap < Duration::from_millis(20),
        "downtime should be only the start time of the new task: {gap:?}"
    );
    assert_eq!(
        cluster.store.task(old.id).unwrap().status.state,
        TaskState::Shutdown
    );
}

#[test]
fn start_first_update_stops_old_task_once_new_task_is_running() {
    let (mut cluster, service) = updating(2, 1, ordered(UpdateOrder::StartFirst, 1));
    set_image(&mut cluster, service, NEXT);
    assert_eq!(extremes(&mut cluster, service), (1, 2));
    assert_eq!(images(&cluster, service), all(NEXT, 1));
}

/// Returns a cluster and a service with the update order `start-first`. The service has one task on each node and a
/// limit of one replica per node.
fn one_replica_per_node(nodes: u32, parallelism: u64) -> (VirtualCluster, ServiceId) {
    let (mut cluster, service) = updating(nodes, nodes, ordered(UpdateOrder::StartFirst, parallelism));
    let limit = |spec: &mut mesh_model::spec::ServiceSpec| spec.task.placement.max_replicas_per_node = 1;
    cluster.update_service(service, limit).unwrap();
    cluster.run_for(secs(1));
    (cluster, service)
}

#[test]
fn replacement_task_is_pending_while_cluster_has_only_a_paused_node() {
    let (mut cluster, service) = one_replica_per_node(1, 1);
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Pause)
        .unwrap();
    set_image(&mut cluster, service, NEXT);
    cluster.run_for(secs(2));
    let waits = |task: &Task| task.node.is_none() && task.status.err.contains("not available");
    assert!(
        cluster.live(service).iter().any(waits),
        "{:#?}",
        cluster.live(service)
    );
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.run_for(secs(1));
    assert!(
        cluster.live(service).iter().all(|task| task.node.is_some()),
        "{:#?}",
        cluster.live(service)
    );
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 1));
}

#[test]
fn update_continues_while_one_replacement_task_is_pending() {
    let (mut cluster, service) = one_replica_per_node(4, 2);
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Pause)
        .unwrap();
    set_image(&mut cluster, service, NEXT);
    cluster.run_for(secs(60));
    assert_eq!(
        images(&cluster, service),
        [(GOOD.into(), 1), (NEXT.into(), 3)].into()
    );
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Active)
        .unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 4));
}

#[test]
fn start_first_update_of_global_service_ignores_max_replicas_per_node() {
    let mut cluster = VirtualCluster::new(2, 7);
    let mut spec = service_spec("web", 1);
    (spec.mode, spec.update) = (ServiceMode::Global, ordered(UpdateOrder::StartFirst, 1));
    spec.task.placement.max_replicas_per_node = 1;
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    set_image(&mut cluster, service, NEXT);
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 2));
}

/// A replica that is being updated counts against the parallelism limit until its new task is running and the update's
/// `delay` has passed.
#[test]
fn update_respects_parallelism() {
    for (parallelism, at_once) in [(1, 1), (2, 2), (5, 5), (9, 6), (0, 6)] {
        let (mut cluster, service) = updating(3, 6, ordered(UpdateOrder::StopFirst, parallelism));
        set_image(&mut cluster, service, NEXT);
        assert_eq!(
            extremes(&mut cluster, service),
            (6 - at_once, 6),
            "stop-first, {parallelism}"
        );
        assert_eq!(images(&cluster, service), all(NEXT, 6));

        let (mut cluster, service) = updating(3, 6, ordered(UpdateOrder::StartFirst, parallelism));
        set_image(&mut cluster, service, NEXT);
        assert_eq!(
            extremes(&mut cluster, service),
            (6, 6 + at_once),
            "start-first, {parallelism}"
        );
        assert_eq!(images(&cluster, service), all(NEXT, 6));
    }
}

#[test]
fn update_waits_for_configured_delay_between_replicas() {
    let config = UpdateConfig {
        delay: secs(10),
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 3, config);
    set_image(&mut cluster, service, NEXT);
    for done in 1..=3 {
        cluster.run_for(secs(9));
        assert_eq!(images(&cluster, service)[NEXT], done, "{done} after nine seconds");
        cluster.run_for(Duration::from_millis(1100));
    }
    assert_eq!(
        state_of(&cluster, service),
        Some(UpdateState::Completed),
        "the update should complete one delay after the last slot"
    );
}

#[test]
fn parallel_update_waits_for_delay_between_batches() {
    let config = UpdateConfig {
        delay: secs(10),
        parallelism: 2,
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 5, config);
    set_image(&mut cluster, service, NEXT);
    for done in [2, 4, 5] {
        cluster.run_for(secs(9));
        assert_eq!(images(&cluster, service)[NEXT], done);
        cluster.run_for(Duration::from_millis(1100));
    }
    assert_eq!(state_of(&cluster, service), Some(UpdateState::Completed));
}

#[test]
fn slots_without_running_task_are_updated_first() {
    let mut cluster = VirtualCluster::new(1, 7);
    let mut spec = service_spec("web", 4);
    spec.task.restart.condition = RestartCondition::None;
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 4);
    let third = cluster
        .live(service)
        .into_iter()
        .find(|task| task.slot == 3)
        .unwrap();
    end(&mut cluster, &third, TaskState::Failed);
    cluster.run_for(secs(1));
    cluster
        .update_service(service, |spec| spec.update.delay = secs(60))
        .unwrap();
    set_image(&mut cluster, service, NEXT);
    assert_eq!(
        update(&cluster, service).slots,
        4,
        "the slot without a live task should be updated too"
    );
    cluster.run_for(secs(1));
    let new = cluster
        .live(service)
        .into_iter()
        .find(|task| task.spec.container.image == NEXT)
        .unwrap();
    assert_eq!(
        (new.slot, images(&cluster, service)),
        (3, [(GOOD.into(), 3), (NEXT.into(), 1)].into())
    );
}

#[test]
fn replica_not_yet_updated_is_restarted_with_old_spec() {
    let config = UpdateConfig {
        delay: secs(60),
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 3, config);
    set_image(&mut cluster, service, NEXT);
    cluster.run_for(secs(1));
    let old = cluster
        .live(service)
        .into_iter()
        .find(|task| task.spec.container.image == GOOD)
        .unwrap();
    end(&mut cluster, &old, TaskState::Failed);
    cluster.run_for(secs(2));
    assert_eq!(
        images(&cluster, service),
        [(GOOD.into(), 2), (NEXT.into(), 1)].into()
    );
    assert_eq!(
        update(&cluster, service).failed.len(),
        0,
        "the new version did not fail"
    );
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 3));
}

#[test]
fn update_replaces_unassigned_tasks_immediately() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut cluster = VirtualCluster::new(2, 7);
        let mut spec = service_spec("web", 3);
        (spec.update.order, spec.update.parallelism) = (order, 0);
        spec.task.placement.constraints = vec!["node.labels.zone==a".parse().unwrap()];
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(SOON);
        assert_eq!(cluster.running(service), 0);
        cluster
            .update_service(service, |spec| spec.task.placement.constraints.clear())
            .unwrap();
        let took = converge(&mut cluster, service, 3);
        assert!(took < secs(1), "{took:?}");
    }
}

#[test]
fn leader_does_bounded_work_per_task_when_large_service_is_updated() {
    let (mut cluster, service) = updating(30, 300, ordered(UpdateOrder::StartFirst, 0));
    let before = cluster.leader_work;
    set_image(&mut cluster, service, NEXT);
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 300));
    cluster
        .update_service(service, |spec| spec.update.parallelism = 5)
        .unwrap();
    set_image(&mut cluster, service, GOOD);
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(GOOD, 300));
    let per_task = (cluster.leader_work - before) / 600;
    assert!(per_task <= 1500, "{per_task} steps per replaced task");
    assert_eq!(cluster.conflicts, 0);
    cluster.check_assignments();
}

#[test]
fn update_stops_old_task_first_if_host_port_conflicts() {
    let port = |published| {
        let (target, protocol) = (
            mesh_model::port::Port::new(80).unwrap(),
            mesh_model::port::Protocol::Tcp,
        );
        let (published, mode) = (
            mesh_model::port::Port::new(published),
            mesh_model::port::PublishMode::Host,
        );
        mesh_model::port::PublishedPort {
            published,
            target,
            protocol,
            mode,
        }
    };
    for (global, replicas, nodes) in [(true, 0, 3), (false, 3, 3), (false, 2, 3)] {
        let mut cluster = VirtualCluster::new(nodes, 7);
        let mut spec = service_spec("web", replicas);
        if global {
            spec.mode = ServiceMode::Global;
        }
        spec.update.order = UpdateOrder::StartFirst;
        spec.endpoint.ports = vec![port(8080)];
        let service = cluster.create_service(spec).unwrap();
        let tasks = if global { 3 } else { replicas as usize };
        converge(&mut cluster, service, tasks);
        set_image(&mut cluster, service, NEXT);
        let has_spare_node = tasks < nodes as usize;
        let (fewest, _) = extremes(&mut cluster, service);
        assert_eq!(fewest, if has_spare_node { tasks } else { tasks - 1 });
        assert_eq!(images(&cluster, service), all(NEXT, tasks));
    }
}

#[test]
fn update_is_not_completed_while_old_task_is_stopping() {
    let config = UpdateConfig {
        monitor: secs(1),
        ..ordered(UpdateOrder::StartFirst, 1)
    };
    let (mut cluster, service) = updating(2, 1, config);
    cluster.set_image_behaviour(
        GOOD,
        Behaviour {
            stop: secs(8),
            ..Behaviour::default()
        },
    );
    set_image(&mut cluster, service, NEXT);
    let took = until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(observed(&cluster, service, TaskState::Running), 1);
    assert!(
        (secs(8)..secs(10)).contains(&took),
        "the update should end with the old task: {took:?}"
    );
}

#[test]
fn start_first_stops_old_task_only_if_new_one_then_fits() {
    for (constraint, image) in [("node.hostname!=nowhere", NEXT), ("node.hostname==nowhere", GOOD)] {
        let (mut cluster, service) = updating(1, 1, ordered(UpdateOrder::StartFirst, 1));
        let change = |spec: &mut ServiceSpec| {
            spec.task.container.image = NEXT.to_owned();
            spec.task.placement.max_replicas_per_node = 1;
            spec.task.placement.constraints = vec![constraint.parse().unwrap()];
        };
        cluster.update_service(service, change).unwrap();
        cluster.run_for(secs(60));
        assert_eq!(images(&cluster, service), all(image, 1));
    }
}
