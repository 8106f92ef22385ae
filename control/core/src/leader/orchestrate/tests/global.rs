//! Tests of global services.

use super::*;

fn global(cluster: &mut VirtualCluster) -> ServiceId {
    let mut spec = service_spec("agent", 0);
    spec.mode = ServiceMode::Global;
    cluster.create_service(spec).unwrap()
}

#[test]
fn global_service_runs_one_task_per_node() {
    let mut cluster = VirtualCluster::new(3, 5);
    let service = global(&mut cluster);
    converge(&mut cluster, service, 3);
    assert_eq!(
        by_node(&cluster, service).into_values().collect::<Vec<_>>(),
        [1, 1, 1]
    );
    let task = cluster.live(service)[0].clone();
    assert_eq!(task.slot, 0);
    assert_eq!(task.name(), format!("agent.{}.{}", task.node.unwrap(), task.id));
    cluster.join(join_request(4)).unwrap();
    converge(&mut cluster, service, 4);
    cluster.check_assignments();
}

#[test]
fn global_service_leaves_drained_node_and_waits_for_silent_node() {
    let mut cluster = VirtualCluster::new(3, 5);
    let service = global(&mut cluster);
    converge(&mut cluster, service, 3);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.silence(node(3));
    let silent = cluster.running_on(node(3));
    cluster.run_for(Duration::from_hours(25));
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [node(1), node(3)]
    );
    let observer = crate::status::rollout::Observer::default();
    let rollout = observer.rollout(
        &cluster.store,
        cluster.store.service(service).unwrap(),
        cluster.now,
    );
    assert_eq!(
        (rollout.replicas.done, rollout.replicas.total),
        (1, Some(1)),
        "no command waits for the node"
    );
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Active)
        .unwrap();
    cluster.resume(node(3));
    cluster.run_for(secs(2));
    assert_eq!(
        cluster.running(service),
        3,
        "the active node should get its task again"
    );
    assert_eq!(ids(&cluster.running_on(node(3))), ids(&silent));
    assert_eq!(cluster.live(service).len(), 3);
}

#[test]
fn global_service_update_completes_if_no_node_matches_constraints() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("agent", 0);
    spec.mode = ServiceMode::Global;
    spec.task.placement.constraints = vec!["node.labels.a==b".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(1));
    cluster
        .update_service(service, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(secs(1));
    let state = cluster
        .store
        .service(service)
        .unwrap()
        .update
        .as_ref()
        .map(|update| update.state);
    assert_eq!(state, Some(mesh_model::object::UpdateState::Completed));
}

#[test]
fn global_task_follows_restart_policy() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("agent", 0);
    (spec.mode, spec.task.restart.condition) = (ServiceMode::Global, RestartCondition::OnFailure);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    let [first, second] = <[Task; 2]>::try_from(cluster.live(service)).unwrap();
    end(&mut cluster, &first, TaskState::Failed);
    end(&mut cluster, &second, TaskState::Complete);
    cluster.run_for(SOON);
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [first.node.unwrap()]
    );
}

#[test]
fn global_service_respects_constraints() {
    let mut cluster = VirtualCluster::new(3, 5);
    let mut spec = service_spec("agent", 0);
    spec.mode = ServiceMode::Global;
    spec.task.placement.constraints = vec!["node.hostname != n2".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [node(1), node(3)]
    );
}

#[test]
fn status_of_unschedulable_global_task_includes_reason() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("agent", 0);
    spec.mode = ServiceMode::Global;
    spec.task.resources.reservations.memory_bytes = 9 << 30;
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    let task = cluster.live(service)[0].clone();
    assert_eq!(task.status.state, TaskState::Pending);
    assert_eq!(
        task.status.err,
        "no suitable node (insufficient resources on 1 node)"
    );
}

#[test]
fn removing_global_service_removes_all_tasks() {
    let mut cluster = VirtualCluster::new(3, 5);
    let service = global(&mut cluster);
    converge(&mut cluster, service, 3);
    cluster.remove_service(service).unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.store.task_count(), 0);
    cluster.join(join_request(4)).unwrap();
    cluster.run_for(SOON);
    assert_eq!(
        cluster.store.task_count(),
        0,
        "a node that joins later should get no task"
    );
}

