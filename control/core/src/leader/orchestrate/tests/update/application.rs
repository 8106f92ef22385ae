//! Tests of a stack in the dialect `compose`: its defaults, the return of a failed revision, and its life cycle.

use mesh_model::label::{DEPENDS_ON, HTTP, STACK, STACK_DIALECT};
use mesh_model::object::{Member, Retreat, Stay};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{Mount, MountSource, ServiceMode, ServiceSpec};

use super::releases::{options, roll_back};
use super::*;
use crate::command::stack::defaults::{self, Facts, Written};
use crate::command::stack::{self, Deployment, HISTORY_RETENTION, History, OneOff};
use crate::testing::{Seeded, volume};

/// An image that no node can pull.
const MISSING: &str = "mesh/whoami:missing";
const MIGRATIONS: [&str; 2] = ["mesh/migrate:1", "mesh/migrate:2"];

fn cluster() -> VirtualCluster {
    let (mut cluster, other) = updating(2, 1, UpdateConfig::default());
    cluster.remove_service(other).unwrap();
    let missing = Behaviour {
        breaks: Some((TaskState::Preparing, TaskState::Rejected)),
        ..Behaviour::default()
    };
    cluster.set_image_behaviour(MISSING, missing);
    let job = Behaviour {
        ends: Some((secs(1), TaskState::Complete)),
        ..Behaviour::default()
    };
    for image in MIGRATIONS {
        cluster.set_image_behaviour(image, job);
    }
    cluster
}

fn service(name: &str, image: &str, labels: &[(&str, &str)]) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    image.clone_into(&mut spec.task.container.image);
    for (key, value) in labels.iter().chain(&[(STACK_DIALECT, "compose")]) {
        spec.labels.insert((*key).to_owned(), (*value).to_owned());
    }
    spec
}

fn public(name: &str, image: &str) -> ServiceSpec {
    service(name, image, &[(HTTP, "shop.test:80")])
}

/// Returns the public service `web`, which depends on `dependency`.
fn behind(dependency: &str, image: &str) -> ServiceSpec {
    service(
        "web",
        image,
        &[
            (HTTP, "shop.test:80"),
            (DEPENDS_ON, &format!("{dependency}:started")),
        ],
    )
}

fn stop(cluster: &mut VirtualCluster) {
    cluster
        .commit(&stack::stop(&cluster.store, "shop", cluster.now).unwrap())
        .unwrap();
    cluster.run_for(secs(30));
}

fn remove(cluster: &mut VirtualCluster) {
    let plan = Deployment::new(&cluster.store, &options(), cluster.now, &mut Seeded(9)).remove(History::Keep);
    cluster.commit(&plan.unwrap().transaction).unwrap();
    cluster.run_for(secs(30));
}

fn start(cluster: &mut VirtualCluster) {
    cluster
        .commit(&stack::start(&cluster.store, "shop", cluster.now).unwrap())
        .unwrap();
    cluster.run_for(secs(30));
}

fn mounting(mut spec: ServiceSpec, mount: Mount) -> ServiceSpec {
    spec.task.container.options.mounts.push(mount);
    spec
}

fn migration(image: &str) -> ServiceSpec {
    ServiceSpec {
        mode: ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        },
        ..service("migrate", image, &[])
    }
}

fn with_defaults(cluster: &VirtualCluster, specs: &[ServiceSpec], facts: &Facts) -> Vec<Member> {
    let member = |spec: &ServiceSpec| Member {
        spec: spec.clone(),
        keeps_scale: false,
    };
    let mut members: Vec<_> = specs.iter().map(member).collect();
    defaults::apply(
        &cluster.store,
        false,
        &mut members,
        &vec![facts.clone(); specs.len()],
    );
    members
}

fn deploy(cluster: &mut VirtualCluster, specs: &[ServiceSpec]) {
    let members = with_defaults(cluster, specs, &Facts::default());
    cluster
        .change_stack(&options(), |it| it.deploy(members, String::new()))
        .unwrap();
    cluster.run_for(secs(90));
}

fn id(cluster: &VirtualCluster, name: &str) -> ServiceId {
    cluster.store.service_by_name(name).unwrap().id
}

fn running_images(cluster: &VirtualCluster, name: &str) -> BTreeMap<String, usize> {
    images(cluster, id(cluster, name))
}

fn retreat(cluster: &VirtualCluster) -> &Retreat {
    let revision = cluster.store.revisions("shop").next_back().unwrap();
    revision
        .retreat
        .as_ref()
        .expect("the revision should have returned")
}

