//! Tests what a replacement inherits, and when the nodes expect a task.

use mesh_model::object::{ContainerStatus, Expectation, Health};
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use mesh_model::spec::ServiceSpec;

use super::*;
use crate::leader::dispatch::{NodeDirectory, full};
use crate::store::{Transaction, Write};

/// Returns a service with one task that has run for a minute, and publishes its ports 80 and 81.
fn serving(order: UpdateOrder, mode: PublishMode) -> (VirtualCluster, ServiceId) {
    let mut cluster = VirtualCluster::new(1, 7);
    let mut spec = service_spec("web", 1);
    spec.update.order = order;
    let port = |target| PublishedPort {
        published: Some(target),
        target,
        protocol: Protocol::Tcp,
        mode,
    };
    spec.endpoint.ports = [80, 81].into_iter().filter_map(Port::new).map(port).collect();
    let service = cluster.create_service(spec).unwrap();
    cluster.set_behaviour(Behaviour {
        stop: secs(10),
        ..Behaviour::default()
    });
    assert_eq!(
        cluster.run_until(secs(60), |it| it.running(service) == 0 && expects(it)),
        None,
        "first start"
    );
    (cluster, service)
}

fn expects(cluster: &VirtualCluster) -> bool {
    full(&cluster.store, node(1), &NodeDirectory::of(&cluster.store))
        .endpoints
        .values()
        .any(|it| it.expectation != Expectation::None)
}

fn report_ports(cluster: &mut VirtualCluster, task: TaskId, ports: &[u16]) {
    report(cluster, task, ports, Health::None);
}

fn report(cluster: &mut VirtualCluster, task: TaskId, ports: &[u16], health: Health) {
    let mut task = Task::clone(cluster.store.task(task).unwrap());
    task.status.container = Some(ContainerStatus {
        health,
        listening: ports.iter().copied().collect(),
        ..Default::default()
    });
    cluster
        .commit(&Transaction {
            at: cluster.now,
            writes: vec![Write::update(task.into())],
        })
        .unwrap();
}

#[test]
fn task_is_expected_throughout_updates_and_crashes() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for mode in [PublishMode::Ingress, PublishMode::Host] {
            let (mut cluster, service) = serving(order, mode);
            set_image(&mut cluster, service, NEXT);
            for _ in 0..5 {
                assert_eq!(
                    cluster.run_until(secs(60), |it| !expects(it)),
                    None,
                    "{order:?} {mode:?}"
                );
                let task = cluster.live(service).remove(0);
                end(&mut cluster, &task, TaskState::Failed);
            }
        }
    }
}

#[test]
fn no_task_is_expected_in_crash_loop() {
    let (mut cluster, service) = serving(UpdateOrder::StopFirst, PublishMode::Ingress);
    cluster.set_image_behaviour(
        BAD,
        Behaviour {
            ends: Some((secs(1), TaskState::Failed)),
            ..Behaviour::default()
        },
    );
    // A paused update would restart the proven spec.
    cluster
        .update_service(service, |spec| {
            spec.update.failure_action = FailureAction::Continue;
        })
        .unwrap();
    set_image(&mut cluster, service, BAD);
    cluster.run_until(secs(30), |it| !expects(it)).unwrap();
    assert_eq!(cluster.run_until(secs(120), expects), None);
}

#[test]
fn no_task_is_expected_without_replicas_or_node() {
    let changes: [fn(&mut VirtualCluster, ServiceId); 2] = [
        |cluster, service| cluster.scale_service(service, 0).unwrap(),
        |cluster, _| {
            cluster
                .update_node(node(1), |it| it.availability = Availability::Drain)
                .unwrap();
        },
    ];
    for change in changes {
        let (mut cluster, service) = serving(UpdateOrder::StopFirst, PublishMode::Ingress);
        change(&mut cluster, service);
        cluster.run_until(secs(1), |it| !expects(it)).unwrap();
        assert_eq!(cluster.run_until(secs(60), expects), None);
    }
}

#[test]
fn replacement_requires_published_ports_on_which_old_task_listens() {
    for (order, grace) in [
        (UpdateOrder::StartFirst, Some(secs(600))),
        (UpdateOrder::StopFirst, None),
    ] {
        let (mut cluster, service) = serving(order, PublishMode::Ingress);
        let old = cluster.live(service)[0].id;
        report_ports(&mut cluster, old, &[9090]);
        cluster.set_image_behaviour(
            NEXT,
            Behaviour {
                step: secs(10),
                ..Behaviour::default()
            },
        );
        set_image(&mut cluster, service, NEXT);
        cluster.run_for(secs(1));
        report_ports(&mut cluster, old, &[80, 9090]);
        cluster.run_for(secs(1));
        let assigned = cluster
            .agent(node(1))
            .set()
            .tasks
            .values()
            .find_map(|it| it.succession.clone())
            .unwrap();
        assert_eq!(
            (assigned.ports, assigned.required, assigned.grace),
            ([80, 9090].into(), [80].into(), grace)
        );
    }
}

#[test]
fn added_replica_awaits_the_ports_of_the_first() {
    let (mut cluster, service) = serving(UpdateOrder::StartFirst, PublishMode::Ingress);
    let first = cluster.live(service)[0].id;
    report_ports(&mut cluster, first, &[80, 9090]);
    cluster.scale_service(service, 2).unwrap();
    cluster.run_for(secs(1));
    let added = cluster.live(service).remove(1).succession.unwrap();
    assert_eq!(
        (added.ports, added.required, added.grace),
        ([80, 9090].into(), [80].into(), None)
    );
}

