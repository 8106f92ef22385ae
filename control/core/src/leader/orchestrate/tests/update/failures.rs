//! Tests of how an update handles failures of its new tasks.

use super::*;
use crate::status::failed_task;

fn acting(failure_action: FailureAction, order: UpdateOrder) -> UpdateConfig {
    UpdateConfig {
        failure_action,
        order,
        ..UpdateConfig::default()
    }
}

const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];

/// Returns the service's stored tasks that use `image`, including ended ones.
fn made(cluster: &VirtualCluster, service: ServiceId, image: &str) -> Vec<Task> {
    let of_image = |task: &&std::sync::Arc<Task>| task.spec.container.image == image;
    cluster
        .store
        .service_tasks(service)
        .filter(of_image)
        .map(|task| Task::clone(task))
        .collect()
}

#[test]
fn bad_image_pauses_update_and_remaining_old_tasks_keep_running() {
    let (mut cluster, service) = updating(2, 3, UpdateConfig::default());
    set_image(&mut cluster, service, BAD);
    let took = until_state(&mut cluster, service, UpdateState::Paused);
    assert!(took < secs(1), "{took:?}");
    let paused = update(&cluster, service);
    let failed = paused.failed.first().unwrap();
    assert_eq!(
        paused.message,
        format!("update paused due to failure or early termination of task {failed}")
    );
    assert_eq!((paused.failed.len(), paused.completed_at), (1, None));
    cluster.run_for(secs(30));
    assert_eq!(images(&cluster, service), all(GOOD, 3));
    assert_eq!(update(&cluster, service), paused);
    cluster.check_assignments();
}

#[test]
fn start_first_update_to_bad_image_keeps_all_old_tasks() {
    let (mut cluster, service) = updating(2, 3, acting(FailureAction::Pause, UpdateOrder::StartFirst));
    let before = ids(&cluster.live(service));
    set_image(&mut cluster, service, BAD);
    until_state(&mut cluster, service, UpdateState::Paused);
    cluster.run_for(secs(600));
    assert_eq!(ids(&cluster.live(service)), before);
    assert_eq!(
        made(&cluster, service, BAD).len(),
        1,
        "the task must not be retried while the update is paused"
    );
}

#[test]
fn restarted_task_keeps_old_image_while_update_is_paused() {
    let (mut cluster, service) = updating(2, 3, acting(FailureAction::Pause, UpdateOrder::StartFirst));
    set_image(&mut cluster, service, BAD);
    until_state(&mut cluster, service, UpdateState::Paused);
    for _ in 0..4 {
        let task = cluster
            .live(service)
            .into_iter()
            .find(|task| task.slot == 2)
            .unwrap();
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(secs(2));
        assert_eq!(images(&cluster, service), all(GOOD, 3));
    }
    let on = cluster.live(service)[0].node.unwrap();
    cluster
        .update_node(on, |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(1));
    assert_eq!(
        images(&cluster, service),
        all(GOOD, 3),
        "moved tasks should keep the old version too"
    );
    assert_eq!(by_node(&cluster, service).len(), 1);
}

#[test]
fn service_is_rolled_back_if_new_image_fails() {
    for order in ORDERS {
        let (mut cluster, service) = updating(2, 3, acting(FailureAction::Rollback, order));
        let before = object(&cluster, service).spec.clone();
        set_image(&mut cluster, service, BAD);
        until_state(&mut cluster, service, UpdateState::RollbackStarted);
        let failed = made(&cluster, service, BAD)[0].id;
        assert_eq!(
            update(&cluster, service).message,
            format!("update rolled back due to failure or early termination of task {failed}")
        );
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(update(&cluster, service).message, "rollback completed");
        assert_eq!(images(&cluster, service), all(GOOD, 3));
        assert_eq!(object(&cluster, service).spec, before);
        assert_eq!(
            object(&cluster, service).previous_spec,
            None,
            "an automatic rollback should clear the previous spec"
        );
        assert_eq!(
            made(&cluster, service, BAD).len(),
            1,
            "the bad image should be tried only once"
        );
        assert_eq!(
            error_text(cluster.rollback_service(service)),
            format!("service {service} does not have a previous spec")
        );
        cluster.check_assignments();
    }
}