/// Returns the names of the `specs` that start first by default.
fn starting_first(specs: &[ServiceSpec], facts: &Facts) -> String {
    let members = with_defaults(&VirtualCluster::new(1, 1), specs, facts);
    let first = members
        .iter()
        .filter(|it| it.spec.update.order == UpdateOrder::StartFirst);
    first
        .map(|it| it.spec.name.as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn public_service_and_its_dependencies_start_first_unless_they_own_data() {
    let specs = [
        mounting(service("db", "postgres:17", &[]), volume("data")),
        mounting(service("backup", "restic:1", &[]), volume("data")),
        mounting(
            service("web", GOOD, &[(DEPENDS_ON, "db:started")]),
            volume("uploads"),
        ),
        mounting(
            service("worker", GOOD, &[(DEPENDS_ON, "db:started")]),
            volume("uploads"),
        ),
        service(
            "nginx",
            "nginx:1",
            &[(HTTP, "shop.test:80"), (DEPENDS_ON, "web:started")],
        ),
    ];
    let facts = |image_volumes: Option<&str>| Facts {
        image_volumes: image_volumes.map(|it| vec![it.to_owned()]),
        ..Facts::default()
    };
    assert_eq!(starting_first(&specs, &facts(Some("/elsewhere"))), "web nginx");
    assert_eq!(starting_first(&specs, &facts(Some("/data"))), "nginx");
    assert_eq!(starting_first(&specs, &facts(None)), "nginx");
}

#[test]
fn service_whose_tasks_would_collide_stops_first() {
    let web = || public("web", GOOD);
    let read_only = Mount {
        read_only: true,
        ..volume("data")
    };
    let mut host_port = web();
    host_port.endpoint.ports.push(PublishedPort {
        published: Port::new(8080),
        target: Port::MIN,
        protocol: Protocol::Tcp,
        mode: PublishMode::Host,
    });
    let mut replicated = mounting(web(), volume("uploads"));
    replicated.mode = ServiceMode::Replicated { replicas: 2 };
    for (spec, expected) in [
        (web(), "web"),
        (mounting(web(), read_only), "web"),
        (replicated, "web"),
        (mounting(web(), volume("data")), ""),
        (host_port, ""),
        (service("web", GOOD, &[]), ""),
        (migration(GOOD), ""),
    ] {
        assert_eq!(
            starting_first(std::slice::from_ref(&spec), &Facts::default()),
            expected,
            "{spec:?}"
        );
    }
    let database = Facts {
        exposed_ports: vec![5432],
        ..Facts::default()
    };
    assert_eq!(starting_first(&[web()], &database), "");
}

#[test]
fn settings_in_the_file_win() {
    let cluster = VirtualCluster::new(1, 1);
    let chosen = |written| {
        let facts = Facts {
            written,
            ..Facts::default()
        };
        let spec = with_defaults(&cluster, &[public("web", GOOD)], &facts)
            .remove(0)
            .spec;
        (spec.update.order, spec.update.failure_action, spec.rollback.order)
    };
    let order = Written {
        order: true,
        ..Written::default()
    };
    let action = Written {
        failure_action: true,
        ..Written::default()
    };
    let start = UpdateOrder::StartFirst;
    let stop = UpdateOrder::StopFirst;
    assert_eq!(
        chosen(Written::default()),
        (start, FailureAction::Rollback, start)
    );
    assert_eq!(chosen(order), (stop, FailureAction::Rollback, stop));
    assert_eq!(chosen(action), (start, FailureAction::Pause, start));
}

#[test]
fn failed_service_returns_every_service_of_its_revision() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[service("worker", GOOD, &[]), public("web", GOOD)]);
    let web = ids(&cluster.live(id(&cluster, "web")));
    deploy(
        &mut cluster,
        &[
            service("worker", NEXT, &[]),
            service("cron", NEXT, &[]),
            public("web", BAD),
        ],
    );
    assert_eq!(running_images(&cluster, "worker"), all(GOOD, 1));
    assert_eq!(ids(&cluster.live(id(&cluster, "web"))), web);
    assert!(cluster.store.service_by_name("cron").is_none());
    assert_eq!(retreat(&cluster).culprit.as_str(), "web");
    assert!(retreat(&cluster).stays.is_empty());
}

