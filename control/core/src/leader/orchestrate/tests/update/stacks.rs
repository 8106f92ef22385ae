//! Tests of a stack's revisions, and of the checks that concern a whole stack.

use mesh_model::label::{CLIENTS, HTTP};
use mesh_model::object::Member;
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::{Mount, MountSource, Propagation};

use super::releases::{options, roll_back};
use super::*;
use crate::command::stack::{Deployment, Options, Plan, Problem, REVISIONS_MAX};
use crate::status::rollout::{Failure, Observer, State};
use crate::testing::Seeded;

fn member(name: &str, image: &str) -> Member {
    let mut spec = service_spec(name, 1);
    image.clone_into(&mut spec.task.container.image);
    spec.update.failure_action = FailureAction::Rollback;
    Member {
        spec,
        keeps_scale: true,
    }
}

fn deploy_with(cluster: &mut VirtualCluster, options: &Options, members: &[Member]) -> Result<Plan, Problem> {
    let plan = cluster.change_stack(options, |it| it.deploy(members.into(), String::new()));
    cluster.run_for(secs(30));
    plan
}

fn deploy(cluster: &mut VirtualCluster, members: &[Member]) -> Plan {
    deploy_with(cluster, &options(), members).unwrap()
}

fn named<'a>(cluster: &'a VirtualCluster, name: &str) -> &'a Service {
    cluster.store.service_by_name(name).unwrap()
}

#[test]
fn repeated_rollbacks_walk_back_and_keep_manual_scale() {
    let mut cluster = VirtualCluster::new(1, 1);
    for image in ["a:1", "a:2", "a:3"] {
        deploy(&mut cluster, &[member("app", image)]);
    }
    let app = named(&cluster, "app").id;
    cluster.scale_service(app, 3).unwrap();
    assert_eq!(
        deploy(&mut cluster, &[member("app", "a:3")]).transaction.writes,
        []
    );
    for image in ["a:2", "a:1"] {
        roll_back(&mut cluster).unwrap();
        cluster.run_for(secs(30));
        assert_eq!(images(&cluster, app), all(image, 3));
    }
    roll_back(&mut cluster).unwrap_err();
    assert_eq!(
        cluster
            .change_stack(&options(), |it| it.roll_back(Some(3)))
            .unwrap()
            .revision,
        6
    );
    assert_eq!(named(&cluster, "app").spec.task.container.image, "a:3");
    let restored = crate::store::Store::from_snapshot(&cluster.store.to_snapshot()).unwrap();
    assert_eq!(
        (
            restored.revisions("shop").count(),
            restored.stack_services("shop").count()
        ),
        (6, 1)
    );
    cluster.remove_service(app).unwrap();
    assert_eq!(cluster.store.revisions("shop").count(), 0);
}

#[test]
fn revision_succeeds_once_another_service_repairs_its_route() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let mut app = member("app", GOOD);
    app.spec.labels.extend([
        label(HTTP, "app.test:80"),
        label("mesh.route.forward-auth", "http://auth:80/"),
    ]);
    deploy(&mut cluster, &[app]);
    let has_succeeded = |it: &VirtualCluster| it.store.revisions("shop").all(|it| it.has_succeeded);
    assert!(!has_succeeded(&cluster));
    let mut auth = service_spec("shop_auth", 1);
    auth.labels.extend([label(HTTP, "auth.test:80")]);
    cluster.create_service(auth).unwrap();
    cluster.run_for(secs(30));
    assert!(has_succeeded(&cluster));
}

#[test]
fn failed_revisions_are_reported_and_never_displace_the_last_good_one() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    deploy(&mut cluster, &[member("app", GOOD), member("other", GOOD)]);
    for attempt in 2..=15 {
        deploy(
            &mut cluster,
            &[member("app", BAD), member("other", &format!("other:{attempt}"))],
        );
    }
    let store = &cluster.store;
    assert_eq!(store.revisions("shop").count(), REVISIONS_MAX);
    let last = store.revisions("shop").next_back().unwrap();
    let status = Observer::new(last.since).stack_rollout(store, last, cluster.now);
    assert!(
        matches!(status.state, State::Failed(Failure::RolledBack(_))),
        "{:?}",
        status.state
    );
    let running: Vec<_> = status
        .members
        .iter()
        .flat_map(|it| it.running_revisions(store))
        .collect();
    assert_eq!(running, [Some(1), Some(15)]);
    assert_eq!(roll_back(&mut cluster).unwrap().restores, Some(1));
}