#[test]
fn paused_node_keeps_global_task_but_gets_no_new_one() {
    let mut cluster = VirtualCluster::new(2, 5);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Pause)
        .unwrap();
    let service = global(&mut cluster);
    cluster.run_for(SOON);
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [node(1)]
    );
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Active)
        .unwrap();
    converge(&mut cluster, service, 2);
    cluster
        .update_node(node(2), |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.running(service), 2);
}

#[test]
fn global_tasks_are_added_and_removed_when_node_labels_are_changed() {
    let mut cluster = VirtualCluster::new(3, 5);
    let mut spec = service_spec("agent", 0);
    spec.mode = ServiceMode::Global;
    spec.task.placement.constraints = vec!["node.labels.agent==yes".parse().unwrap()];
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    assert_eq!(cluster.live(service).len(), 0);
    let yes = || [("agent".to_owned(), "yes".to_owned())].into();
    cluster.update_node(node(2), |spec| spec.labels = yes()).unwrap();
    cluster.update_node(node(3), |spec| spec.labels = yes()).unwrap();
    converge(&mut cluster, service, 2);
    cluster
        .update_node(node(2), |spec| spec.labels = [].into())
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!(
        by_node(&cluster, service).into_keys().collect::<Vec<_>>(),
        [node(3)]
    );
}

#[test]
fn global_task_restarts_on_same_node_after_delay() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("agent", 0);
    (spec.mode, spec.task.restart.delay) = (ServiceMode::Global, secs(5));
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    let task = cluster.live(service)[0].clone();
    end(&mut cluster, &task, TaskState::Failed);
    cluster.run_for(secs(4));
    assert_eq!(cluster.running(service), 1);
    cluster.run_for(secs(2));
    assert_eq!(cluster.running(service), 2);
    assert!(
        cluster
            .live(service)
            .iter()
            .any(|next| next.node == task.node && next.id != task.id)
    );
}

#[test]
fn global_task_history_is_limited_per_node() {
    let mut cluster = VirtualCluster::new(2, 5);
    let service = global(&mut cluster);
    converge(&mut cluster, service, 2);
    for _ in 0..8 {
        let task = cluster
            .live(service)
            .into_iter()
            .find(|task| task.node == Some(node(1)))
            .unwrap();
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(SOON);
    }
    let on = |number| cluster.store.node_tasks(node(number)).count();
    assert_eq!((on(1), on(2)), (5, 1));
}

#[test]
fn global_task_is_recreated_on_reactivated_node_regardless_of_restart_policy() {
    for condition in [RestartCondition::None, RestartCondition::OnFailure] {
        let mut cluster = VirtualCluster::new(2, 5);
        let mut spec = service_spec("agent", 0);
        (spec.mode, spec.task.restart.condition) = (ServiceMode::Global, condition);
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 2);
        cluster
            .update_node(node(2), |spec| spec.availability = Availability::Drain)
            .unwrap();
        cluster.run_for(SOON);
        assert_eq!(cluster.running(service), 1);
        cluster
            .update_node(node(2), |spec| spec.availability = Availability::Active)
            .unwrap();
        converge(&mut cluster, service, 2);
    }
}

#[test]
fn removing_node_deletes_its_global_tasks() {
    for new_leader in [false, true] {
        let mut cluster = VirtualCluster::new(3, 5);
        let service = global(&mut cluster);
        converge(&mut cluster, service, 3);
        for _ in 0..2 {
            let there = cluster
                .live(service)
                .into_iter()
                .find(|task| task.node == Some(node(3)))
                .unwrap();
            end(&mut cluster, &there, TaskState::Failed);
            cluster.run_for(secs(10));
        }
        assert!(
            cluster.store.node_tasks(node(3)).count() > 2,
            "the node should have task history"
        );
        cluster.remove_node(node(3), true).unwrap();
        if new_leader {
            cluster.new_leader();
        }
        cluster.run_for(secs(2));
        assert_eq!(
            cluster.store.node_tasks(node(3)).count(),
            0,
            "new leader: {new_leader}"
        );
        assert_eq!(cluster.store.service_tasks(service).count(), 2);
    }
}
