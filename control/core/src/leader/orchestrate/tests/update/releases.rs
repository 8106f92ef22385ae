//! Tests of services that are deployed together: the order of their updates, and the rollback of their stack.

use mesh_model::label::{DEPENDS_ON, STACK, UNTIL_EXIT};
use mesh_model::object::Member;

use super::*;
use crate::command::stack::{Options, Plan, Problem};
use crate::status;
use crate::status::Obstacle;

/// Returns a cluster with a service that rolls back failed updates, and a second service that depends on it.
fn stack() -> (VirtualCluster, ServiceId, ServiceId) {
    let config = UpdateConfig {
        failure_action: FailureAction::Rollback,
        ..UpdateConfig::default()
    };
    let (mut cluster, web) = updating(2, 2, config);
    let mut spec = service_spec("proxy", 2);
    spec.labels
        .insert(DEPENDS_ON.to_owned(), "web:healthy".to_owned());
    let proxy = cluster.create_service(spec).unwrap();
    converge(&mut cluster, proxy, 2);
    (cluster, web, proxy)
}

pub(super) fn options() -> Options {
    Options {
        stack: "shop".to_owned(),
        ..Options::default()
    }
}

/// Puts all services into the stack, as Docker's CLI would.
pub(super) fn adopt(cluster: &mut VirtualCluster) {
    for service in cluster
        .store
        .clone()
        .services()
        .filter(|it| it.spec.stack().is_none())
    {
        cluster
            .update_service(service.id, |spec| {
                spec.labels.extend([(STACK.to_owned(), options().stack)]);
            })
            .unwrap();
    }
}

/// Gives each service its image in one stack deployment.
fn deploy(cluster: &mut VirtualCluster, services: &[(ServiceId, &str)]) {
    adopt(cluster);
    let members = services.iter().map(|&(id, image)| {
        let mut spec = object(cluster, id).spec.clone();
        image.clone_into(&mut spec.task.container.image);
        Member {
            spec,
            keeps_scale: false,
        }
    });
    let members = members.collect();
    cluster
        .change_stack(&options(), |it| it.deploy(members, String::new()))
        .unwrap();
}

pub(super) fn roll_back(cluster: &mut VirtualCluster) -> Result<Plan, Problem> {
    cluster.change_stack(&options(), |it| it.roll_back(None))
}

#[test]
fn dependent_waits_until_update_of_dependency_has_completed() {
    let (mut cluster, web, proxy) = stack();
    deploy(&mut cluster, &[(web, NEXT), (proxy, NEXT)]);
    cluster.run_for(SOON);
    assert_eq!(state_of(&cluster, web), Some(UpdateState::Updating));
    assert_eq!(
        (images(&cluster, web), images(&cluster, proxy)),
        (all(NEXT, 2), all(GOOD, 2))
    );
    until_state(&mut cluster, proxy, UpdateState::Completed);
    assert_eq!(images(&cluster, proxy), all(NEXT, 2));
}

