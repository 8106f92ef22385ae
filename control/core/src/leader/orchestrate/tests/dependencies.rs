//! Tests of dependencies between services, and of the reasons that are reported when a service cannot converge.

use mesh_model::label::DEPENDS_ON;
use mesh_model::spec::ServiceSpec;

use super::*;
use crate::status::Obstacle;
use crate::status::{self, dependency_cause};

fn dependent(name: &str, replicas: u32, dependencies: &str) -> ServiceSpec {
    let mut spec = service_spec(name, replicas);
    spec.labels.insert(DEPENDS_ON.to_owned(), dependencies.to_owned());
    spec
}

fn migration() -> ServiceSpec {
    let mut spec = service_spec("migrate", 0);
    spec.mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    spec.task.restart.condition = RestartCondition::None;
    spec
}

fn end_job(cluster: &mut VirtualCluster, job: ServiceId, state: TaskState) {
    let mut tasks = cluster.live(job);
    tasks.retain(|task| task.status.state == TaskState::Running);
    end(cluster, &tasks[0], state);
    cluster.run_for(secs(30));
}

fn obstacle(cluster: &VirtualCluster, service: ServiceId) -> String {
    match status::obstacle(&cluster.store, cluster.store.service(service).unwrap()) {
        None => "none".to_owned(),
        Some(Obstacle::Waiting(dependency)) => format!("waiting for {}", dependency.service),
        Some(Obstacle::DependencyFailed(dependency)) => format!("{} failed", dependency.service),
        Some(Obstacle::TaskFailed(_)) => "task failed".to_owned(),
        Some(Obstacle::NoEligibleNode) => "no node".to_owned(),
    }
}

fn images(cluster: &VirtualCluster, service: ServiceId) -> Vec<String> {
    cluster
        .live(service)
        .iter()
        .map(|task| task.spec.container.image.clone())
        .collect()
}

#[test]
fn services_of_all_modes_keep_waiting_for_dependency_after_leader_change() {
    let job = ServiceMode::ReplicatedJob {
        max_concurrent: 2,
        total_completions: 2,
    };
    for mode in [
        ServiceMode::Replicated { replicas: 2 },
        ServiceMode::Global,
        job,
        ServiceMode::GlobalJob,
    ] {
        let mut cluster = VirtualCluster::new(2, 5);
        let app = ServiceSpec {
            mode,
            ..dependent("app", 0, "migrate:completed")
        };
        let app = cluster.create_service(app).unwrap();
        cluster.run_for(SOON);
        assert_eq!(
            obstacle(&cluster, app),
            "migrate failed",
            "the dependency does not exist"
        );
        let migrate = cluster.create_service(migration()).unwrap();
        cluster.run_for(SOON);
        cluster.new_leader();
        cluster.run_for(SOON);
        assert_eq!(cluster.live(app).len(), 0, "{mode:?}");
        assert_eq!(obstacle(&cluster, app), "waiting for migrate");
        end_job(&mut cluster, migrate, TaskState::Complete);
        assert_eq!(cluster.running(app), 2, "{mode:?}");
        assert_eq!(obstacle(&cluster, app), "none");
    }
}

#[test]
fn service_requiring_healthy_dependency_waits_until_dependency_is_running() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.set_behaviour(Behaviour {
        step: secs(1),
        ..Behaviour::default()
    });
    let db = cluster.create_service(service_spec("db", 1)).unwrap();
    let app = cluster.create_service(dependent("app", 1, "db:healthy")).unwrap();
    cluster
        .run_until(secs(60), |cluster| !cluster.live(app).is_empty())
        .unwrap();
    assert_eq!(cluster.running(db), 1);
}

