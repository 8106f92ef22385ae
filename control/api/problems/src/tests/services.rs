use std::sync::Arc;

use mesh_core::status::condition::Assessment;
use mesh_core::store::{Change, Delta};
use mesh_core::testing::{Behaviour, network_spec};
use mesh_model::object::{ContainerStatus, Health, TaskState};
use mesh_model::spec::{FailureAction, NetworkAttachment, RestartCondition, ServiceMode, UpdateOrder};

use super::*;

const BAD: &str = "bad:1";

/// Returns a cluster in which the image [`BAD`] ends in `state` after `life`.
fn with_bad_image(life: Duration, state: TaskState) -> VirtualCluster {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            ends: Some((life, state)),
            ..Behaviour::default()
        },
    );
    cluster
}

fn bad(name: &str) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    spec.task.container.image = BAD.to_owned();
    spec
}

/// Runs the cluster for `span`, and returns each distinct list that it has on the way.
fn lists_during(cluster: &mut VirtualCluster, span: Duration) -> BTreeSet<Vec<String>> {
    let step = Duration::from_millis(250);
    let next = |_| {
        cluster.run_for(step);
        listed(cluster)
    };
    (0..span.as_millis() / step.as_millis()).map(next).collect()
}

#[test]
fn ordinary_changes_are_never_a_problem() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.set_behaviour(Behaviour {
        step: seconds(2),
        stop: seconds(5),
        ..Behaviour::default()
    });
    let mut lists = BTreeSet::new();
    let (web, db) = (
        cluster.create_service(service_spec("web", 3)).unwrap(),
        cluster.create_service(database("n2")).unwrap(),
    );
    for (round, order) in [UpdateOrder::StopFirst, UpdateOrder::StartFirst]
        .into_iter()
        .enumerate()
    {
        lists.extend(lists_during(&mut cluster, seconds(60)));
        cluster
            .update_service(db, |spec| spec.task.container.env.push(format!("A={round}")))
            .unwrap();
        let change = |spec: &mut ServiceSpec| {
            spec.update.order = order;
            spec.task.container.env.push(format!("A={round}"));
        };
        cluster.update_service(web, change).unwrap();
        lists.extend(lists_during(&mut cluster, seconds(20)));
        cluster.new_leader();
        lists.extend(lists_during(&mut cluster, seconds(90)));
        cluster.scale_service(web, [6, 0][round]).unwrap();
    }
    cluster
        .update_node(node(3), |spec| spec.availability = Availability::Drain)
        .unwrap();
    lists.extend(lists_during(&mut cluster, seconds(400)));
    assert_eq!(lists, [vec![], vec![NO_BACKUP.to_owned()]].into());
}

#[test]
fn crash_loop_is_a_problem_between_crashes() {
    let mut cluster = with_bad_image(seconds(40), TaskState::Failed);
    let mut spec = bad("web");
    spec.task.restart.delay = seconds(5);
    let id = start(&mut cluster, spec);
    cluster.run_for(seconds(140));
    let [down, up] = ["critical", "warning"].map(|it| vec![format!("{it} service web service-unhealthy")]);
    assert_eq!(lists_during(&mut cluster, seconds(200)), [down, up].into());
    cluster
        .update_service(id, |spec| spec.task.container.image = "good:1".to_owned())
        .unwrap();
    cluster.run_for(seconds(15));
    assert_eq!(listed(&cluster), [""; 0]);
}

#[test]
fn task_history_that_hides_crash_loops_is_advice() {
    let mut cluster = VirtualCluster::new(1, 1);
    cluster
        .update_cluster(|spec| spec.task_history_limit = 3)
        .unwrap();
    assert_eq!(listed(&cluster), ["advice cluster service-unhealthy"]);
}

#[test]
fn unplaced_task_and_slow_start_name_their_cause() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            step: seconds(3600),
            ..Behaviour::default()
        },
    );
    start(&mut cluster, on_node("nowhere", 1, "n9"));
    start(&mut cluster, bad("slow"));
    assert_eq!(listed(&cluster), ["critical service nowhere service-unhealthy"]);
    cluster.run_for(seconds(300));
    let causes: Vec<_> = list(&facts(&cluster)).into_iter().map(|it| it.cause).collect();
    assert!(
        causes[0].contains("scheduling constraints not satisfied on 2 nodes"),
        "{causes:?}"
    );
    assert!(
        causes[1].contains("task slow.1 is still") && causes[1].ends_with("after 5 minutes"),
        "{causes:?}"
    );
}

