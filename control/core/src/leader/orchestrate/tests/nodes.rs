//! Tests of what happens to tasks when their node goes down or is drained, paused or removed.

use mesh_model::object::NodeState;

use super::*;

#[test]
fn task_of_removed_service_stays_in_store_while_node_is_down() {
    let (mut cluster, service) = running(2, 2);
    cluster.silence(node(2));
    cluster.run_for(secs(10));
    cluster.remove_service(service).unwrap();
    cluster.run_for(secs(10));
    let left: Vec<_> = cluster.store.service_tasks(service).cloned().collect();
    assert_eq!(
        left.len(),
        1,
        "the task should remain, since the down node may still use its address"
    );
    assert_eq!(
        (left[0].node, left[0].desired_state),
        (Some(node(2)), TaskState::Remove)
    );
    cluster.resume(node(2));
    cluster
        .run_until(secs(2), |cluster| cluster.store.task_count() == 0)
        .unwrap();
}

#[test]
fn tasks_of_down_node_are_replaced_and_old_tasks_stop_after_node_returns() {
    let (mut cluster, service) = running(3, 3);
    let lost = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(3)))
        .unwrap();
    cluster.silence(node(3));
    cluster
        .run_until(secs(10), |cluster| cluster.live(service).len() == 4)
        .unwrap();
    let took = converge(&mut cluster, service, 3);
    assert!(
        took < Duration::from_millis(200),
        "the replacement should start immediately: {took:?}"
    );
    let old = cluster.store.task(lost.id).unwrap();
    assert_eq!(
        (old.desired_state, old.status.state),
        (TaskState::Shutdown, TaskState::Running)
    );
    cluster.resume(node(3));
    cluster.run_for(secs(1));
    assert_eq!(
        cluster.store.task(lost.id).unwrap().status.state,
        TaskState::Shutdown
    );
    assert!(
        !by_node(&cluster, service).contains_key(&node(3)),
        "tasks should not move back automatically"
    );
    cluster.check_assignments();
}

#[test]
fn tasks_of_failed_node_are_replaced_without_restart_delay() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("web", 2);
    spec.task.restart.delay = secs(60);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    cluster.silence(node(2));
    cluster.run_for(secs(12));
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(1), 2)]
    );
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn drain_starts_replacement_only_after_old_task_stops() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster.set_behaviour(Behaviour {
        stop: secs(3),
        ..Behaviour::default()
    });
    let mut spec = service_spec("web", 2);
    spec.task.restart.delay = secs(60);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(2));
    assert_eq!(
        cluster.running(service),
        1,
        "the new task waits for the old one to stop"
    );
    assert!(
        cluster
            .live(service)
            .iter()
            .any(|task| task.desired_state == TaskState::Ready)
    );
    cluster.run_for(Duration::from_millis(1500));
    assert_eq!(cluster.running(service), 2, "the restart delay should not apply");
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(2), 2)]
    );
}

#[test]
fn paused_node_keeps_tasks_but_gets_no_new_ones() {
    let (mut cluster, service) = running(2, 2);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 4 }
        })
        .unwrap();
    converge(&mut cluster, service, 4);
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(1), 3), (node(2), 1)]
    );
}

#[test]
fn tasks_move_when_node_stops_matching_constraints() {
    let mut cluster = VirtualCluster::new(2, 5);
    let zone = |value: &str| [("zone".to_owned(), value.to_owned())].into();
    cluster
        .update_node(node(1), |spec| spec.labels = zone("a"))
        .unwrap();
    let mut spec = service_spec("web", 2);
    spec.task.placement.constraints = vec!["node.labels.zone==a".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(1), 2)]
    );
    cluster
        .update_node(node(2), |spec| spec.labels = zone("a"))
        .unwrap();
    cluster
        .update_node(node(1), |spec| spec.labels = zone("b"))
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(2), 2)]
    );
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn tasks_of_removed_node_are_orphaned_and_replaced() {
    let (mut cluster, service) = running(3, 3);
    let lost = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(3)))
        .unwrap();
    cluster.remove_node(node(3), true).unwrap();
    cluster.run_for(SOON);
    converge(&mut cluster, service, 3);
    let old = cluster.store.task(lost.id).unwrap();
    assert_eq!(
        (old.status.state, old.status.err.as_str()),
        (
            TaskState::Orphaned,
            "node left, was removed or has been down for 24 hours"
        )
    );
    assert!(!by_node(&cluster, service).contains_key(&node(3)));
}

#[test]
fn tasks_are_orphaned_after_node_is_down_for_a_day() {
    let (mut cluster, service) = running(2, 2);
    let lost = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(2)))
        .unwrap();
    cluster.silence(node(2));
    cluster.run_for(Duration::from_hours(23));
    assert_eq!(
        cluster.store.task(lost.id).unwrap().status.state,
        TaskState::Running
    );
    cluster.run_for(Duration::from_hours(2));
    assert_eq!(
        cluster.store.task(lost.id).unwrap().status.state,
        TaskState::Orphaned
    );
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn pending_replacements_are_dropped_when_node_returns() {
    let (mut cluster, service) = running(1, 2);
    let before = ids(&cluster.live(service));
    cluster.silence(node(1));
    cluster.run_for(secs(10));
    let new = cluster
        .live(service)
        .into_iter()
        .filter(|task| !before.contains(&task.id));
    let waiting: Vec<_> = new.map(|task| task.status.err).collect();
    assert_eq!(
        waiting,
        ["no suitable node (1 node not available for new tasks)"; 2]
    );
    cluster.resume(node(1));
    cluster.run_for(SOON);
    assert_eq!(cluster.running(service), 2);
    assert_eq!(ids(&cluster.live(service)), before);
    cluster.check_assignments();
}

