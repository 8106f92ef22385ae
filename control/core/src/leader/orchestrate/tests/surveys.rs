//! Tests of the search for a directory before a task starts, and of directories in backups.

use mesh_model::label::{BACKUP, PIN_DIRECTORIES};
use mesh_model::object::{BackupSettings, Backups, Item, Repository};
use mesh_model::spec::{Mount, MountSource, Propagation, ServiceSpec};

use super::volume_scopes::{mounting, on};
use super::volumes::only;
use super::*;
use crate::features::backups::{self, captures, record_sizes, restore};
use crate::features::data::{self, LARGE_DIRECTORY, Omission, Saving, directory, directory_choice};
use crate::store::Transaction;

pub(super) fn cluster() -> VirtualCluster {
    let mut cluster = super::volume_scopes::cluster();
    (1..=3).for_each(|number| cluster.disk(node(number)).models_all_mounts = true);
    cluster
}

fn binding(mut spec: ServiceSpec, paths: &[&str]) -> ServiceSpec {
    let mount = |path: &&str| {
        let source = MountSource::Bind {
            path: (*path).to_owned(),
            propagation: Propagation::RPrivate,
            create: true,
        };
        Mount {
            target: (*path).to_owned(),
            read_only: false,
            source,
        }
    };
    spec.task.container.options.mounts.extend(paths.iter().map(mount));
    spec
}

fn fill(cluster: &mut VirtualCluster, number: u128, path: &str) {
    cluster.disk(node(number)).directories.insert(path.to_owned(), 1);
}

/// Creates a service with one replica, and returns its task after the cluster has settled.
pub(super) fn start(cluster: &mut VirtualCluster, spec: ServiceSpec) -> Task {
    let service = cluster.create_service(spec).unwrap();
    cluster.run_for(secs(30));
    only(cluster, service)
}

fn db(paths: &[&str]) -> ServiceSpec {
    binding(service_spec("db", 1), paths)
}

#[track_caller]
fn assert_runs_on(cluster: &mut VirtualCluster, service: ServiceId, number: u128) {
    cluster.run_for(secs(30));
    let task = only(cluster, service);
    assert_eq!(
        (task.node, task.status.state),
        (Some(node(number)), TaskState::Running),
        "{task:#?}"
    );
}

#[test]
fn task_and_its_new_volume_go_to_directory_with_contents() {
    for volumes in [&[][..], &["data"]] {
        let mut cluster = cluster();
        fill(&mut cluster, 3, "/srv");
        let service = cluster
            .create_service(binding(mounting("db", 1, volumes), &["/srv/"]))
            .unwrap();
        assert_runs_on(&mut cluster, service, 3);
    }
}

#[test]
fn existing_volume_follows_directory() {
    let mut cluster = cluster();
    let old = start(&mut cluster, on(node(1), mounting("old", 1, &["data"])));
    cluster.remove_service(old.service).unwrap();
    fill(&mut cluster, 3, "/srv");
    let service = cluster
        .create_service(binding(mounting("db", 1, &["data"]), &["/srv"]))
        .unwrap();
    assert_runs_on(&mut cluster, service, 3);
}

#[test]
fn task_waits_for_node_that_may_have_its_directory() {
    let mut cluster = cluster();
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    let task = start(&mut cluster, db(&["/srv"]));
    let error = &task.status.err;
    assert!(
        task.node.is_none() && error.contains("node n3") && error.contains(PIN_DIRECTORIES),
        "{error}"
    );

    let constrained = start(
        &mut cluster,
        on(node(2), binding(service_spec("other", 1), &["/opt/a"])),
    );
    assert_eq!(constrained.status.state, TaskState::Running);
    let socket = start(
        &mut cluster,
        binding(service_spec("proxy", 1), &["/var/run/docker.sock"]),
    );
    assert_eq!(socket.status.state, TaskState::Running);

    fill(&mut cluster, 2, "/srv");
    assert_runs_on(&mut cluster, task.service, 2);
}

#[test]
fn network_file_system_fails_over_to_node_that_has_it() {
    let mut cluster = cluster();
    for number in [2, 3] {
        cluster.disk(node(number)).shared_paths.push("/nfs".to_owned());
    }
    let first = start(&mut cluster, db(&["/nfs"]));
    cluster.silence(first.node.unwrap());
    cluster.run_for(secs(60));
    assert_runs_on(
        &mut cluster,
        first.service,
        if first.node == Some(node(2)) { 3 } else { 2 },
    );
}