#[test]
fn slow_replacement_is_critical_if_no_task_serves() {
    for (replicas, expected) in [(1, &["critical service web service-unhealthy"][..]), (2, &[])] {
        let mut cluster = VirtualCluster::new(2, 1);
        let id = start(&mut cluster, service_spec("web", replicas));
        cluster
            .update_service(id, |spec| spec.task.container.image = BAD.to_owned())
            .unwrap();
        // The old task stops once the new one is prepared.
        let is_prepared = |it: &VirtualCluster| {
            it.live(id)
                .iter()
                .any(|task| task.status.state == TaskState::Ready)
        };
        cluster.run_until(seconds(1), is_prepared).unwrap();
        cluster.set_image_behaviour(
            BAD,
            Behaviour {
                step: seconds(3600),
                ..Behaviour::default()
            },
        );
        cluster.run_for(seconds(20));
        assert_eq!(listed(&cluster), [""; 0]);
        cluster.run_for(seconds(20));
        assert_eq!(listed(&cluster), expected);
    }
}

#[test]
fn failed_update_comes_before_its_replicas() {
    for (action, expected) in [
        (FailureAction::Pause, "warning service web rollout > service web"),
        (FailureAction::Rollback, "warning service web rollout"),
    ] {
        let mut cluster = with_bad_image(seconds(1), TaskState::Failed);
        let id = start(&mut cluster, service_spec("web", 2));
        let change = |spec: &mut ServiceSpec| {
            (spec.update.failure_action, spec.update.order) = (action, UpdateOrder::StopFirst);
            spec.task.container.image = BAD.to_owned();
        };
        cluster.update_service(id, change).unwrap();
        cluster.run_for(seconds(90));
        assert_eq!(listed(&cluster), [expected]);
        let fix = |spec: &mut ServiceSpec| spec.task.container.image = "good:2".to_owned();
        cluster.update_service(id, fix).unwrap();
        cluster.run_for(seconds(90));
        assert_eq!(listed(&cluster), [""; 0]);
    }
}

#[test]
fn update_that_cannot_be_placed_is_a_problem() {
    let mut cluster = VirtualCluster::new(2, 1);
    let id = start(&mut cluster, service_spec("web", 1));
    let change = |spec: &mut ServiceSpec| {
        spec.update.order = UpdateOrder::StartFirst;
        spec.task.resources.reservations.memory_bytes = 1 << 50;
    };
    cluster.update_service(id, change).unwrap();
    cluster.run_for(seconds(20));
    assert_eq!(listed(&cluster), ["warning service web rollout"]);
}

#[test]
fn failed_job_explains_the_service_that_waits() {
    let mut cluster = with_bad_image(seconds(20), TaskState::Failed);
    let mut job = bad("migrate");
    job.mode = ServiceMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    job.task.restart.condition = RestartCondition::None;
    start(&mut cluster, job);
    let mut app = service_spec("app", 1);
    app.labels.extend([(
        mesh_model::label::DEPENDS_ON.to_owned(),
        "migrate:completed".to_owned(),
    )]);
    cluster.create_service(app).unwrap();
    cluster.run_for(seconds(1));
    assert_eq!(listed(&cluster), [""; 0]);
    cluster.run_for(seconds(20));
    assert_eq!(
        listed(&cluster),
        ["critical service migrate job-failed > service app"]
    );
}

#[test]
fn task_that_finishes_on_purpose_is_no_problem() {
    let mut cluster = with_bad_image(seconds(1), TaskState::Complete);
    let (mut once, mut periodic) = (bad("once"), bad("periodic"));
    once.task.restart.condition = RestartCondition::OnFailure;
    periodic.task.restart.delay = seconds(120);
    start(&mut cluster, once);
    start(&mut cluster, periodic);
    assert_eq!(lists_during(&mut cluster, seconds(500)), [vec![]].into());
}

#[test]
fn published_service_that_has_finished_is_down() {
    let mut cluster = with_bad_image(seconds(1), TaskState::Complete);
    let mut spec = bad("web");
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec.labels
        .extend([("mesh.http".to_owned(), "a.test:80".to_owned())]);
    start(&mut cluster, spec);
    cluster.run_for(seconds(20));
    assert_eq!(
        listed(&cluster),
        ["critical service web service-unhealthy > route a.test"]
    );
}