#[test]
fn service_with_own_data_returns_only_if_its_new_task_never_started() {
    let db = |image| mounting(service("db", image, &[]), volume("data"));
    for (new_db, new_web, expected, stay) in
        [(NEXT, BAD, NEXT, Some(Stay::Data)), (MISSING, NEXT, GOOD, None)]
    {
        let mut cluster = cluster();
        deploy(&mut cluster, &[db(GOOD), behind("db", GOOD)]);
        deploy(&mut cluster, &[db(new_db), behind("db", new_web)]);
        assert_eq!(running_images(&cluster, "web"), all(GOOD, 1));
        assert_eq!(running_images(&cluster, "db"), all(expected, 1));
        assert_eq!(retreat(&cluster).stays.values().next(), stay.as_ref());
    }
}

#[test]
fn returned_job_has_its_earlier_spec_and_does_not_run_again() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[migration(MIGRATIONS[0]), public("web", GOOD)]);
    deploy(&mut cluster, &[migration(MIGRATIONS[1]), public("web", BAD)]);
    let job = object(&cluster, id(&cluster, "migrate"));
    assert_eq!(job.spec.task.container.image, MIGRATIONS[0]);
    assert_eq!(cluster.store.service_tasks(job.id).count(), 2);
    assert_eq!(retreat(&cluster).ran, std::slice::from_ref(&job.spec.name));
}

#[test]
fn task_that_stops_first_runs_until_its_successor_has_an_image() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[service("worker", GOOD, &[])]);
    let before = ids(&cluster.live(id(&cluster, "worker")));
    deploy(&mut cluster, &[service("worker", MISSING, &[])]);
    assert_eq!(ids(&cluster.live(id(&cluster, "worker"))), before);
}

#[test]
fn stopped_stack_starts_with_its_scale_and_revisions() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[migration(MIGRATIONS[0]), public("web", GOOD)]);
    let web = id(&cluster, "web");
    cluster.scale_service(web, 3).unwrap();
    stop(&mut cluster);
    assert_eq!(cluster.running(web), 0);
    start(&mut cluster);
    assert_eq!(images(&cluster, web), all(GOOD, 3));
    assert_eq!(cluster.store.revisions("shop").count(), 1);
    assert_eq!(cluster.store.service_tasks(id(&cluster, "migrate")).count(), 1);
}

fn own_volume(name: &str) -> Mount {
    let mut mount = volume(name);
    if let MountSource::Volume { labels, .. } = &mut mount.source {
        labels.insert(STACK.to_owned(), "shop".to_owned());
    }
    mount
}

/// Deploys two replicas that mount the stack's own volume `name`.
fn deploy_with_volume(name: &str) -> VirtualCluster {
    let mut cluster = cluster();
    let mut spec = mounting(service("db", GOOD, &[]), own_volume(name));
    spec.mode = ServiceMode::Replicated { replicas: 2 };
    deploy(&mut cluster, &[spec]);
    cluster
}

fn own_volumes(cluster: &VirtualCluster, stack: &str, labelled: &[&str]) -> Vec<String> {
    let labelled = labelled.iter().map(|it| (*it).to_owned()).collect();
    Vec::from_iter(stack::own_volumes(&cluster.store, stack, &labelled))
}

#[test]
fn removed_stack_owns_volumes_of_its_specs_and_with_its_label() {
    let mut cluster = deploy_with_volume("data-{{.Task.Slot}}");
    remove(&mut cluster);
    assert_eq!(
        own_volumes(&cluster, "shop", &["data-7", "other"]),
        ["data-1", "data-2", "data-7"]
    );
}

#[test]
fn stack_does_not_own_labelled_volume_that_another_service_mounts() {
    let mut cluster = deploy_with_volume("data-{{.Node.ID}}");
    let shared = format!("data-{}", cluster.store.nodes().last().unwrap().id);
    let reader = mounting(service_spec("reader", 0), volume("data-{{.Node.ID}}"));
    cluster.create_service(reader).unwrap();
    assert_eq!(
        own_volumes(&cluster, "shop", &[&shared, "data-old"]),
        ["data-old"]
    );
}

#[test]
fn name_that_depends_on_node_claims_no_volume_without_label() {
    let cluster = deploy_with_volume("data-{{.Node.ID}}");
    assert!(own_volumes(&cluster, "shop", &[]).is_empty());
}

#[test]
fn stack_does_not_own_volume_that_has_become_external() {
    let mut cluster = deploy_with_volume("data");
    assert_eq!(own_volumes(&cluster, "shop", &["data"]), ["data"]);
    deploy(
        &mut cluster,
        &[mounting(service("db", GOOD, &[]), volume("data"))],
    );
    assert!(own_volumes(&cluster, "shop", &["data"]).is_empty());
    deploy(&mut cluster, &[service("db", GOOD, &[])]);
    remove(&mut cluster);
    assert!(own_volumes(&cluster, "shop", &["data"]).is_empty());
    let plan = Deployment::new(&cluster.store, &options(), cluster.now, &mut Seeded(9)).remove(History::Drop);
    cluster.commit(&plan.unwrap().transaction).unwrap();
    assert!(own_volumes(&cluster, "shop", &["data"]).is_empty());
}

