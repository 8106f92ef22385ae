//! Tests the status that waiting clients see.

use mesh_model::label::{KEEP_RUNNING, UPDATE_CANARY};

use super::*;
use crate::command::promote_canary;
use crate::status::rollout::{Completion, FAILURES_MAX, Failure, Observer, State};
use crate::store::{Change, Delta};

fn status(cluster: &VirtualCluster, service: ServiceId, since: u64) -> State<'_> {
    Observer::new(since)
        .rollout(&cluster.store, object(cluster, service), cluster.now)
        .state
}

/// Runs the cluster until the rollout is no longer in progress.
fn settle(cluster: &mut VirtualCluster, service: ServiceId, since: u64) -> State<'_> {
    cluster
        .run_until(secs(300), |cluster| {
            status(cluster, service, since) != State::InProgress
        })
        .unwrap();
    status(cluster, service, since)
}

#[test]
fn rollout_ends_only_when_no_other_task_runs() {
    for mode in [ServiceMode::Global, ServiceMode::Replicated { replicas: 3 }] {
        for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
            let mut cluster = VirtualCluster::new(3, 1);
            let mut spec = service_spec("web", 0);
            spec.mode = mode;
            spec.update.order = order;
            let service = cluster.create_service(spec).unwrap();
            for image in [GOOD, NEXT] {
                set_image(&mut cluster, service, image);
                assert_eq!(settle(&mut cluster, service, 0), State::Monitoring);
                assert_eq!(images(&cluster, service), all(image, 3));
                assert_eq!(
                    cluster
                        .store
                        .tasks()
                        .filter(|it| !it.status.state.is_final())
                        .count(),
                    3
                );
            }
            cluster.run_for(secs(6));
            assert_eq!(status(&cluster, service, 0), State::Complete(Completion::Running));
        }
    }
}

#[test]
fn surplus_replica_keeps_rollout_in_progress() {
    let (mut cluster, service) = updating(2, 3, UpdateConfig::default());
    cluster.scale_service(service, 1).unwrap();
    settle(&mut cluster, service, 0);
    assert_eq!(
        cluster
            .store
            .tasks()
            .filter(|it| !it.status.state.is_final())
            .count(),
        1
    );
}

#[test]
fn failure_concerns_only_the_change_that_caused_it() {
    for failure_action in [FailureAction::Pause, FailureAction::Rollback] {
        let config = UpdateConfig {
            failure_action,
            order: UpdateOrder::StartFirst,
            ..UpdateConfig::default()
        };
        let (mut cluster, service) = updating(2, 2, config);
        let before = object(&cluster, service).meta.version;
        set_image(&mut cluster, service, BAD);
        cluster.run_for(secs(60));
        let after = object(&cluster, service).meta.version;
        match (
            failure_action,
            status(&cluster, service, before),
            status(&cluster, service, after),
        ) {
            (FailureAction::Pause, State::Failed(Failure::Paused(_)), State::Held) => {
                cluster.rollback_service(service).unwrap();
                assert_eq!(settle(&mut cluster, service, after), State::Monitoring);
            }
            (FailureAction::Rollback, State::Failed(Failure::RolledBack(_)), State::Complete(_)) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn canary_is_held_until_promoted_and_next_update_is_held_again() {
    let (mut cluster, service) = updating(2, 4, UpdateConfig::default());
    promote_canary(&cluster.store, service, cluster.now).unwrap_err();
    cluster
        .update_service(service, |spec| {
            spec.labels = [(UPDATE_CANARY.to_owned(), "25%".to_owned())].into();
        })
        .unwrap();
    for image in [NEXT, "mesh/whoami:3"] {
        set_image(&mut cluster, service, image);
        cluster.run_for(secs(60));
        assert_eq!(status(&cluster, service, 0), State::Held);
        cluster
            .commit(&promote_canary(&cluster.store, service, cluster.now).unwrap())
            .unwrap();
        until_state(&mut cluster, service, UpdateState::Completed);
        assert_eq!(images(&cluster, service), all(image, 4));
    }
}

#[test]
fn exit_with_status_0_completes_a_rollout_unless_the_task_restarts() {
    let job = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    let one = ServiceMode::Replicated { replicas: 1 };
    for (mode, keep_running, expected) in [
        (job, "off", Some(Completion::JobComplete)),
        (ServiceMode::GlobalJob, "off", Some(Completion::JobComplete)),
        (one, "off", Some(Completion::Finished)),
        (one, "on", None),
    ] {
        let mut cluster = VirtualCluster::new(2, 1);
        cluster.set_behaviour(Behaviour {
            ends: Some((secs(1), TaskState::Complete)),
            ..Behaviour::default()
        });
        let mut spec = service_spec("web", 1);
        spec.mode = mode;
        spec.task.restart.condition = RestartCondition::OnFailure;
        spec.labels
            .insert(KEEP_RUNNING.to_owned(), keep_running.to_owned());
        let service = cluster.create_service(spec).unwrap();
        for _ in 0..2 {
            let took = cluster.run_until(secs(60), |it| {
                matches!(status(it, service, 0), State::Complete(_))
            });
            assert_eq!(
                took.map(|_| status(&cluster, service, 0)),
                expected.map(State::Complete)
            );
            assert!(
                took.is_none_or(|it| it >= secs(1)),
                "tasks of an earlier run must not count"
            );
            if mode.is_job() {
                set_image(&mut cluster, service, NEXT);
            } else {
                break;
            }
        }
    }
}

#[test]
fn replica_that_keeps_failing_ends_the_rollout() {
    let (mut cluster, service) = updating(
        1,
        1,
        UpdateConfig {
            failure_action: FailureAction::Continue,
            ..UpdateConfig::default()
        },
    );
    set_image(&mut cluster, service, BAD);
    cluster.run_for(secs(30));
    let failed = cluster
        .store
        .tasks()
        .find(|it| it.status.state == TaskState::Failed)
        .cloned();
    let mut observer = Observer::new(0);
    let mut entropy = crate::testing::Seeded(1);
    for count in 1..=FAILURES_MAX {
        let another = failed.as_deref().map(|task| Task {
            id: TaskId::new(&mut entropy),
            ..task.clone()
        });
        observer.observe(
            &cluster.store,
            &Change::Task(Delta {
                old: None,
                new: another.map(Into::into),
            }),
        );
        let state = observer
            .rollout(&cluster.store, object(&cluster, service), cluster.now)
            .state;
        assert_eq!(
            state,
            if count < FAILURES_MAX {
                State::InProgress
            } else {
                State::Failed(Failure::KeepsFailing)
            }
        );
    }
}