#[test]
fn task_failure_after_monitor_period_does_not_fail_the_update() {
    for (after, ends) in [
        (secs(4), UpdateState::RollbackStarted),
        (secs(6), UpdateState::Completed),
    ] {
        let config = UpdateConfig {
            parallelism: 0,
            ..acting(FailureAction::Rollback, UpdateOrder::StopFirst)
        };
        let (mut cluster, service) = updating(2, 3, config);
        let ending = Some((after, TaskState::Failed));
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                ends: ending,
                ..Behaviour::default()
            },
        );
        set_image(&mut cluster, service, NEXT);
        until_state(&mut cluster, service, ends);
        cluster.run_for(secs(20));
        let image = if ends == UpdateState::Completed {
            NEXT
        } else {
            GOOD
        };
        assert_eq!(images(&cluster, service), all(image, 3), "{after:?}");
    }
}

#[test]
fn update_fails_if_task_exits_successfully_within_monitor_period() {
    let (mut cluster, service) = updating(2, 2, acting(FailureAction::Rollback, UpdateOrder::StopFirst));
    let ending = Some((secs(1), TaskState::Complete));
    cluster.set_image_behaviour(
        NEXT,
        Behaviour {
            ends: ending,
            ..Behaviour::default()
        },
    );
    set_image(&mut cluster, service, NEXT);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 2));
}

#[test]
fn monitor_period_is_at_least_update_delay() {
    let config = UpdateConfig {
        monitor: secs(1),
        delay: secs(10),
        ..acting(FailureAction::Rollback, UpdateOrder::StopFirst)
    };
    for replicas in [1, 3] {
        let (mut cluster, service) = updating(2, replicas, config);
        let ending = Some((secs(8), TaskState::Failed));
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                ends: ending,
                ..Behaviour::default()
            },
        );
        set_image(&mut cluster, service, NEXT);
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(images(&cluster, service), all(GOOD, replicas as usize));
    }
}

#[test]
fn update_with_zero_monitor_period_is_rolled_back_if_task_cannot_start() {
    let config = UpdateConfig {
        monitor: Duration::ZERO,
        ..acting(FailureAction::Rollback, UpdateOrder::StopFirst)
    };
    let (mut cluster, service) = updating(2, 2, config);
    set_image(&mut cluster, service, NEXT);
    assert!(until_state(&mut cluster, service, UpdateState::Completed) < secs(1));
    set_image(&mut cluster, service, BAD);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(NEXT, 2));
}

#[test]
fn update_is_paused_only_if_max_failure_ratio_is_exceeded() {
    // Each case lists the allowed failure ratio, how many of the four tasks fail, and the expected final state.
    for (ratio, failing, ends) in [
        (0.25, 1, UpdateState::Completed),
        (0.25, 2, UpdateState::Paused),
        (0.7, 2, UpdateState::Completed),
        (0.7, 3, UpdateState::Paused),
        (0.75, 3, UpdateState::Completed),
        (1.0, 4, UpdateState::Completed),
    ] {
        let config = UpdateConfig {
            max_failure_ratio: ratio,
            delay: secs(6),
            ..UpdateConfig::default()
        };
        let (mut cluster, service) = updating(4, 4, config);
        set_image(&mut cluster, service, NEXT);
        for _ in 0..failing {
            let new = |cluster: &VirtualCluster| {
                let mut new = made(cluster, service, NEXT).into_iter();
                new.find(|task| task.monitored && task.status.state == TaskState::Running)
            };
            cluster
                .run_until(secs(10), |cluster| new(cluster).is_some())
                .unwrap();
            let task = new(&cluster).unwrap();
            end(&mut cluster, &task, TaskState::Failed);
            cluster.run_for(secs(1));
        }
        until_state(&mut cluster, service, ends);
        assert_eq!(update(&cluster, service).failed.len(), failing, "{ratio}");
    }
}