#[test]
fn rollout_fails_if_replacement_never_listens_on_the_new_target_port() {
    use crate::status::rollout::{Failure, Observer, State};
    let (mut cluster, service) = serving(UpdateOrder::StopFirst, PublishMode::Ingress);
    let old = cluster.live(service)[0].id;
    report_ports(&mut cluster, old, &[80]);
    let change = |spec: &mut ServiceSpec| {
        spec.task.force_update = 1;
        spec.endpoint.ports[0].target = Port::new(82).unwrap();
    };
    cluster.update_service(service, change).unwrap();
    cluster.run_for(secs(60));
    let new = cluster.live(service)[0].id;
    let mut state_after = |ports: &[u16], seconds, is_expected: fn(&State<'_>) -> bool| {
        for health in [Health::None, Health::Healthy] {
            report(&mut cluster, new, ports, health);
            let store = &cluster.store;
            let rollout = Observer::new(0).rollout(
                store,
                store.service(service).unwrap(),
                cluster.now + secs(seconds),
            );
            assert!(is_expected(&rollout.state), "{health:?}: {:?}", rollout.state);
        }
    };
    state_after(&[80], 0, |it| *it == State::InProgress);
    state_after(&[80], 600, |it| {
        matches!(it, State::Failed(Failure::NotListening(_, 82)))
    });
    state_after(&[82], 600, |it| matches!(it, State::Complete(_)));
}

#[test]
fn update_keeps_other_replicas_while_replacement_does_not_listen() {
    use crate::status::rollout::{Failure, Observer, State};
    let (mut cluster, service) = serving(UpdateOrder::StopFirst, PublishMode::Ingress);
    cluster.scale_service(service, 2).unwrap();
    cluster.run_for(secs(10));
    for task in cluster.live(service) {
        report_ports(&mut cluster, task.id, &[80]);
    }
    // The virtual agent reports no ports, so the delay leaves time to report them.
    cluster
        .update_service(service, |spec| spec.update.delay = secs(40))
        .unwrap();
    set_image(&mut cluster, service, NEXT);
    cluster.run_for(secs(30));
    let updated = |it: &VirtualCluster| {
        let tasks = it
            .live(service)
            .into_iter()
            .filter(|task| task.spec.container.image == NEXT);
        tasks.map(|task| task.id).collect::<Vec<_>>()
    };
    let first = updated(&cluster)[0];
    report_ports(&mut cluster, first, &[]);
    cluster.run_for(secs(700));
    assert_eq!(updated(&cluster), [first]);
    let store = &cluster.store;
    let rollout = Observer::new(0).rollout(store, store.service(service).unwrap(), cluster.now);
    assert!(matches!(
        rollout.state,
        State::Failed(Failure::NotListening(_, 80))
    ));

    report_ports(&mut cluster, first, &[80]);
    cluster.run_for(secs(60));
    assert_eq!(updated(&cluster).len(), 2);
}

/// Returns the ports that the nodes use for the tasks of the first version, by their current target port.
fn former_ports(cluster: &VirtualCluster, service: ServiceId) -> Vec<(u16, u16)> {
    let set = full(&cluster.store, node(1), &NodeDirectory::of(&cluster.store));
    set.services[&service]
        .former_targets
        .tcp_ports(1)
        .into_iter()
        .collect()
}

#[test]
fn outdated_task_keeps_its_target_port_until_rollback() {
    let (mut cluster, service) = serving(UpdateOrder::StartFirst, PublishMode::Ingress);
    cluster.set_image_behaviour(
        NEXT,
        Behaviour {
            step: secs(100),
            ..Behaviour::default()
        },
    );
    for target in [82, 83] {
        let change = |spec: &mut ServiceSpec| {
            NEXT.clone_into(&mut spec.task.container.image);
            spec.endpoint.ports[0].target = Port::new(target).unwrap();
        };
        cluster.update_service(service, change).unwrap();
        cluster.run_for(secs(1));
        assert_eq!(former_ports(&cluster, service), [(target, 80)]);
    }
    cluster.rollback_service(service).unwrap();
    assert_eq!(former_ports(&cluster, service), []);
}

#[test]
fn route_keeps_its_port_unless_task_stays_or_listens_or_ports_merge() {
    for (routes, image, listening, expected) in [
        ("a.test:92,b.test:91", NEXT, &[90, 91][..], &[(92, 90)][..]),
        ("a.test:92,b.test:91", GOOD, &[90, 91], &[]),
        ("a.test:92,b.test:91", NEXT, &[90, 92], &[]),
        ("a.test:92,b.test:92", NEXT, &[90, 91], &[]),
    ] {
        let (mut cluster, service) = serving(UpdateOrder::StartFirst, PublishMode::Ingress);
        let update = |cluster: &mut VirtualCluster, routes: &str, image: &str| {
            let change = |spec: &mut ServiceSpec| {
                image.clone_into(&mut spec.task.container.image);
                spec.endpoint.ports.clear();
                spec.labels
                    .insert(mesh_model::label::HTTP.to_owned(), routes.to_owned());
            };
            cluster.update_service(service, change).unwrap();
        };
        update(&mut cluster, "a.test:90,b.test:91", GOOD);
        cluster.run_for(secs(1));
        let old = cluster.live(service)[0].id;
        report_ports(&mut cluster, old, listening);
        update(&mut cluster, routes, image);
        assert_eq!(
            former_ports(&cluster, service),
            expected,
            "{routes} {image} {listening:?}"
        );
    }
}