#[test]
fn concurrent_deployment_conflicts_even_on_another_service() {
    let mut cluster = VirtualCluster::new(1, 1);
    deploy(&mut cluster, &[member("a", GOOD), member("b", GOOD)]);
    let members = vec![member("a", NEXT), member("b", GOOD)];
    let late = Deployment::new(&cluster.store, &options(), cluster.now, &mut Seeded(9))
        .deploy(members, String::new());
    deploy(&mut cluster, &[member("a", GOOD), member("b", NEXT)]);
    assert!(cluster.commit(&late.unwrap().transaction).is_err());
    assert_eq!(named(&cluster, "a").spec.task.container.image, GOOD);
}

#[test]
fn services_swap_routes_and_ports() {
    let mut cluster = VirtualCluster::new(2, 1);
    let public = |name, number| {
        let mut member = member(name, GOOD);
        member
            .spec
            .labels
            .insert(HTTP.to_owned(), format!("host{number}:80"));
        let published = Port::new(number);
        member.spec.endpoint.ports = vec![PublishedPort {
            published,
            target: Port::MIN,
            protocol: Protocol::Tcp,
            mode: PublishMode::Ingress,
        }];
        member
    };
    deploy(&mut cluster, &[public("a", 81), public("b", 82)]);
    let tasks = ids(&cluster.live(named(&cluster, "b").id));
    deploy_with(&mut cluster, &options(), &[public("a", 82), public("b", 82)]).unwrap_err();
    deploy(&mut cluster, &[public("a", 82), public("b", 81)]);
    cluster.check_assignments();
    assert_eq!(named(&cluster, "b").endpoint.ports[0].published.get(), 81);
    assert_eq!(ids(&cluster.live(named(&cluster, "b").id)), tasks);
    roll_back(&mut cluster).unwrap();
    assert_eq!(named(&cluster, "b").spec.labels[HTTP], "host82:80");
}

#[test]
fn renamed_service_does_not_become_a_second_writer() {
    let mut cluster = VirtualCluster::new(1, 1);
    let database = |name| {
        let mut member = member(name, GOOD);
        let source = MountSource::Bind {
            path: "/srv/db".to_owned(),
            propagation: Propagation::default(),
            create: false,
        };
        member.spec.task.container.options.mounts = vec![Mount {
            target: "/data".to_owned(),
            read_only: false,
            source,
        }];
        member
    };
    deploy(&mut cluster, &[database("db")]);
    let refusal = deploy_with(&mut cluster, &options(), &[database("postgres")]).unwrap_err();
    assert!(
        refusal.to_string().contains("service db still writes to /srv/db"),
        "{refusal}"
    );
    let pruning = Options {
        prune: true,
        ..options()
    };
    cluster
        .change_stack(&pruning, |it| {
            it.deploy(vec![database("postgres")], String::new())
        })
        .unwrap();
    let postgres = named(&cluster, "postgres").id;
    let has_started = cluster.run_until(secs(30), |cluster| {
        let writers = cluster
            .store
            .tasks()
            .filter(|it| (TaskState::Starting..=TaskState::Running).contains(&it.status.state));
        assert!(writers.count() <= 1);
        !images(cluster, postgres).is_empty()
    });
    assert!(has_started.is_some());
    assert!(
        roll_back(&mut cluster)
            .unwrap_err()
            .to_string()
            .contains("postgres still writes")
    );
}

#[test]
fn stack_does_not_take_over_a_service_by_its_name() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    let refusal = deploy_with(&mut cluster, &options(), &[member("web", NEXT)]).unwrap_err();
    assert!(refusal.to_string().contains("already exists"), "{refusal}");
}

fn state(cluster: &VirtualCluster) -> State<'_> {
    let last = cluster.store.revisions("shop").next_back().unwrap();
    Observer::new(last.since)
        .stack_rollout(&cluster.store, last, cluster.now)
        .state
}

#[test]
fn failed_manual_update_does_not_fail_the_revision() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    deploy(&mut cluster, &[member("app", GOOD)]);
    let app = named(&cluster, "app").id;
    set_image(&mut cluster, app, BAD);
    cluster.run_for(secs(30));
    assert!(matches!(state(&cluster), State::Complete(_)));
    deploy(&mut cluster, &[member("app", NEXT)]);
    assert_eq!(roll_back(&mut cluster).unwrap().restores, Some(1));
}