#[test]
fn update_completes_despite_failures_if_failure_action_is_continue() {
    for order in ORDERS {
        let (mut cluster, service) = updating(2, 3, acting(FailureAction::Continue, order));
        set_image(&mut cluster, service, BAD);
        until_state(&mut cluster, service, UpdateState::Completed);
        assert_eq!(
            update(&cluster, service).failed.len(),
            3,
            "each slot should count one failure"
        );
        cluster.run_for(secs(10));
        let left = if order == UpdateOrder::StartFirst {
            all(GOOD, 3)
        } else {
            BTreeMap::new()
        };
        assert_eq!(images(&cluster, service), left);
        cluster.set_image_behaviour(BAD, Behaviour::default());
        cluster.run_for(secs(10));
        assert_eq!(
            images(&cluster, service),
            all(BAD, 3),
            "a restart that succeeds should take over the slot"
        );
    }
}

#[test]
fn continued_update_reports_task_that_will_not_be_restarted() {
    for order in ORDERS {
        let (mut cluster, service) = updating(2, 3, acting(FailureAction::Continue, order));
        cluster
            .update_service(service, |spec| {
                spec.task.restart.condition = RestartCondition::None;
                BAD.clone_into(&mut spec.task.container.image);
            })
            .unwrap();
        until_state(&mut cluster, service, UpdateState::Completed);
        assert!(
            failed_task(&cluster.store, object(&cluster, service)).is_some(),
            "{order:?}"
        );
    }
}

#[test]
fn exit_status_zero_is_reported_if_task_had_to_keep_running() {
    for (order, condition, has_failed) in [
        (UpdateOrder::StopFirst, RestartCondition::Any, true),
        (UpdateOrder::StopFirst, RestartCondition::OnFailure, false),
        (UpdateOrder::StartFirst, RestartCondition::OnFailure, true),
    ] {
        let (mut cluster, service) = updating(2, 1, acting(FailureAction::Continue, order));
        let breaks = Some((TaskState::Starting, TaskState::Complete));
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                breaks,
                ..Behaviour::default()
            },
        );
        cluster
            .update_service(service, |spec| {
                (spec.task.restart.condition, spec.task.restart.max_attempts) = (condition, 1);
                NEXT.clone_into(&mut spec.task.container.image);
            })
            .unwrap();
        cluster.run_for(secs(60));
        let failed = failed_task(&cluster.store, object(&cluster, service));
        assert_eq!(failed.is_some(), has_failed, "{order:?} {condition:?}");
    }
}

/// When a new task fails during an update, the orchestrator restarts it. Only the first failure counts towards the
/// update's failure ratio, because the update does not monitor restarted tasks.
#[test]
fn replica_that_fails_repeatedly_is_counted_once_in_failure_ratio() {
    for order in ORDERS {
        let config = UpdateConfig {
            max_failure_ratio: 0.5,
            delay: secs(30),
            ..acting(FailureAction::Rollback, order)
        };
        let (mut cluster, service) = updating(2, 4, config);
        set_image(&mut cluster, service, BAD);
        cluster.run_for(secs(29));
        assert_eq!(
            update(&cluster, service).failed.len(),
            1,
            "only one slot should fail within the update delay"
        );
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(images(&cluster, service), all(GOOD, 4));
    }
}