#[test]
fn directory_in_memory_does_not_prevent_failover() {
    let mut cluster = cluster();
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    assert_eq!(
        start(&mut cluster, db(&["/run/app"])).status.state,
        TaskState::Running
    );
}

#[test]
fn other_contents_do_not_stand_in_for_a_lost_directory() {
    let mut cluster = cluster();
    (1..=3).for_each(|number| fill(&mut cluster, number, "/var/log"));
    let first = start(&mut cluster, on(node(3), db(&["/srv", "/var/log"])));
    cluster.remove_service(first.service).unwrap();
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    let service = start(&mut cluster, db(&["/srv", "/var/log"])).service;
    assert!(cluster.remove_node(node(3), false).is_err());
    cluster.remove_node(node(3), true).unwrap();
    cluster.run_for(secs(30));
    let task = only(&cluster, service);
    assert!(matches!(savings(&cluster)[0], Saving::Fails(_)));
    assert!(
        task.node.is_none() && task.status.err.contains("/srv of n3, a removed node"),
        "{task:#?}"
    );

    let item = Item::Directory {
        path: "/srv".to_owned(),
        host: mesh_model::data::origin("n3", node(3)),
    };
    assert!(restore::directory_target(&cluster.store, &item, false).is_some());
}

/// Returns a cluster that has lost a service's directory `/srv` with n3. The service is removed, and n2 has other contents.
fn with_lost_directory() -> VirtualCluster {
    let mut cluster = cluster();
    (2..=3).for_each(|number| fill(&mut cluster, number, "/srv"));
    let first = start(&mut cluster, on(node(3), db(&["/srv"])));
    cluster.remove_service(first.service).unwrap();
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    cluster.remove_node(node(3), true).unwrap();
    cluster
}

#[test]
fn new_service_refuses_older_copy_of_lost_directory() {
    let mut cluster = with_lost_directory();
    let task = start(&mut cluster, db(&["/srv"]));
    assert!(
        task.node.is_none() && task.status.err.contains("/srv of n3, a removed node"),
        "{task:#?}"
    );

    cluster.describe(node(2), |description| "n3".clone_into(&mut description.hostname));
    assert_runs_on(&mut cluster, task.service, 2);
}

#[test]
fn chosen_copy_of_lost_directory_pins_its_task() {
    let mut cluster = with_lost_directory();
    let service = start(&mut cluster, db(&["/srv"])).service;
    let choose = |spec: &mut ServiceSpec| {
        *spec = on(node(2), spec.clone());
        spec.labels.insert(PIN_DIRECTORIES.to_owned(), "off".to_owned());
    };
    cluster.update_service(service, choose).unwrap();
    assert_runs_on(&mut cluster, service, 2);
    cluster
        .update_service(service, |spec| *spec = db(&["/srv"]))
        .unwrap();
    assert_runs_on(&mut cluster, service, 2);
    assert!(data::directory_pin(&cluster.store, &only(&cluster, service)).is_some());
}

#[test]
fn new_service_finds_directory_that_was_restored_before() {
    let mut cluster = with_lost_directory();
    fill(&mut cluster, 1, "/srv");
    let item = Item::Directory {
        path: "/srv".to_owned(),
        host: mesh_model::data::origin("n3", node(3)),
    };
    for target in [2, 1] {
        let restored = Transaction {
            at: cluster.now,
            writes: data::repin(&cluster.store, &item, node(target)),
        };
        cluster.commit(&restored).unwrap();
    }
    let pins = &cluster.store.cluster().unwrap().former_pins;
    assert_eq!(
        Vec::from_iter(pins.iter().map(|(_, it)| it.node)),
        [node(3), node(1)]
    );
    let service = start(&mut cluster, db(&["/srv"])).service;
    assert_runs_on(&mut cluster, service, 1);
}

#[test]
fn replica_continues_when_its_machine_joins_again() {
    let mut cluster = cluster();
    fill(&mut cluster, 3, "/srv");
    let service = start(&mut cluster, db(&["/srv"])).service;
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    cluster.remove_node(node(3), true).unwrap();
    fill(&mut cluster, 2, "/srv");
    cluster.run_for(secs(30));
    assert_eq!(
        cluster.running(service),
        0,
        "another machine's directory is no substitute"
    );

    cluster.describe(node(2), |description| "n3".clone_into(&mut description.hostname));
    assert_runs_on(&mut cluster, service, 2);
}

