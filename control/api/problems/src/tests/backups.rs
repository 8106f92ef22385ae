//! Tests the problems of backups.

use mesh_core::features::backups::{self, Step};
use mesh_core::store::{Transaction, Write};
use mesh_model::object::{BackupSettings, Backups, Item, PendingItem, Repository, Trigger, Volume};

use super::*;

/// Performs a requested run, in which `work` happens.
fn run(cluster: &mut VirtualCluster, work: impl FnOnce(&mut Backups)) {
    cluster
        .commit(
            &backups::request_run(&cluster.store, Trigger::User, cluster.now)
                .unwrap()
                .1,
        )
        .unwrap();
    let Step::Run(begin) = backups::next_step(&cluster.store, cluster.now) else {
        panic!("no run is due")
    };
    cluster.commit(&begin).unwrap();
    let mut next = backups::configured(&cluster.store).unwrap().clone();
    work(&mut next);
    backups::end_run(&mut next, cluster.now);
    cluster
        .commit(&backups::put(&cluster.store, next, cluster.now))
        .unwrap();
}

#[test]
fn missing_backup_is_advice_and_failed_backup_is_a_warning() {
    let mut cluster = VirtualCluster::new(2, 1);
    start(&mut cluster, database("n2"));
    assert_eq!(listed(&cluster), [NO_BACKUP]);
    let set_up = backups::set_up(
        &cluster.store,
        Repository::default(),
        BackupSettings::default(),
        None,
        cluster.now,
    );
    cluster.commit(&set_up.unwrap()).unwrap();
    run(&mut cluster, |it| {
        it.record_error("cannot save volume data", "disk full");
    });
    assert_eq!(listed(&cluster), ["warning cluster backup", NO_BACKUP]);
    run(&mut cluster, |it| {
        it.record_saved(
            &[Item::Volume {
                name: "data".to_owned(),
                host: None,
            }],
            0,
        );
    });
    assert_eq!(listed(&cluster), [""; 0]);

    let mut later = Facts {
        now: cluster.now + Duration::from_hours(31),
        ..facts(&cluster)
    };
    report(&mut later, 1).lacks_restic = true;
    report(&mut later, 2).lacks_restic = true;
    assert_eq!(
        outline(&list(&later)),
        ["warning node n1 backup", "warning cluster backup"]
    );
    assert!(list(&later)[1].cause.ends_with("is overdue"));

    let mut emptied = facts(&cluster);
    let volume = Volume {
        emptied_at: cluster.now + seconds(5),
        ..Volume::clone(cluster.store.volume("data").unwrap())
    };
    emptied
        .store
        .apply(
            cluster.store.index() + 1,
            &Transaction {
                at: cluster.now,
                writes: vec![Write::update(volume.into())],
            },
        )
        .unwrap();
    assert!(
        list(&emptied)[0]
            .next
            .starts_with("meshctl backup restore --force data")
    );

    cluster.silence(node(2));
    cluster.remove_node(node(2), true).unwrap();
    cluster.run_for(seconds(30));
    let lost = list(&facts(&cluster)).remove(0);
    assert_eq!(lost.next, "meshctl backup restore data");
    assert!(
        lost.cause
            .contains("was last on n2; run `meshctl backup restore data`"),
        "{lost}"
    );
}

#[test]
fn error_of_restic_is_only_in_the_detail() {
    let mut cluster = VirtualCluster::new(1, 1);
    let set_up = backups::set_up(
        &cluster.store,
        Repository::default(),
        BackupSettings::default(),
        None,
        cluster.now,
    );
    cluster.commit(&set_up.unwrap()).unwrap();
    let (now, error) = (cluster.now, "cannot reach https://hunter2.example.com");
    run(&mut cluster, |it| {
        it.record_error("cannot use the repository", error);
        it.pending.push(PendingItem {
            item: Item::Image("app:1".to_owned()),
            snapshot: String::new(),
            saved_at: now,
            failure: Some((now, error.to_owned())),
            needs_namesake: false,
        });
    });
    let problems = list(&facts(&cluster));
    let all: Vec<_> = problems.iter().flat_map(Problem::with_consequences).collect();
    assert_eq!(all.iter().filter(|it| it.detail == error).count(), 2, "{all:?}");
    assert!(!all.iter().any(|it| it.cause.contains("hunter2")), "{all:?}");
}
