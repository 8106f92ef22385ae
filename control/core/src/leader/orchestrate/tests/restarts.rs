//! Tests of restart policies and task history.

use super::*;

/// Repeatedly ends the service's only task with the final state `state`, at most `times` times. Stops early if an ended
/// task is not replaced by a running task. Returns the number of tasks ended.
fn end_repeatedly(cluster: &mut VirtualCluster, service: ServiceId, state: TaskState, times: usize) -> usize {
    for round in 0..times {
        let runs = |cluster: &VirtualCluster| cluster.running(service) == 1;
        if cluster.run_until(secs(5), runs).is_none() {
            return round;
        }
        let task = cluster.live(service)[0].clone();
        end(cluster, &task, state);
        cluster.run_for(Duration::from_millis(20));
    }
    times
}

#[test]
fn failed_task_is_replaced_immediately() {
    let (mut cluster, service) = running(2, 2);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(Duration::from_millis(10));
    let took = converge(&mut cluster, service, 2);
    assert!(took < Duration::from_millis(100), "{took:?}");
    let old = cluster.store.task(first.id).unwrap();
    assert_eq!(
        (old.status.state, old.desired_state),
        (TaskState::Failed, TaskState::Shutdown)
    );
    assert_eq!(old.status.err, "task: non-zero exit (1)");
    assert_eq!(cluster.live(service)[0].slot, first.slot);
}

#[test]
fn replacement_is_prepared_during_restart_delay() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.delay = secs(5);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Complete);
    cluster.run_for(secs(1));
    let next = cluster.live(service)[0].clone();
    assert_ne!(next.id, first.id);
    assert_eq!(
        (next.desired_state, next.status.state),
        (TaskState::Ready, TaskState::Ready)
    );
    let waited = converge(&mut cluster, service, 1) + secs(1);
    assert!(
        waited >= secs(5) && waited < Duration::from_millis(5200),
        "{waited:?}"
    );
}

#[test]
fn restart_delay_survives_leader_change() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.delay = secs(20);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(8));
    cluster.new_leader();
    cluster.run_for(secs(11));
    assert_eq!(cluster.running(service), 0);
    cluster.run_for(secs(2));
    assert_eq!(cluster.running(service), 1);
}

/// Checks that the restart conditions `none`, `on-failure` and `any` have the same meaning as in Docker Swarm.
#[test]
fn restart_condition_decides_whether_task_is_replaced() {
    let cases = [
        (RestartCondition::None, TaskState::Failed, 1),
        (RestartCondition::None, TaskState::Complete, 1),
        (RestartCondition::OnFailure, TaskState::Complete, 1),
        (RestartCondition::OnFailure, TaskState::Failed, 4),
        (RestartCondition::OnFailure, TaskState::Rejected, 4),
        (RestartCondition::Any, TaskState::Complete, 4),
    ];
    for (condition, state, runs) in cases {
        let mut cluster = VirtualCluster::new(1, 11);
        let mut spec = service_spec("web", 1);
        spec.task.restart.condition = condition;
        let service = cluster.create_service(spec).unwrap();
        let ran = end_repeatedly(&mut cluster, service, state, 4);
        assert_eq!(ran, runs, "{condition:?} after {state}");
        let ended = cluster
            .store
            .service_tasks(service)
            .filter(|task| task.status.state == state);
        assert!(ended.count() >= 1, "ended tasks should remain as history");
    }
}

#[test]
fn replica_that_exhausted_its_restarts_is_not_recreated() {
    let mut cluster = VirtualCluster::new(1, 11);
    let mut spec = service_spec("web", 1);
    spec.task.restart.max_attempts = 3;
    let service = cluster.create_service(spec).unwrap();
    assert_eq!(
        end_repeatedly(&mut cluster, service, TaskState::Failed, 10),
        4,
        "expected one attempt and three restarts"
    );
    cluster.new_leader();
    cluster.run_for(SOON);
    assert_eq!(
        cluster.live(service).len(),
        0,
        "reconciling again must not add an attempt"
    );
}

#[test]
fn restart_count_is_reset_after_restart_window_ends() {
    let mut cluster = VirtualCluster::new(1, 11);
    let mut spec = service_spec("web", 1);
    (spec.task.restart.max_attempts, spec.task.restart.window) = (2, secs(60));
    let service = cluster.create_service(spec).unwrap();
    for _ in 0..4 {
        assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 2), 2);
        cluster.run_for(secs(61));
    }
    assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 10), 3);
}