#[test]
fn replica_gets_all_its_directories_from_one_node() {
    let mut cluster = cluster();
    cluster
        .update_node(node(1), |spec| spec.availability = Availability::Pause)
        .unwrap();
    cluster
        .create_service(binding(service_spec("db", 2), &["/a", "/b"]))
        .unwrap();
    cluster.run_for(secs(30));
    let items: Vec<Item> = data::inventory(&cluster.store)
        .into_iter()
        .map(|piece| piece.item)
        .collect();
    let [first_a, second_a, first_b, second_b] = &items[..] else {
        panic!("{items:?}")
    };
    for number in [2, 3] {
        cluster.silence(node(number));
    }
    cluster.run_for(secs(60));
    for item in [first_a, second_a] {
        cluster
            .commit(&Transaction {
                at: cluster.now,
                writes: data::repin(&cluster.store, item, node(1)),
            })
            .unwrap();
    }
    let slots = [first_b, second_b].map(|item| {
        directory::pins_for(&cluster.store, item)
            .iter()
            .map(|it| it.slot)
            .collect::<Vec<_>>()
    });
    assert!(slots == [[1], [2]] || slots == [[2], [1]], "{slots:?}");
}

#[test]
fn volume_with_files_cannot_become_a_directory() {
    let mut cluster = cluster();
    let service = start(&mut cluster, mounting("db", 1, &["data"])).service;
    let refusal = cluster.update_service(service, |spec| {
        if let MountSource::Volume { driver_options, .. } = &mut spec.task.container.options.mounts[0].source
        {
            driver_options
                .extend([("o", "bind"), ("device", "/srv")].map(|(key, it)| (key.to_owned(), it.to_owned())));
        }
    });
    assert!(
        refusal
            .unwrap_err()
            .to_string()
            .contains("already exists without driver options")
    );
}

#[test]
fn choice_of_directory_is_not_named_while_its_node_is_down() {
    let mut cluster = cluster();
    (2..=3).for_each(|number| fill(&mut cluster, number, "/srv"));
    let task = start(&mut cluster, db(&["/srv"]));
    cluster.silence(task.node.unwrap());
    cluster.run_for(secs(60));
    assert_eq!(directory_choice(&cluster.store, &task), None);
}

#[test]
fn choice_among_several_directories_is_named_and_repeated() {
    let mut cluster = cluster();
    for number in [2, 3] {
        fill(&mut cluster, number, "/srv");
    }
    let free = start(&mut cluster, db(&["/srv"]));
    assert!(
        directory_choice(&cluster.store, &free)
            .unwrap()
            .contains("also has contents on n")
    );
    cluster.remove_service(free.service).unwrap();
    for number in [2, 3] {
        let chosen = start(&mut cluster, on(node(number), db(&["/srv"])));
        cluster.remove_service(chosen.service).unwrap();
        let again = start(&mut cluster, db(&["/srv"]));
        assert_eq!(again.node, Some(node(number)));
        cluster.remove_service(again.service).unwrap();
    }
}

#[test]
fn services_with_one_new_directory_start_on_one_node() {
    let mut cluster = cluster();
    let [web, worker] = ["web", "worker"].map(|name| {
        cluster
            .create_service(binding(service_spec(name, 1), &["/srv"]))
            .unwrap()
    });
    cluster.run_for(secs(30));
    assert_eq!(
        (cluster.running(web), only(&cluster, web).node),
        (1, only(&cluster, worker).node)
    );
}

#[test]
fn directories_on_different_nodes_keep_task_waiting() {
    let mut cluster = cluster();
    fill(&mut cluster, 2, "/a");
    fill(&mut cluster, 3, "/b");
    let error = start(&mut cluster, db(&["/a", "/b"])).status.err;
    assert!(error.contains("/b is on another node"), "{error}");
}

#[test]
fn changed_path_is_searched_for() {
    let mut cluster = cluster();
    fill(&mut cluster, 2, "/a");
    fill(&mut cluster, 3, "/b");
    let service = start(&mut cluster, db(&["/a"])).service;
    cluster
        .update_service(service, |spec| *spec = db(&["/b"]))
        .unwrap();
    assert_runs_on(&mut cluster, service, 3);
    cluster.rollback_service(service).unwrap();
    assert_runs_on(&mut cluster, service, 2);
}

