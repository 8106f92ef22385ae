//! Tests of manual and automatic rollbacks.

use super::*;

#[test]
fn manual_rollback_swaps_current_and_previous_spec() {
    let (mut cluster, service) = updating(2, 3, UpdateConfig::default());
    let first = object(&cluster, service).spec.clone();
    assert_eq!(
        error_text(cluster.rollback_service(service)),
        format!("service {service} does not have a previous spec")
    );
    set_image(&mut cluster, service, NEXT);
    until_state(&mut cluster, service, UpdateState::Completed);
    let second = object(&cluster, service).spec.clone();
    for (now, before) in [(&first, &second), (&second, &first)] {
        cluster.rollback_service(service).unwrap();
        let begun = update(&cluster, service);
        assert_eq!(begun.state, UpdateState::RollbackStarted);
        assert_eq!(
            (begun.message.as_str(), begun.slots),
            ("manually requested rollback", 3)
        );
        assert_eq!(
            (
                &object(&cluster, service).spec,
                object(&cluster, service).previous_spec.as_deref()
            ),
            (now, Some(before))
        );
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(update(&cluster, service).message, "rollback completed");
        assert_eq!(images(&cluster, service), all(&now.task.container.image, 3));
    }
}

#[test]
fn rollback_of_replica_count_change_does_not_replace_tasks() {
    let (mut cluster, service) = updating(2, 3, UpdateConfig::default());
    cluster
        .update_service(service, |spec| {
            spec.mode = ServiceMode::Replicated { replicas: 5 }
        })
        .unwrap();
    converge(&mut cluster, service, 5);
    let before = ids(&cluster.live(service));
    cluster.rollback_service(service).unwrap();
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    converge(&mut cluster, service, 3);
    assert!(
        ids(&cluster.live(service))
            .iter()
            .all(|task| before.contains(task))
    );
}

#[test]
fn rollback_uses_its_own_parallelism_and_order_settings() {
    let (mut cluster, service) = updating(2, 4, UpdateConfig::default());
    cluster
        .update_service(service, |spec| {
            spec.rollback = UpdateConfig {
                parallelism: 0,
                order: UpdateOrder::StartFirst,
                ..UpdateConfig::default()
            };
        })
        .unwrap();
    set_image(&mut cluster, service, NEXT);
    until_state(&mut cluster, service, UpdateState::Completed);
    cluster.rollback_service(service).unwrap();
    cluster.run_for(Duration::from_millis(20));
    assert_eq!((cluster.running(service), cluster.live(service).len()), (4, 8));
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 4));
}

/// Starts an update that will fail and roll back automatically. The rollback fails too, because the previous image no
/// longer starts. `action` is the rollback's failure action.
fn doomed(action: FailureAction) -> (VirtualCluster, ServiceId) {
    let config = UpdateConfig {
        failure_action: FailureAction::Rollback,
        parallelism: 2,
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 4, config);
    cluster
        .update_service(service, |spec| spec.rollback.failure_action = action)
        .unwrap();
    let broken = Some((TaskState::Starting, TaskState::Failed));
    cluster.set_image_behaviour(
        GOOD,
        Behaviour {
            breaks: broken,
            ..Behaviour::default()
        },
    );
    set_image(&mut cluster, service, BAD);
    (cluster, service)
}

#[test]
fn rollback_pauses_when_its_tasks_fail() {
    for (action, kind) in [
        (FailureAction::Pause, "update"),
        (FailureAction::Rollback, "rollback"),
    ] {
        let (mut cluster, service) = doomed(action);
        until_state(&mut cluster, service, UpdateState::RollbackPaused);
        let paused = update(&cluster, service);
        let failed = paused.failed.first().unwrap();
        let message = format!("{kind} paused due to failure or early termination of task {failed}");
        assert_eq!(paused.message, message);
        cluster.run_for(secs(60));
        assert_eq!(update(&cluster, service), paused);
        assert_eq!(
            images(&cluster, service),
            all(GOOD, 2),
            "the tasks that were never updated should still run"
        );
    }
}

#[test]
fn rollback_completes_despite_failures_if_failure_action_is_continue() {
    let (mut cluster, service) = doomed(FailureAction::Continue);
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(update(&cluster, service).failed.len(), 2);
    cluster.set_image_behaviour(GOOD, Behaviour::default());
    converge(&mut cluster, service, 4);
    assert_eq!(images(&cluster, service), all(GOOD, 4));
}

#[test]
fn paused_update_can_be_rolled_back_manually() {
    let (mut cluster, service) = updating(2, 3, UpdateConfig::default());
    set_image(&mut cluster, service, BAD);
    until_state(&mut cluster, service, UpdateState::Paused);
    let others: Vec<_> = cluster
        .live(service)
        .into_iter()
        .filter(|task| task.spec.container.image == GOOD)
        .collect();
    cluster.rollback_service(service).unwrap();
    assert_eq!(
        update(&cluster, service).slots,
        0,
        "the failed replica has restarted its proven spec"
    );
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    cluster.run_for(secs(2));
    assert_eq!(images(&cluster, service), all(GOOD, 3));
    let live = ids(&cluster.live(service));
    assert!(ids(&others).iter().all(|task| live.contains(task)));
}

#[test]
fn failed_update_is_paused_if_rollback_needs_a_port_in_use() {
    let config = UpdateConfig {
        failure_action: FailureAction::Rollback,
        delay: secs(20),
        ..UpdateConfig::default()
    };
    let (mut cluster, service) = updating(2, 2, config);
    let port = |published| {
        let (target, protocol) = (
            mesh_model::port::Port::new(80).unwrap(),
            mesh_model::port::Protocol::Tcp,
        );
        let (published, mode) = (
            mesh_model::port::Port::new(published),
            mesh_model::port::PublishMode::Ingress,
        );
        mesh_model::port::PublishedPort {
            published,
            target,
            protocol,
            mode,
        }
    };
    cluster
        .update_service(service, |spec| spec.endpoint.ports = vec![port(8080)])
        .unwrap();
    cluster.run_for(SOON);
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            ends: Some((secs(10), TaskState::Failed)),
            ..Behaviour::default()
        },
    );
    cluster
        .update_service(service, |spec| {
            spec.endpoint.ports.clear();
            spec.task.container.image = BAD.to_owned();
        })
        .unwrap();
    let mut other = service_spec("other", 1);
    other.endpoint.ports = vec![port(8080)];
    cluster.create_service(other).unwrap();
    until_state(&mut cluster, service, UpdateState::Paused);
    let paused = update(&cluster, service);
    assert!(
        paused
            .message
            .contains("; no rollback: port '8080' is already in use by service 'other'"),
        "{}",
        paused.message
    );
}