/// Returns a test cluster and the ID of its only service. The service has used up its limit of two restarts per minute.
fn with_exhausted_restarts() -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(1, 11);
    let mut spec = service_spec("web", 1);
    (spec.task.restart.max_attempts, spec.task.restart.window) = (2, secs(60));
    let service = cluster.create_service(spec).unwrap();
    assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 10), 3);
    (cluster, service)
}

#[test]
fn replica_that_reached_restart_limit_stays_stopped_after_restart_window_ends() {
    let (mut cluster, service) = with_exhausted_restarts();
    cluster.run_for(secs(600));
    cluster.new_leader();
    cluster.run_for(secs(1));
    assert!(cluster.live(service).is_empty());
}

#[test]
fn changing_labels_or_replica_count_revives_exhausted_replica() {
    for replicas in [1, 2] {
        let (mut cluster, service) = with_exhausted_restarts();
        let redeployed = cluster.update_service(service, |spec| {
            spec.labels = [("a".to_owned(), "b".to_owned())].into();
            spec.mode = ServiceMode::Replicated { replicas };
        });
        redeployed.unwrap();
        cluster.run_for(secs(10));
        assert_eq!(slots(&cluster, service), (1..=replicas).collect::<Vec<_>>());
    }
}

#[test]
fn restart_window_is_measured_from_task_end() {
    for (runs, ends) in [(secs(20), 3), (secs(25), 3), (secs(31), 6)] {
        let mut cluster = VirtualCluster::new(1, 11);
        cluster.set_behaviour(Behaviour {
            ends: Some((runs, TaskState::Failed)),
            ..Behaviour::default()
        });
        let mut spec = service_spec("web", 1);
        (spec.task.restart.max_attempts, spec.task.restart.window) = (2, secs(60));
        let service = cluster.create_service(spec).unwrap();
        let mut ended = std::collections::BTreeSet::new();
        for _ in 0..200 {
            cluster.run_for(secs(1));
            let failed = cluster
                .store
                .service_tasks(service)
                .filter(|task| task.status.state.is_final());
            ended.extend(failed.map(|task| task.id));
        }
        assert_eq!(
            ended.len(),
            ends,
            "unexpected number of failures for tasks that run for {runs:?}"
        );
    }
}

#[test]
fn restart_count_survives_history_pruning_and_leader_change() {
    for limit in [0, 1, 5] {
        let mut init = crate::testing::init_request();
        init.spec.task_history_limit = limit;
        let mut cluster = VirtualCluster::with(init, 1, 11);
        let mut spec = service_spec("web", 1);
        spec.task.restart.max_attempts = 8;
        let service = cluster.create_service(spec).unwrap();
        let mut runs = 0;
        for _ in 0..5 {
            runs += end_repeatedly(&mut cluster, service, TaskState::Failed, 2);
            cluster.new_leader();
            cluster.run_for(secs(1));
        }
        assert_eq!(runs, 9, "history of {limit}");
    }
}

#[test]
fn draining_a_node_does_not_count_as_restart_attempt() {
    let mut cluster = VirtualCluster::new(2, 11);
    let mut spec = service_spec("web", 1);
    spec.task.restart.max_attempts = 1;
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    for _ in 0..4 {
        let on = cluster.live(service)[0].node.unwrap();
        cluster
            .update_node(on, |spec| spec.availability = Availability::Drain)
            .unwrap();
        cluster.run_for(secs(1));
        converge(&mut cluster, service, 1);
        cluster
            .update_node(on, |spec| spec.availability = Availability::Active)
            .unwrap();
    }
    assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 10), 2);
}

#[test]
fn task_history_keeps_five_tasks_per_replica_by_default() {
    let (mut cluster, service) = running(1, 1);
    assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 9), 9);
    converge(&mut cluster, service, 1);
    assert_eq!(
        cluster.store.service_tasks(service).count(),
        5,
        "the limit includes the live task"
    );
    let mut tasks: Vec<_> = cluster.store.service_tasks(service).collect();
    tasks.sort_by_key(|task| task.meta.created_version);
    assert_eq!(tasks[4].status.state, TaskState::Running);
    assert!(
        tasks[..4]
            .iter()
            .all(|task| task.status.state == TaskState::Failed)
    );
}