#[test]
fn deleted_task_is_still_counted_in_failure_ratio_of_update() {
    for (limit, order) in [(0, ORDERS[0]), (1, ORDERS[0]), (0, ORDERS[1]), (1, ORDERS[1])] {
        let mut init = crate::testing::init_request();
        init.spec.task_history_limit = limit;
        let mut cluster = VirtualCluster::with(init, 2, 7);
        let mut spec = service_spec("web", 2);
        let broken = Some((TaskState::Starting, TaskState::Failed));
        cluster.set_image_behaviour(
            BAD,
            Behaviour {
                breaks: broken,
                ..Behaviour::default()
            },
        );
        spec.update = UpdateConfig {
            max_failure_ratio: 0.5,
            delay: secs(30),
            ..acting(FailureAction::Rollback, order)
        };
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 2);
        set_image(&mut cluster, service, BAD);
        cluster.run_for(secs(29));
        assert_eq!(update(&cluster, service).failed.len(), 1, "history of {limit}");
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(images(&cluster, service), all(GOOD, 2));
    }
}

#[test]
fn node_outage_is_not_update_failure() {
    let (mut cluster, service) = updating(3, 3, acting(FailureAction::Rollback, UpdateOrder::StopFirst));
    cluster.set_image_behaviour(
        NEXT,
        Behaviour {
            step: secs(2),
            ..Behaviour::default()
        },
    );
    set_image(&mut cluster, service, NEXT);
    until_starting(&mut cluster, service);
    let new = made(&cluster, service, NEXT).remove(0);
    assert!(new.monitored && new.running_at.is_none());
    cluster.silence(new.node.unwrap());
    cluster.run_for(secs(12));
    let next = cluster
        .live(service)
        .into_iter()
        .find(|task| task.slot == new.slot)
        .unwrap();
    assert!(
        next.id != new.id && next.monitored,
        "the replacement should be monitored instead"
    );
    until_state(&mut cluster, service, UpdateState::Completed);
    assert_eq!(images(&cluster, service), all(NEXT, 3));
}

#[test]
fn update_does_not_fail_if_task_is_reported_failed_after_being_replaced() {
    for (order, global) in [
        (UpdateOrder::StopFirst, false),
        (UpdateOrder::StartFirst, false),
        (UpdateOrder::StopFirst, true),
    ] {
        let mut cluster = VirtualCluster::new(3, 7);
        let mut spec = service_spec("web", 3);
        if global {
            spec.mode = ServiceMode::Global;
        }
        (spec.update, spec.rollback) = (acting(FailureAction::Rollback, order), UpdateConfig::default());
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 3);
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                step: secs(2),
                ..Behaviour::default()
            },
        );
        set_image(&mut cluster, service, NEXT);
        cluster.run_for(secs(5));
        let new = made(&cluster, service, NEXT).remove(0);
        assert!(new.monitored && new.running_at.is_none());
        let (on, now) = (new.node.unwrap(), cluster.now);
        cluster.silence(on);
        cluster.agent(on).crash(now);
        cluster.run_for(secs(12));
        cluster.resume(on);
        cluster.run_for(secs(1));
        let reported = cluster.store.task(new.id).map(|task| task.status.state);
        assert_eq!(reported, Some(TaskState::Failed), "{order:?}, global: {global}");
        until_state(&mut cluster, service, UpdateState::Completed);
        assert!(update(&cluster, service).failed.is_empty());
        cluster.run_for(secs(60));
        assert_eq!(
            images(&cluster, service),
            all(NEXT, 3),
            "{order:?}, global: {global}"
        );
    }
}

#[test]
fn restarts_of_updated_tasks_respect_max_attempts() {
    let config = UpdateConfig {
        max_failure_ratio: 1.0,
        ..acting(FailureAction::Pause, UpdateOrder::StopFirst)
    };
    let (mut cluster, service) = updating(1, 1, config);
    cluster
        .update_service(service, |spec| {
            spec.task.container.image = BAD.to_owned();
            spec.task.restart.max_attempts = 2;
        })
        .unwrap();
    until_state(&mut cluster, service, UpdateState::Completed);
    cluster.run_for(secs(60));
    assert_eq!(
        made(&cluster, service, BAD).len(),
        3,
        "expected one attempt and two restarts"
    );
    assert!(cluster.live(service).is_empty());
}