#[test]
fn published_release_that_exits_is_not_ready() {
    let mut cluster = with_bad_image(Duration::ZERO, TaskState::Complete);
    let mut spec = service_spec("web", 1);
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec.update.order = UpdateOrder::StopFirst;
    // A paused update would restart the proven spec.
    spec.update.failure_action = mesh_model::spec::FailureAction::Continue;
    spec.labels
        .extend([("mesh.http".to_owned(), "a.test:80".to_owned())]);
    let id = start(&mut cluster, spec);
    cluster
        .update_service(id, |spec| spec.task.container.image = BAD.to_owned())
        .unwrap();
    cluster.run_for(seconds(45));
    let facts = facts(&cluster);
    let [stack] = &summary::stacks(&facts, &list(&facts))[..] else {
        panic!()
    };
    assert_eq!(
        (stack.ready_services, stack.severity),
        (0, Some(Severity::Critical))
    );
}

#[test]
fn full_network_is_one_problem() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut small = network_spec("small");
    small.subnet = Some("10.9.0.0/29".parse().unwrap());
    let network = cluster.create_network(small).unwrap();
    let mut ids = Vec::new();
    for (name, replicas) in [("first", 1), ("b", 0), ("c", 0), ("d", 0)] {
        let mut spec = service_spec(name, replicas);
        spec.update.order = UpdateOrder::StartFirst;
        spec.task.networks.push(NetworkAttachment {
            network,
            aliases: Vec::new(),
        });
        ids.push(start(&mut cluster, spec));
    }
    assert_eq!(listed(&cluster), [""; 0], "no task waits yet");
    cluster
        .update_service(ids[0], |spec| spec.task.force_update += 1)
        .unwrap();
    cluster.run_for(seconds(10));
    assert_eq!(
        listed(&cluster),
        ["warning network small limit-reached > service first"]
    );
    for id in &ids[1..] {
        cluster.scale_service(*id, 2).unwrap();
    }
    cluster.run_for(seconds(10));
    assert_eq!(
        listed(&cluster),
        ["critical network small limit-reached > service first > service b > service c > service d"]
    );
}

#[test]
fn runtime_error_is_only_in_the_detail() {
    let mut cluster = VirtualCluster::new(1, 1);
    let id = start(&mut cluster, service_spec("web", 1));
    let mut task = cluster.live(id).remove(0);
    (task.status.state, task.status.cause) = (TaskState::Rejected, None);
    task.status.err = "cannot mount with password=hunter2".to_owned();
    let fault = replicas::describe(&cluster.store, &Assessment::of(&cluster.store, &task));
    assert!(
        fault.detail.contains("hunter2") && !fault.cause.contains("hunter2"),
        "{fault:?}"
    );
}

/// Returns the facts of a cluster in which the only task of `spec` has `health`, and listens on `ports`.
fn with_server(mut spec: ServiceSpec, health: Health, ports: &[u16]) -> Facts {
    let mut cluster = VirtualCluster::new(1, 1);
    let network = cluster.create_network(network_spec("net")).unwrap();
    spec.task.networks.push(NetworkAttachment {
        network,
        aliases: Vec::new(),
    });
    let id = start(&mut cluster, spec);
    let (old, mut facts) = (cluster.live(id).remove(0), facts(&cluster));
    let (mut new, listening) = (old.clone(), ports.iter().copied().collect());
    new.status.container = Some(ContainerStatus {
        health,
        listening,
        ..ContainerStatus::default()
    });
    let change = Change::Task(Delta {
        old: Some(Arc::new(old)),
        new: Some(Arc::new(new)),
    });
    facts.store.replay(cluster.store.index() + 1, &[change]);
    facts
}

#[test]
fn server_without_health_check_is_advice() {
    let advice = |health, ports: &[u16]| {
        missing_health_checks(&with_server(service_spec("web", 1), health, ports).store)
    };
    assert!(
        advice(Health::None, &[80])
            .unwrap()
            .cause
            .ends_with("no health check: web")
    );
    assert_eq!(
        [advice(Health::Healthy, &[80]), advice(Health::None, &[])],
        [None, None]
    );
}

#[test]
fn protocol_of_unused_port_is_advice() {
    let mut spec = service_spec("web", 1);
    spec.labels
        .extend([(mesh_model::label::PROTOCOL.to_owned(), "80/http".to_owned())]);
    let listed = |ports: &[u16]| outline(&list(&with_server(spec.clone(), Health::None, ports)));
    assert_eq!(listed(&[8080]), ["advice service web label"]);
    assert_eq!([listed(&[80, 8080]), listed(&[])].concat(), [""; 0]);
}