#[test]
fn rollback_of_dependency_does_not_release_dependent() {
    let (mut cluster, web, proxy) = stack();
    let before = ids(&cluster.live(proxy));
    deploy(&mut cluster, &[(web, BAD), (proxy, NEXT)]);
    until_state(&mut cluster, web, UpdateState::RollbackCompleted);
    cluster
        .update_service(proxy, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.new_leader();
    cluster.run_for(secs(30));
    assert_eq!(ids(&cluster.live(proxy)), before);
    assert!(matches!(
        status::obstacle(&cluster.store, object(&cluster, proxy)),
        Some(Obstacle::DependencyFailed(_))
    ));
    deploy(&mut cluster, &[(web, NEXT), (proxy, NEXT)]);
    until_state(&mut cluster, proxy, UpdateState::Completed);
    assert_eq!(images(&cluster, proxy), all(NEXT, 2));
}

#[test]
fn stack_rollback_restores_services_and_does_not_rerun_jobs() {
    let (mut cluster, web, proxy) = stack();
    let ends = Some((secs(1), TaskState::Complete));
    cluster.set_image_behaviour(
        "migrate:2",
        Behaviour {
            ends,
            ..Behaviour::default()
        },
    );
    let mut spec = service_spec("migrate", 0);
    spec.mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    let job = cluster.create_service(spec).unwrap();
    cluster.run_for(SOON);
    deploy(&mut cluster, &[(job, "migrate:2"), (web, NEXT), (proxy, NEXT)]);
    until_state(&mut cluster, proxy, UpdateState::Completed);
    let runs = |cluster: &VirtualCluster| {
        cluster
            .store
            .service_tasks(job)
            .map(|it| it.id)
            .collect::<Vec<_>>()
    };
    let before = runs(&cluster);
    let outcome = roll_back(&mut cluster).unwrap();
    assert_eq!(
        outcome.warnings,
        ["migrate is a job that has already run, and is neither undone nor run again"]
    );
    for service in [web, proxy] {
        until_state(&mut cluster, service, UpdateState::RollbackCompleted);
        assert_eq!(images(&cluster, service), all(GOOD, 2));
    }
    assert_eq!(runs(&cluster), before);
    let again = roll_back(&mut cluster).unwrap_err().to_string();
    assert!(again.contains("no earlier revision"), "{again}");
}

#[test]
fn stack_rollback_names_service_that_was_edited() {
    let (mut cluster, web, proxy) = stack();
    deploy(&mut cluster, &[(web, NEXT), (proxy, NEXT)]);
    set_image(&mut cluster, web, "mesh/whoami:3");
    assert_eq!(
        roll_back(&mut cluster).unwrap().warnings,
        ["warning: web also loses the changes that were made after revision 2"]
    );
    assert_eq!(object(&cluster, web).spec.task.container.image, GOOD);
}

#[test]
fn repeated_deployment_is_rolled_back_as_a_whole() {
    let (mut cluster, web, proxy) = stack();
    for _ in 0..2 {
        deploy(&mut cluster, &[(web, NEXT), (proxy, NEXT)]);
    }
    assert_eq!(roll_back(&mut cluster).unwrap().revision, 3);
    assert_eq!(
        [web, proxy].map(|id| object(&cluster, id).spec.task.container.image.clone()),
        [GOOD; 2]
    );
}

#[test]
fn failed_deployment_is_rolled_back_together_with_its_retries() {
    let (mut cluster, web, proxy) = stack();
    let other = cluster.create_service(service_spec("other", 1)).unwrap();
    converge(&mut cluster, other, 1);
    for _ in 0..3 {
        deploy(&mut cluster, &[(other, NEXT), (web, BAD), (proxy, NEXT)]);
        until_state(&mut cluster, web, UpdateState::RollbackCompleted);
    }
    cluster
        .update_service(other, |spec| {
            spec.labels.extend([("a".to_owned(), "b".to_owned())]);
        })
        .unwrap();
    assert!(
        roll_back(&mut cluster)
            .unwrap()
            .warnings
            .iter()
            .any(|note| note.contains("other also loses"))
    );
    assert_eq!(
        [other, web, proxy].map(|id| object(&cluster, id).spec.task.container.image.clone()),
        [GOOD; 3]
    );
}

#[test]
fn stack_rollback_skips_versions_that_never_became_healthy() {
    let (mut cluster, web, _) = stack();
    for image in ["stuck:1", "stuck:2"] {
        cluster.set_image_behaviour(
            image,
            Behaviour {
                step: secs(600),
                ..Behaviour::default()
            },
        );
        deploy(&mut cluster, &[(web, image)]);
        cluster.run_for(secs(30));
    }
    roll_back(&mut cluster).unwrap();
    assert_eq!(object(&cluster, web).spec.task.container.image, GOOD);
}

#[test]
fn stack_rollback_does_not_rerun_finished_service() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(Behaviour {
        ends: Some((secs(1), TaskState::Complete)),
        ..Behaviour::default()
    });
    let mut spec = service_spec("seed", 1);
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec.task
        .container
        .labels
        .insert(UNTIL_EXIT.to_owned(), "on".to_owned());
    let seed = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(30));
    deploy(&mut cluster, &[(seed, NEXT)]);
    cluster.run_for(secs(30));
    assert_eq!(
        roll_back(&mut cluster).unwrap().warnings,
        ["seed has finished, and is neither undone nor run again"]
    );

    // A server is restored even after a repeated deployment has accepted that its new version exits.
    cluster.set_image_behaviour("server:1", Behaviour::default());
    for image in ["server:1", NEXT, NEXT] {
        deploy(&mut cluster, &[(seed, image)]);
        cluster.run_for(secs(30));
    }
    roll_back(&mut cluster).unwrap();
    assert_eq!(object(&cluster, seed).spec.task.container.image, "server:1");
}