fn set_up_backups(cluster: &mut VirtualCluster) {
    let transaction = backups::set_up(
        &cluster.store,
        Repository::default(),
        BackupSettings::default(),
        None,
        cluster.now,
    );
    cluster.commit(&transaction.unwrap()).unwrap();
}

fn change_backups(cluster: &mut VirtualCluster, change: impl FnOnce(&mut Backups, &crate::store::Store)) {
    let mut next = Backups::clone(cluster.store.backups().unwrap());
    change(&mut next, &cluster.store);
    cluster
        .commit(&backups::put(&cluster.store, next, cluster.now))
        .unwrap();
}

fn savings(cluster: &VirtualCluster) -> Vec<Saving> {
    data::inventory(&cluster.store)
        .into_iter()
        .map(|piece| piece.saving)
        .collect()
}

#[test]
fn system_and_large_directories_wait_for_a_label() {
    let mut cluster = cluster();
    let task = start(&mut cluster, db(&["/etc/app", "/srv"]));
    let from = |is_capped| Saving::From {
        node: task.node.unwrap(),
        is_capped,
    };
    set_up_backups(&mut cluster);
    assert_eq!(savings(&cluster), [Saving::Omitted(Omission::System), from(true)]);

    let sizes = [(
        data::inventory(&cluster.store)[1].item.clone(),
        LARGE_DIRECTORY + 1,
    )]
    .into();
    change_backups(&mut cluster, |backups, store| {
        record_sizes(backups, store, &sizes);
    });
    assert_eq!(savings(&cluster)[1], Saving::Omitted(Omission::Large));
    assert_eq!(captures(&cluster.store), []);

    for (value, expected) in [("off", Saving::Excluded), ("on", from(false))] {
        cluster
            .update_service(task.service, |it| {
                drop(it.labels.insert(BACKUP.to_owned(), value.to_owned()));
            })
            .unwrap();
        assert_eq!(savings(&cluster), [expected.clone(), expected]);
    }
    assert_eq!(
        captures(&cluster.store)[0].items.len(),
        2,
        "a task's data shows one moment"
    );
}

#[test]
fn directory_from_before_the_upgrade_waits_for_another_setup() {
    let mut cluster = cluster();
    let task = start(&mut cluster, db(&["/srv"]));
    set_up_backups(&mut cluster);
    change_backups(&mut cluster, |backups, _| backups.covers_directories = false);
    assert!(matches!(savings(&cluster)[..], [Saving::From { .. }]));

    let mut service = mesh_model::object::Service::clone(cluster.store.service(task.service).unwrap());
    service
        .directory_pins
        .values_mut()
        .for_each(|pin| pin.was_surveyed = false);
    cluster
        .commit(&Transaction {
            at: cluster.now,
            writes: vec![crate::store::Write::update(service.into())],
        })
        .unwrap();
    assert_eq!(savings(&cluster), [Saving::Omitted(Omission::PredatesUpgrade)]);
    set_up_backups(&mut cluster);
    assert!(matches!(savings(&cluster)[..], [Saving::From { .. }]));
}

#[test]
fn task_starts_on_another_node_only_after_all_its_directories_are_restored() {
    let mut cluster = cluster();
    fill(&mut cluster, 3, "/a");
    let service = start(&mut cluster, db(&["/a", "/b"])).service;
    let items: Vec<Item> = data::inventory(&cluster.store)
        .into_iter()
        .map(|piece| piece.item)
        .collect();
    cluster.silence(node(3));
    cluster.run_for(secs(60));
    assert!(restore::directory_path(&cluster.store, &items[0], node(2), false).is_err());
    assert!(
        cluster
            .remove_node(node(3), false)
            .unwrap_err()
            .to_string()
            .contains("/a, /b")
    );
    cluster.remove_node(node(3), true).unwrap();

    let restore = |cluster: &mut VirtualCluster, item| {
        cluster
            .commit(&Transaction {
                at: cluster.now,
                writes: data::repin(&cluster.store, item, node(2)),
            })
            .unwrap();
        cluster.run_for(secs(30));
    };
    restore(&mut cluster, &items[0]);
    assert!(
        only(&cluster, service)
            .status
            .err
            .contains("/b to be restored on node n2")
    );
    assert_eq!(
        restore::directory_target(&cluster.store, &items[1], false),
        Some(node(2))
    );
    restore(&mut cluster, &items[1]);
    assert_runs_on(&mut cluster, service, 2);
}