#[test]
fn rollback_skips_revisions_whose_failure_is_in_no_update_status() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    deploy(&mut cluster, &[member("app", GOOD)]);
    deploy(&mut cluster, &[member("app", BAD)]);
    cluster.scale_service(named(&cluster, "app").id, 2).unwrap();
    deploy(&mut cluster, &[member("app", GOOD), member("new", BAD)]);
    deploy(&mut cluster, &[member("app", NEXT)]);
    assert_eq!(roll_back(&mut cluster).unwrap().restores, Some(1));
}

#[test]
fn rollback_restores_revision_that_worked_before_an_outage() {
    // An added service has no update, so no change marks the end of its monitoring period.
    for members in [
        vec![member("app", NEXT)],
        vec![member("app", GOOD), member("new", NEXT)],
    ] {
        let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
        deploy(&mut cluster, &[member("app", GOOD)]);
        deploy(&mut cluster, &members);
        let breaks = Some((TaskState::Starting, TaskState::Failed));
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                breaks,
                ..Behaviour::default()
            },
        );
        let service = named(&cluster, members.last().unwrap().spec.name.as_str()).id;
        let task = cluster.live(service).remove(0);
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(secs(30));
        cluster.new_leader();
        deploy(&mut cluster, &[member("app", "app:3")]);
        assert_eq!(roll_back(&mut cluster).unwrap().restores, Some(2));
    }
}

#[test]
fn paused_update_is_hidden_neither_by_scaling_nor_by_a_pending_service() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    let mut pending = member("pending", GOOD);
    pending.spec.mode = ServiceMode::Replicated { replicas: 2 };
    pending.spec.task.placement.max_replicas_per_node = 1;
    for (image, replicas) in [(GOOD, 2), (BAD, 2), (BAD, 1)] {
        let mut spec = service_spec("app", replicas);
        image.clone_into(&mut spec.task.container.image);
        deploy(
            &mut cluster,
            &[
                Member {
                    spec,
                    keeps_scale: false,
                },
                pending.clone(),
            ],
        );
    }
    assert!(matches!(state(&cluster), State::Failed(Failure::Paused(_))));
}

#[test]
fn automatic_rollback_skips_a_version_that_never_ran() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    cluster.set_image_behaviour(
        NEXT,
        Behaviour {
            step: secs(10),
            ..Behaviour::default()
        },
    );
    for image in [GOOD, NEXT, BAD] {
        deploy(&mut cluster, &[member("app", image)]);
    }
    assert_eq!(named(&cluster, "app").spec.task.container.image, GOOD);
}

#[test]
fn pruned_service_returns_with_its_last_restriction() {
    let mut cluster = VirtualCluster::new(1, 1);
    let mut members = [member("app", GOOD), member("admin", GOOD)];
    deploy(&mut cluster, &members);
    members[1]
        .spec
        .labels
        .insert(CLIENTS.to_owned(), "none".to_owned());
    deploy(&mut cluster, &members);
    deploy_with(
        &mut cluster,
        &Options {
            prune: true,
            ..options()
        },
        &members[..1],
    )
    .unwrap();
    cluster
        .change_stack(&options(), |it| it.roll_back(Some(1)))
        .unwrap();
    assert_eq!(named(&cluster, "admin").spec.labels[CLIENTS], "none");
}

#[test]
fn rollback_of_only_restrictions_is_refused() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    let restricted = |image, clients: &str| {
        let mut member = member("app", image);
        member.spec.labels.insert(CLIENTS.to_owned(), clients.to_owned());
        [member]
    };
    deploy(&mut cluster, &[member("app", GOOD)]);
    deploy(&mut cluster, &restricted(GOOD, "10.0.0.0/8"));
    let refusal = roll_back(&mut cluster).unwrap_err().to_string();
    assert!(
        refusal.contains("restoring revision 1 would change nothing"),
        "{refusal}"
    );
    deploy(&mut cluster, &restricted(BAD, "none"));
    assert_eq!(roll_back(&mut cluster).unwrap().restores, Some(2));
}

#[test]
fn stack_is_back_at_parent_only_if_no_change_remains() {
    let (mut cluster, _) = updating(1, 1, UpdateConfig::default());
    for (app, other, expected) in [(GOOD, GOOD, false), (BAD, GOOD, true), (BAD, NEXT, false)] {
        deploy(&mut cluster, &[member("app", app), member("other", other)]);
        let (store, last) = (
            &cluster.store,
            cluster.store.revisions("shop").next_back().unwrap(),
        );
        let status = Observer::new(last.since).stack_rollout(store, last, cluster.now);
        assert_eq!(status.is_back_at_parent(store, last), expected, "{app} {other}");
    }
}