#[test]
fn task_history_respects_configured_limit() {
    for (limit, left) in [(0, 1), (1, 1), (2, 2)] {
        let mut init = crate::testing::init_request();
        init.spec.task_history_limit = limit;
        let mut cluster = VirtualCluster::with(init, 1, 1);
        let service = cluster.create_service(service_spec("web", 1)).unwrap();
        assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 3), 3);
        converge(&mut cluster, service, 1);
        assert_eq!(
            cluster.store.service_tasks(service).count(),
            left,
            "limit {limit}"
        );
    }
}

#[test]
fn last_failed_task_is_kept_when_history_limit_is_zero() {
    let mut init = crate::testing::init_request();
    init.spec.task_history_limit = 0;
    let mut cluster = VirtualCluster::with(init, 1, 1);
    let mut spec = service_spec("web", 1);
    spec.task.restart.condition = RestartCondition::None;
    let service = cluster.create_service(spec).unwrap();
    assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 5), 1);
    assert_eq!(cluster.store.service_tasks(service).count(), 1);
}

#[test]
fn task_rejected_before_running_is_replaced() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    let service = cluster.create_service(service_spec("web", 1)).unwrap();
    cluster.run_for(Duration::from_millis(2500));
    let first = cluster.live(service)[0].clone();
    assert_eq!(first.status.state, TaskState::Preparing);
    end(&mut cluster, &first, TaskState::Rejected);
    converge(&mut cluster, service, 1);
    assert_eq!(
        cluster.store.task(first.id).unwrap().status.state,
        TaskState::Rejected
    );
}

#[test]
fn crash_loop_is_paced_by_restart_delay() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(Behaviour {
        ends: Some((secs(1), TaskState::Failed)),
        ..Behaviour::default()
    });
    let mut spec = service_spec("web", 1);
    spec.task.restart.delay = secs(10);
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(60));
    // Check that the restart delay slows down the crash loop. Each task runs for 1 s and is followed by a delay of 10
    // s, so only six tasks fail in 60 s and few log entries are written. The history keeps five tasks.
    let made = cluster
        .store
        .service_tasks(service)
        .map(|task| task.meta.created_version)
        .max()
        .unwrap();
    let rounds = cluster
        .store
        .service_tasks(service)
        .filter(|task| task.status.state == TaskState::Failed)
        .count();
    assert!((4..=5).contains(&rounds), "{rounds} failures are kept");
    assert!(
        made < 120,
        "too many log entries: the last task was created at index {made}"
    );
    assert_eq!(cluster.store.service_tasks(service).count(), 5);
}

#[test]
fn replacement_that_fails_before_starting_is_retried_after_restart_delay() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.delay = secs(10);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 1);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(1));
    let second = cluster.live(service)[0].clone();
    end(&mut cluster, &second, TaskState::Failed);
    cluster.run_for(secs(8));
    assert!(cluster.live(service).is_empty());
    cluster.run_for(secs(2));
    let third = cluster.live(service)[0].clone();
    assert!(third.id != second.id && third.desired_state == TaskState::Ready);
    cluster.run_for(secs(10));
    assert_eq!(cluster.running(service), 1);
}

#[test]
fn rejected_task_is_retried_once_per_restart_delay() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.delay = secs(5);
    let service = cluster.create_service(spec).unwrap();
    let mut tries = 0;
    for _ in 0..600 {
        cluster.run_for(Duration::from_millis(100));
        if let Some(task) = cluster.live(service).first().cloned() {
            end(&mut cluster, &task, TaskState::Rejected);
            tries += 1;
        }
    }
    assert!((11..=14).contains(&tries), "{tries} tries in a minute");
}

#[test]
fn removing_service_cancels_pending_restarts() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 2);
    spec.task.restart.delay = secs(10);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    let first = cluster.live(service)[0].clone();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(1));
    cluster.remove_service(service).unwrap();
    cluster.run_for(secs(60));
    assert_eq!(cluster.store.task_count(), 0);
}

#[test]
fn task_awaiting_restart_is_removed_first_when_service_is_scaled_down() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 2);
    spec.task.restart.delay = secs(10);
    let service = cluster.create_service(spec).unwrap();
    converge(&mut cluster, service, 2);
    let first = cluster
        .live(service)
        .into_iter()
        .find(|task| task.slot == 1)
        .unwrap();
    end(&mut cluster, &first, TaskState::Failed);
    cluster.run_for(secs(1));
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 1 }
        })
        .unwrap();
    cluster.run_for(secs(20));
    assert_eq!(slots(&cluster, service), [2], "the running task should stay");
    assert!(
        cluster.store.slot_tasks(service, 1).next().is_none(),
        "the slot's history should be deleted too"
    );
}