#[test]
fn service_keeps_old_version_until_migration_job_succeeds() {
    let mut cluster = VirtualCluster::new(2, 5);
    let migrate = cluster.create_service(migration()).unwrap();
    let app = cluster
        .create_service(dependent("app", 2, "migrate:completed"))
        .unwrap();
    cluster.run_for(SOON);
    end_job(&mut cluster, migrate, TaskState::Complete);
    let (old_tasks, old_images) = (ids(&cluster.live(app)), images(&cluster, app));
    for service in [migrate, app] {
        cluster
            .update_service(service, |spec| spec.task.container.image = "app:2".to_owned())
            .unwrap();
    }
    cluster.run_for(SOON);
    end_job(&mut cluster, migrate, TaskState::Failed);
    assert_eq!(ids(&cluster.live(app)), old_tasks);
    assert_eq!(
        [obstacle(&cluster, migrate), obstacle(&cluster, app)],
        ["task failed", "migrate failed"]
    );

    // Crash a task and scale the service up. Neither may start the new version, because the migration has failed.
    let crashed = cluster.live(app)[0].clone();
    end(&mut cluster, &crashed, TaskState::Failed);
    cluster.scale_service(app, 3).unwrap();
    cluster.run_for(secs(30));
    assert_eq!((cluster.running(app), images(&cluster, app)), (2, old_images));

    cluster
        .update_service(migrate, |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(SOON);
    end_job(&mut cluster, migrate, TaskState::Complete);
    assert_eq!(images(&cluster, app), ["app:2"; 3]);
}

#[test]
fn dependency_cause_distinguishes_missing_from_waiting() {
    let mut cluster = VirtualCluster::new(1, 5);
    for (name, needs, expected) in [
        ("api", "db", "does not exist"),
        ("web", "api", "is waiting for its own dependency db"),
    ] {
        let id = cluster.create_service(dependent(name, 1, needs)).unwrap();
        let service = cluster.store.service(id).unwrap();
        let cause = dependency_cause(
            &cluster.store,
            service,
            &service.spec.labels.parsed().depends_on[0],
        );
        assert_eq!(cause.as_deref(), Some(expected));
    }
}

#[test]
fn rollback_skips_specs_that_never_ran() {
    let (mut cluster, web) = running(1, 1);
    let app = cluster.create_service(dependent("app", 1, "web")).unwrap();
    converge(&mut cluster, app, 1);
    let serving = images(&cluster, app);
    cluster.remove_service(web).unwrap();
    for image in ["app:2", "app:3"] {
        cluster
            .update_service(app, |spec| spec.task.container.image = image.to_owned())
            .unwrap();
        cluster.run_for(SOON);
    }
    let previous = cluster.store.service(app).unwrap().previous_spec.clone().unwrap();
    assert_eq!([previous.task.container.image], *serving);
}

#[test]
fn draining_node_where_global_job_failed_unblocks_dependent_service() {
    let mut cluster = VirtualCluster::new(2, 5);
    let job = cluster
        .create_service(ServiceSpec {
            mode: ServiceMode::GlobalJob,
            ..migration()
        })
        .unwrap();
    let app = cluster
        .create_service(dependent("app", 1, "migrate:completed"))
        .unwrap();
    cluster.run_for(SOON);
    let tasks = cluster.live(job);
    end(&mut cluster, &tasks[0], TaskState::Complete);
    end(&mut cluster, &tasks[1], TaskState::Failed);
    cluster.run_for(secs(30));
    assert_eq!(obstacle(&cluster, app), "migrate failed");
    cluster
        .update_node(tasks[1].node.unwrap(), |spec| {
            spec.availability = mesh_model::spec::Availability::Drain;
        })
        .unwrap();
    converge(&mut cluster, app, 1);
}

#[test]
fn exited_dependency_counts_as_failed_if_it_is_not_restarted() {
    let mut cluster = VirtualCluster::new(1, 5);
    let once = ServiceSpec {
        mode: ServiceMode::Replicated { replicas: 1 },
        ..migration()
    };
    let once = cluster.create_service(once).unwrap();
    cluster.run_for(SOON);
    end_job(&mut cluster, once, TaskState::Complete);
    let app = cluster
        .create_service(dependent("app", 1, "migrate:healthy"))
        .unwrap();
    assert_eq!(obstacle(&cluster, app), "migrate failed");
}

#[test]
fn running_service_can_restart_and_scale_after_dependency_is_removed() {
    let (mut cluster, web) = running(1, 1);
    let app = cluster.create_service(dependent("app", 1, "web")).unwrap();
    converge(&mut cluster, app, 1);
    cluster.remove_service(web).unwrap();
    let crashed = cluster.live(app)[0].clone();
    end(&mut cluster, &crashed, TaskState::Failed);
    cluster.scale_service(app, 2).unwrap();
    converge(&mut cluster, app, 2);
}

#[test]
fn dependency_cycles_and_invalid_labels_are_rejected() {
    let mut cluster = VirtualCluster::new(1, 5);
    cluster.create_service(dependent("a", 1, "b")).unwrap();
    cluster.create_service(dependent("b", 1, "x,c:healthy")).unwrap();
    for (dependencies, message) in [
        ("a", "dependency cycle: c -> a -> b -> c"),
        ("c", "dependency cycle: c -> c"),
        ("a:ready", "\"a:ready\" is not a valid dependency"),
    ] {
        let error = cluster
            .create_service(dependent("c", 1, dependencies))
            .unwrap_err()
            .to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn task_failure_is_reported_only_after_last_restart_attempt() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.max_attempts = 1;
    let web = cluster.create_service(spec).unwrap();
    for expected in ["none", "task failed"] {
        converge(&mut cluster, web, 1);
        let task = cluster.live(web)[0].clone();
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(secs(1));
        assert_eq!(obstacle(&cluster, web), expected);
    }
}

#[test]
fn global_service_reports_when_no_node_is_eligible() {
    let mut cluster = VirtualCluster::new(1, 5);
    let spec = ServiceSpec {
        mode: ServiceMode::Global,
        ..service_spec("web", 0)
    };
    let web = cluster.create_service(spec).unwrap();
    assert_eq!(obstacle(&cluster, web), "none");
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Drain)
        .unwrap();
    cluster.run_for(secs(30));
    assert_eq!(obstacle(&cluster, web), "no node");
}

/// Makes the only task of `service` fail, and leaves time for a restart.
fn crash(cluster: &mut VirtualCluster, service: ServiceId) {
    let task = cluster.live(service)[0].clone();
    end(cluster, &task, TaskState::Failed);
    cluster.run_for(secs(10));
}

#[test]
fn restart_attempts_are_not_used_up_while_node_of_dependency_is_down() {
    let mut cluster = VirtualCluster::new(2, 5);
    let (mut db, mut app) = (service_spec("db", 1), dependent("app", 1, "db:healthy"));
    db.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    app.task.placement.constraints = vec!["node.hostname==n1".parse().unwrap()];
    app.task.restart.max_attempts = 1;
    let [_, app] = [db, app].map(|spec| cluster.create_service(spec).unwrap());
    converge(&mut cluster, app, 1);
    cluster.silence(node(2));
    cluster.run_for(secs(10));
    for _ in 0..3 {
        crash(&mut cluster, app);
        assert_eq!(cluster.running(app), 1);
    }
    cluster.resume(node(2));
    cluster.run_for(secs(10));
    for expected in [1, 0] {
        crash(&mut cluster, app);
        assert_eq!(cluster.running(app), expected, "failures should count again");
    }
}

#[test]
fn deploying_same_spec_revives_service_that_used_up_its_restart_attempts() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut spec = service_spec("web", 1);
    spec.task.restart.max_attempts = 1;
    let web = cluster.create_service(spec).unwrap();
    converge(&mut cluster, web, 1);
    crash(&mut cluster, web);
    crash(&mut cluster, web);
    assert_eq!(obstacle(&cluster, web), "task failed");
    cluster.update_service(web, |_| {}).unwrap();
    converge(&mut cluster, web, 1);
}

#[test]
fn dependency_that_never_starts_excuses_failures_only_for_a_while() {
    let mut cluster = VirtualCluster::new(1, 5);
    let mut app = dependent("app", 1, "db:healthy");
    app.task.restart.max_attempts = 1;
    let [db, app] = [service_spec("db", 1), app].map(|spec| cluster.create_service(spec).unwrap());
    converge(&mut cluster, app, 1);
    let nowhere = vec!["node.hostname==none".parse().unwrap()];
    cluster
        .update_service(db, |spec| spec.task.placement.constraints = nowhere)
        .unwrap();
    cluster.run_for(secs(700));
    for expected in [1, 0] {
        crash(&mut cluster, app);
        assert_eq!(cluster.running(app), expected);
    }
}
