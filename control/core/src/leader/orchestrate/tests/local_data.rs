//! Tests of the placement of tasks with bind-mounted directories and anonymous volumes.

use mesh_model::label::{PIN_DIRECTORIES, REUSE_ANONYMOUS_VOLUMES};
use mesh_model::object::LocalData;
use mesh_model::spec::{Mount, MountSource, Propagation, Resources, ServiceSpec, UpdateOrder};

use super::volume_scopes::{cluster, mounting};
use super::volumes::{only, set_env};
use super::*;
use crate::features::data::{anonymous_volume_warning, describe_directory_pin};
use crate::status::immovable_data;

const LOCAL: LocalData = LocalData {
    directories: 1,
    has_anonymous_volumes: true,
};

fn start(cluster: &mut VirtualCluster, spec: ServiceSpec, local_data: LocalData) -> (ServiceId, Task) {
    cluster.set_behaviour(Behaviour {
        local_data: Some(local_data),
        ..Behaviour::default()
    });
    let service = cluster.create_service(spec).unwrap();
    converge(cluster, service, 1);
    (service, only(cluster, service))
}

fn with_directory(mut spec: ServiceSpec) -> ServiceSpec {
    let source = MountSource::Bind {
        path: "/srv".to_owned(),
        propagation: Propagation::RPrivate,
        create: false,
    };
    spec.task.container.options.mounts.insert(
        0,
        Mount {
            target: "/srv".to_owned(),
            read_only: false,
            source,
        },
    );
    spec
}

fn set_label(cluster: &mut VirtualCluster, service: ServiceId, key: &str, value: &str) {
    cluster
        .update_service(service, |spec| {
            drop(spec.labels.insert(key.to_owned(), value.to_owned()));
        })
        .unwrap();
}

/// Lets the cluster settle, and returns the service's only task, which must be running.
#[track_caller]
fn settled(cluster: &mut VirtualCluster, service: ServiceId) -> Task {
    cluster.run_for(secs(60));
    assert_eq!(cluster.running(service), 1, "{:#?}", cluster.live(service));
    only(cluster, service)
}

fn drain(cluster: &mut VirtualCluster, task: &Task) {
    cluster
        .update_node(task.node.unwrap(), |spec| spec.availability = Availability::Drain)
        .unwrap();
}

#[test]
fn directory_on_local_disk_pins_its_replica() {
    for volumes in [&[][..], &["data"]] {
        let mut cluster = cluster();
        let (service, first) = start(&mut cluster, with_directory(mounting("db", 1, volumes)), LOCAL);
        drain(&mut cluster, &first);
        assert_eq!(settled(&mut cluster, service).id, first.id);
        assert!(
            describe_directory_pin(&cluster.store, &first)
                .unwrap()
                .starts_with("cannot leave node")
        );

        set_env(&mut cluster, service, "A=1");
        let updated = settled(&mut cluster, service);
        assert_eq!((updated.node, updated.spec_version), (first.node, 2));
        cluster.scale_service(service, 0).unwrap();
        cluster.run_for(secs(30));
        cluster.scale_service(service, 1).unwrap();
        assert_eq!(settled(&mut cluster, service).node, first.node);

        let mistyped = MountSource::Bind {
            path: "/svr".to_owned(),
            propagation: Propagation::RPrivate,
            create: true,
        };
        cluster
            .update_service(service, |spec| {
                spec.task.container.options.mounts[0].source = mistyped;
            })
            .unwrap();
        settled(&mut cluster, service);
        cluster.rollback_service(service).unwrap();
        assert_eq!(settled(&mut cluster, service).node, first.node);

        set_label(&mut cluster, service, PIN_DIRECTORIES, "off");
        cluster.run_for(secs(600));
        assert_ne!(settled(&mut cluster, service).node, first.node);
    }
}

#[test]
fn pinned_replica_waits_for_its_node_until_user_releases_it() {
    let mut cluster = cluster();
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Drain)
        .unwrap();
    let (service, first) = start(&mut cluster, with_directory(service_spec("db", 1)), LOCAL);
    cluster.silence(first.node.unwrap());
    cluster.run_for(secs(120));
    assert_eq!(only(&cluster, service).id, first.id);
    cluster.remove_node(first.node.unwrap(), true).unwrap();
    cluster.run_for(secs(60));
    let waiting = only(&cluster, service);
    assert!(
        waiting.node.is_none() && waiting.status.err.starts_with("waiting for node"),
        "{waiting:#?}"
    );
    set_label(&mut cluster, service, PIN_DIRECTORIES, "off");
    settled(&mut cluster, service);
}

#[test]
fn shared_directories_are_not_pinned() {
    let mut cluster = cluster();
    let (service, first) = start(
        &mut cluster,
        with_directory(service_spec("db", 1)),
        LocalData::default(),
    );
    drain(&mut cluster, &first);
    assert_ne!(settled(&mut cluster, service).node, first.node);
}

#[test]
fn anonymous_volumes_pass_to_next_task_without_preventing_failover() {
    let mut cluster = cluster();
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Drain)
        .unwrap();
    // The node has room for the next task only after the previous one has ended.
    let mut spec = service_spec("db", 1);
    spec.task.resources.reservations = cluster.node(node(2)).description.resources;
    let (service, first) = start(&mut cluster, spec, LOCAL);
    set_label(&mut cluster, service, REUSE_ANONYMOUS_VOLUMES, "on");
    for _ in 0..12 {
        let task = only(&cluster, service);
        end(&mut cluster, &task, TaskState::Failed);
        cluster.run_for(secs(10));
    }
    set_env(&mut cluster, service, "A=1");
    let heir = settled(&mut cluster, service);
    assert_eq!(
        (heir.node, heir.anonymous_volume_creator()),
        (first.node, first.id)
    );
    assert!(immovable_data(&cluster.store, first.node.unwrap())[0].contains("empty anonymous volumes"));
    let stored = cluster.store.service(service).unwrap();
    let warnings =
        [0, 1].map(|count| anonymous_volume_warning(&cluster.store, stored, &service_spec("db", count)));
    assert!(matches!(warnings, [Some(_), None]), "{warnings:?}");
    for (variable, replaces_tasks) in [("A=1", false), ("A=2", true)] {
        let mut next = stored.spec.clone();
        next.update.order = UpdateOrder::StartFirst;
        next.task.container.env.push(variable.to_owned());
        assert_eq!(
            anonymous_volume_warning(&cluster.store, stored, &next).is_some(),
            replaces_tasks
        );
    }

    cluster.silence(first.node.unwrap());
    let moved = settled(&mut cluster, service);
    assert!(moved.node != first.node && moved.anonymous_volume_creator() == moved.id);

    // Two running tasks must not share the files.
    let overlap = |spec: &mut ServiceSpec| {
        (spec.update.order, spec.task.resources) = (UpdateOrder::StartFirst, Resources::default());
    };
    cluster.update_service(service, overlap).unwrap();
    let overlapping = settled(&mut cluster, service);
    assert_eq!(
        (overlapping.node, overlapping.anonymous_volume_creator()),
        (moved.node, overlapping.id)
    );
}