#[test]
fn task_history_is_trimmed_to_new_limit_only_when_current_task_exits() {
    let (mut cluster, service) = running(1, 2);
    assert_eq!(end_in_slot(&mut cluster, service, 1, 6), 5);
    let count = |cluster: &VirtualCluster, slot| cluster.store.slot_tasks(service, slot).count();
    cluster
        .update_cluster(|spec| spec.task_history_limit = 2)
        .unwrap();
    cluster.run_for(SOON);
    assert_eq!((count(&cluster, 1), count(&cluster, 2)), (5, 1));
    assert_eq!(end_in_slot(&mut cluster, service, 1, 1), 2);
    assert_eq!(count(&cluster, 2), 1);
}

/// Makes the live task of replica `slot` fail, `times` times in a row. Returns the number of tasks, live or ended, that
/// the store then has for that slot.
fn end_in_slot(cluster: &mut VirtualCluster, service: ServiceId, slot: u32, times: usize) -> usize {
    for _ in 0..times {
        let task = cluster
            .live(service)
            .into_iter()
            .find(|task| task.slot == slot)
            .unwrap();
        end(cluster, &task, TaskState::Failed);
        cluster.run_for(SOON);
    }
    cluster.store.slot_tasks(service, slot).count()
}

#[test]
fn restarts_older_than_the_restart_window_are_forgotten() {
    let mut cluster = VirtualCluster::new(2, 5);
    let mut spec = service_spec("web", 1);
    (spec.task.restart.max_attempts, spec.task.restart.window) = (3, secs(120));
    let service = cluster.create_service(spec).unwrap();
    for _ in 0..50 {
        converge(&mut cluster, service, 1);
        let task = cluster.live(service)[0].clone();
        assert!(
            task.restarts.len() <= 2,
            "the task stores {} restart times",
            task.restarts.len()
        );
        cluster.run_for(secs(60));
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(secs(10));
    }
}

/// If a node lacks the disk space, memory or file descriptors to start a task, its agent reports the task as
/// `Shutdown`. The task must then move to another node without counting as a failure.
#[test]
fn task_is_rescheduled_if_node_lacks_resources_to_start_task() {
    let mut cluster = VirtualCluster::new(2, 11);
    let gives_back = Behaviour {
        breaks: Some((TaskState::Preparing, TaskState::Shutdown)),
        ..Behaviour::default()
    };
    cluster.agent(node(2)).behaviour = gives_back;
    for condition in [RestartCondition::None, RestartCondition::OnFailure] {
        let mut spec = service_spec(&format!("{condition:?}").to_lowercase(), 2);
        spec.task.restart.condition = condition;
        (spec.task.restart.max_attempts, spec.task.restart.delay) = (1, secs(3600));
        let service = cluster.create_service(spec).unwrap();
        cluster.run_for(SOON);
        let there = by_node(&cluster, service).into_iter().collect::<Vec<_>>();
        assert_eq!(
            (cluster.running(service), there),
            (2, vec![(node(1), 2)]),
            "{condition:?}"
        );
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
        cluster.run_for(secs(60));
        let update = cluster.store.service(service).unwrap().update.clone().unwrap();
        assert_eq!(
            (update.state, update.failed.len()),
            (mesh_model::object::UpdateState::Completed, 0)
        );
    }
}

#[test]
fn restore_replaces_interrupted_task_whose_end_is_already_stored() {
    // A task that the managers have shut down has no cause.
    for (cause, replacements) in [(Some(mesh_model::object::TaskCause::Exited), 1), (None, 0)] {
        let mut cluster = VirtualCluster::new(1, 11);
        let mut spec = service_spec("db", 1);
        spec.task.restart.condition = RestartCondition::None;
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 1);
        let mut task = cluster.live(service)[0].clone();
        let stopped = [task.name()];
        (task.status.state, task.status.cause) = (TaskState::Shutdown, cause);
        let writes = vec![crate::store::Write::update(task.into())];
        cluster
            .commit(&crate::store::Transaction {
                at: cluster.now,
                writes,
            })
            .unwrap();
        cluster.run_for(secs(1));
        assert!(cluster.live(service).is_empty());

        let (replaced, transaction) = crate::command::revive_tasks(
            &cluster.store,
            node(1),
            &stopped,
            cluster.now,
            &mut cluster.entropy,
        );
        cluster.commit(&transaction).unwrap();
        cluster.run_for(secs(10));
        assert_eq!(
            (replaced.len(), cluster.running(service)),
            (replacements, replacements)
        );
    }
}