#[test]
fn removed_stack_can_be_brought_back_for_seven_days() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[public("web", GOOD)]);
    remove(&mut cluster);
    cluster.new_leader_at(cluster.now + HISTORY_RETENTION.saturating_sub(secs(600)));
    cluster.run_for(secs(30));
    roll_back(&mut cluster).unwrap();
    cluster.run_for(secs(60));
    assert_eq!(running_images(&cluster, "web"), all(GOOD, 1));

    remove(&mut cluster);
    cluster.new_leader_at(cluster.now + HISTORY_RETENTION);
    cluster.run_for(secs(30));
    assert_eq!(cluster.store.revisions("shop").count(), 0);
}

#[test]
fn stopped_stack_starts_after_a_failed_release_of_a_dependency() {
    let mut cluster = cluster();
    for image in [GOOD, BAD] {
        deploy(&mut cluster, &[service("app", image, &[]), behind("app", GOOD)]);
    }
    stop(&mut cluster);
    start(&mut cluster);
    assert_eq!(running_images(&cluster, "web"), all(GOOD, 1));
}

#[test]
fn stopped_service_outside_the_files_does_not_prevent_a_return() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[service("old", GOOD, &[]), public("web", GOOD)]);
    stop(&mut cluster);
    for image in [GOOD, BAD] {
        deploy(&mut cluster, &[public("web", image)]);
    }
    assert_eq!(retreat(&cluster).culprit.as_str(), "web");
}

#[test]
fn job_of_stopped_stack_waits_for_its_database() {
    let mut cluster = cluster();
    let mut job = migration(MIGRATIONS[0]);
    job.labels.insert(DEPENDS_ON.to_owned(), "db:started".to_owned());
    deploy(&mut cluster, &[service("db", GOOD, &[]), job]);
    stop(&mut cluster);
    let job = id(&cluster, "migrate");
    set_image(&mut cluster, job, MIGRATIONS[1]);
    cluster.run_for(secs(30));
    assert_eq!(cluster.store.service_tasks(job).count(), 1);
    start(&mut cluster);
    assert_eq!(cluster.store.service_tasks(job).count(), 2);
}

#[test]
fn service_with_own_data_does_not_run_twice_as_one_off_command() {
    let mut cluster = cluster();
    deploy(
        &mut cluster,
        &[mounting(service("db", GOOD, &[]), volume("data"))],
    );
    let run = |args: &[String]| {
        let command = OneOff {
            args: args.into(),
            ..OneOff::default()
        };
        Deployment::new(&cluster.store, &options(), cluster.now, &mut Seeded(9)).run("db", None, &command)
    };
    assert!(run(&[]).unwrap_err().to_string().contains("second instance"));
    run(&["psql".to_owned()]).unwrap();
}

#[test]
fn one_off_command_can_be_the_first_to_mount_a_volume() {
    let mut cluster = cluster();
    let mut idle = mounting(service("idle", GOOD, &[]), volume("first"));
    idle.mode = ServiceMode::Replicated { replicas: 0 };
    deploy(&mut cluster, &[idle]);
    let tool = mounting(service("tool", GOOD, &[]), volume("second"));
    let command = OneOff {
        args: vec!["dump".to_owned()],
        ..OneOff::default()
    };
    for (seed, name) in (9..).zip(["idle", "tool"]) {
        let (job, transaction) = Deployment::new(&cluster.store, &options(), cluster.now, &mut Seeded(seed))
            .run(name, Some(&tool), &command)
            .unwrap();
        cluster.commit(&transaction).unwrap();
        cluster.run_for(secs(10));
        assert_eq!(cluster.running(job), 1, "{name}");
    }
}

#[test]
fn deployment_of_removed_stack_begins_a_new_history() {
    let mut cluster = cluster();
    deploy(&mut cluster, &[public("web", GOOD)]);
    remove(&mut cluster);
    deploy(&mut cluster, &[public("web", NEXT)]);
    assert_eq!(running_images(&cluster, "web"), all(NEXT, 1));
    let revisions: Vec<_> = cluster
        .store
        .revisions("shop")
        .map(|it| (it.number, it.has_succeeded))
        .collect();
    assert_eq!(revisions, [(1, true)]);
}