#[test]
fn tasks_of_crashed_node_are_marked_failed_when_it_reconnects() {
    let (mut cluster, service) = running(2, 4);
    let now = cluster.now;
    cluster.silence(node(2));
    cluster.agent(node(2)).crash(now);
    cluster.run_for(secs(12));
    assert_eq!(cluster.running(service), 4);
    cluster.resume(node(2));
    cluster.run_for(SOON);
    let ended = cluster
        .store
        .node_tasks(node(2))
        .map(|task| task.status.state)
        .collect::<Vec<_>>();
    assert_eq!(
        ended,
        [TaskState::Failed; 2],
        "the node should report its lost tasks as failed"
    );
    assert_eq!(cluster.running(service), 4);
    cluster.check_assignments();
}

#[test]
fn briefly_disconnected_node_keeps_its_tasks() {
    let (mut cluster, service) = running(3, 6);
    let tasks = ids(&cluster.live(service));
    for number in [1, 2, 3] {
        cluster.silence(node(number));
        cluster.run_for(secs(2));
        cluster.resume(node(number));
        cluster.run_for(secs(2));
    }
    assert_eq!(ids(&cluster.live(service)), tasks);
    assert_eq!(cluster.running(service), 6);
}

#[test]
fn task_on_unresponsive_drained_node_is_replaced_only_after_node_is_marked_down() {
    let (mut cluster, service) = running(2, 2);
    cluster.silence(node(2));
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(cluster.running(service), 1, "the old task may still be running");
    cluster.run_for(secs(4));
    assert_eq!(cluster.running(service), 2);
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(1), 2)]
    );
}

#[test]
fn draining_all_nodes_leaves_tasks_pending() {
    let (mut cluster, service) = running(2, 3);
    for number in [1, 2] {
        cluster
            .update_node(node(number), |spec| spec.availability = Availability::Drain)
            .unwrap();
    }
    cluster.run_for(SOON);
    assert_eq!((cluster.running(service), cluster.live(service).len()), (0, 3));
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.running(service), 3);
}

#[test]
fn service_converges_despite_frequent_leader_changes() {
    let mut cluster = VirtualCluster::new(4, 9);
    let service = cluster.create_service(service_spec("web", 10)).unwrap();
    for round in 0..30 {
        let pause = Duration::from_millis(cluster.below(300));
        cluster.run_for(pause);
        cluster.new_leader();
        let task = cluster
            .live(service)
            .into_iter()
            .find(|task| task.status.state == TaskState::Running);
        if let Some(task) = task.filter(|_| round % 3 == 0) {
            end(&mut cluster, &task, TaskState::Failed);
        }
    }
    converge(&mut cluster, service, 10);
    assert_eq!(slots(&cluster, service), (1..=10).collect::<Vec<_>>());
    cluster.run_for(SOON);
    cluster.check_assignments();
}

#[test]
fn host_shutdown_replaces_task_without_using_restart_attempt() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("web", 2);
    spec.task.restart.condition = RestartCondition::OnFailure;
    (spec.task.restart.delay, spec.task.restart.max_attempts) = (secs(60), 1);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    let old = cluster
        .live(service)
        .into_iter()
        .find(|task| task.node == Some(node(2)))
        .unwrap();
    cluster.report_unschedulable(node(2), "the host is shutting down");
    cluster
        .agent(node(2))
        .report_health(old.id, mesh_model::object::Health::Stopping);
    cluster.run_for(secs(15));
    let old = cluster.store.task(old.id).unwrap();
    assert_eq!(old.status.state, TaskState::Shutdown);
    assert!(old.departure.is_some_and(|departure| departure.deregistered));
    assert_eq!(
        by_node(&cluster, service).into_iter().collect::<Vec<_>>(),
        [(node(1), 2)]
    );
    assert_eq!(cluster.running(service), 2);
    assert!(cluster.live(service).iter().all(|task| task.restarts.is_empty()));
}

#[test]
fn replicas_stay_spread_when_workers_boot_late_after_power_cut() {
    let (mut cluster, service) = running(3, 6);
    let (before, now) = (by_node(&cluster, service), cluster.now);
    for id in [1, 2, 3].map(node) {
        cluster.silence(id);
        cluster.agent(id).crash(now);
    }
    cluster.boot_leader();
    cluster.resume(node(1));
    cluster.run_for(secs(30));
    assert_eq!(
        cluster.agent(node(1)).running().count(),
        2,
        "the manager should restart only its own tasks"
    );
    cluster.resume(node(2));
    cluster.resume(node(3));
    cluster.run_for(secs(10));
    assert_eq!(
        (by_node(&cluster, service), cluster.running(service)),
        (before, 6)
    );
}

#[test]
fn only_node_is_not_ready_after_power_cut_until_it_has_reported_its_tasks() {
    let (mut cluster, service) = running(1, 2);
    let now = cluster.now;
    cluster.silence(node(1));
    cluster.agent(node(1)).crash(now);
    cluster.boot_leader();
    cluster.run_for(secs(1));
    assert_eq!(cluster.node(node(1)).status.state, NodeState::Unknown);
    cluster.resume(node(1));
    cluster.run_for(secs(10));
    assert_eq!(cluster.node(node(1)).status.state, NodeState::Ready);
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn tasks_are_replaced_if_worker_never_boots_after_power_cut() {
    let (mut cluster, service) = running(2, 4);
    cluster.silence(node(2));
    cluster.boot_leader();
    cluster.run_for(secs(150));
    assert_eq!(by_node(&cluster, service), [(node(1), 4)].into());
}