/// The states in which this release and release 0.4.0 report a task that the machine has lost.
const LOST_STATES: [TaskState; 2] = [TaskState::Shutdown, TaskState::Failed];

fn lose(cluster: &mut VirtualCluster, task: &Task, state: TaskState) {
    let now = cluster.now;
    cluster.agent(task.node.unwrap()).report_lost(task.id, state, now);
    cluster.run_for(secs(1));
    assert!(cluster.store.task(task.id).unwrap().status.is_interrupted());
}

#[test]
fn power_cuts_use_up_no_restart_attempts() {
    for state in LOST_STATES {
        let mut cluster = VirtualCluster::new(1, 5);
        let mut spec = service_spec("web", 1);
        spec.task.restart.condition = RestartCondition::OnFailure;
        spec.task.restart.max_attempts = 1;
        let service = cluster.create_service(spec).unwrap();
        for _ in 0..3 {
            converge(&mut cluster, service, 1);
            let task = cluster.live(service).remove(0);
            lose(&mut cluster, &task, state);
        }
        assert_eq!(end_repeatedly(&mut cluster, service, TaskState::Failed, 5), 2);
    }
}

#[test]
fn power_cut_does_not_fail_update() {
    for state in LOST_STATES {
        let (mut cluster, service) = running(1, 1);
        let old = cluster.live(service).remove(0);
        cluster
            .update_service(service, |spec| spec.task.force_update += 1)
            .unwrap();
        let is_replaced = |cluster: &VirtualCluster| {
            cluster
                .live(service)
                .iter()
                .any(|it| it.id != old.id && it.status.state == TaskState::Running)
        };
        cluster.run_until(secs(60), is_replaced).unwrap();
        let new = cluster.live(service).remove(0);
        assert!(new.monitored);
        lose(&mut cluster, &new, state);
        cluster.run_for(secs(60));
        let update = cluster.store.service(service).unwrap().update.clone().unwrap();
        assert_eq!(
            (update.state, update.failed.len()),
            (mesh_model::object::UpdateState::Completed, 0)
        );
        assert_eq!(cluster.running(service), 1);
    }
}

#[test]
fn lost_replica_that_may_not_restart_ends_its_rollout() {
    for reached in [TaskState::Starting, TaskState::Running] {
        let mut cluster = VirtualCluster::new(1, 5);
        let mut spec = service_spec("migrate", 1);
        spec.task.restart.condition = RestartCondition::None;
        cluster.agent(node(1)).behaviour.step = secs(5);
        let service = cluster.create_service(spec).unwrap();
        let has_reached =
            |cluster: &VirtualCluster| cluster.live(service).iter().any(|it| it.status.state == reached);
        cluster.run_until(secs(60), has_reached).unwrap();
        let task = cluster.live(service).remove(0);
        lose(&mut cluster, &task, TaskState::Shutdown);
        cluster.run_for(secs(60));
        let store = &cluster.store;
        assert_eq!(store.service_tasks(service).count(), 1, "{reached}");
        let failed = crate::status::failed_task(store, store.service(service).unwrap());
        assert_eq!(failed.map(|it| it.id), Some(task.id), "{reached}");
    }
}

#[test]
fn lost_job_that_runs_at_most_once_is_not_repeated() {
    for state in LOST_STATES {
        let mut cluster = VirtualCluster::new(1, 5);
        let mut spec = service_spec("migrate", 1);
        spec.mode = ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        };
        spec.task.restart.condition = RestartCondition::None;
        cluster.agent(node(1)).behaviour.step = secs(5);
        let service = cluster.create_service(spec).unwrap();
        let is_starting = |cluster: &VirtualCluster| {
            cluster
                .live(service)
                .iter()
                .any(|it| it.status.state == TaskState::Starting)
        };
        cluster.run_until(secs(60), is_starting).unwrap();
        let task = cluster.live(service).remove(0);
        lose(&mut cluster, &task, state);
        cluster.run_for(secs(60));
        assert_eq!(cluster.store.service_tasks(service).count(), 1);
    }
}
