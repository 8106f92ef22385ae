//! Tests that no way to write a mount starts an application on empty data. `core/tests/orchestration/mounts.rs` covers the
//! combinations, and these tests cover real nodes.

use std::fs;

use crate::support::desk::Desk;
use crate::support::disks::add_disks;
use crate::support::docs::REPOSITORY;
use crate::support::harness::{Lab, in_docker, use_native_runtime};
use crate::support::nodes::set_aside;
use crate::support::tasks::home;

/// The start of a Compose file. Its services can merge `postgres`, which changes with `$RELEASE`.
const HEAD: &str = "
x-postgres: &postgres
  image: shop/postgres:15
  environment: {POSTGRES_PASSWORD_FILE: /etc/debian_version, RELEASE: $RELEASE}
  healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}
  deploy: {update_config: {monitor: 1s}}
services:";

const IMAGE_VOLUME: &str = "
  anonymous: *postgres
version: '3.8'";

const DIRECTORIES: &str = "
  direct: {<<: *postgres, volumes: ['/run/disk/direct:/var/lib/postgresql/data']}
  bound: {<<: *postgres, volumes: ['bound:/var/lib/postgresql/data']}
volumes:
  bound: {driver_opts: {type: none, o: bind, device: /run/disk/bound}}";

/// Two replicas that start no server by themselves.
const PAIR: &str = "
  pair: {image: 'shop/postgres:15', init: true, entrypoint: sleep infinity, scale: 2, volumes: ['shared:/shared']}
volumes: {shared: }";

const INSERT: &str = "create table t as select generate_series(1, 1000) n";
const SUM: &str = "select sum(n) from t";
const EXPECTED_SUM: &str = "500500\n";

fn write_stack(desk: &Desk<'_>, stack: &str, services: &str) {
    fs::write(
        desk.dir.path().join(format!("{stack}.yaml")),
        format!("{HEAD}{services}"),
    )
    .unwrap();
}

fn deploy(desk: &Desk<'_>, stack: &str, release: u8) {
    desk.on(
        1,
        &format!("RELEASE={release} meshctl stack deploy -q -c {stack}.yaml {stack}"),
    )
    .ok();
}

/// Waits until the server of `service` accepts connections, and returns the result of `statement`.
fn sql(desk: &Desk<'_>, manager: u8, service: &str, statement: &str) -> String {
    let is_ready = format!("meshctl exec {service}.1 pg_isready -h 127.0.0.1");
    desk.lab
        .wait(service, || (desk.on(manager, &is_ready).code == 0).then_some(()));
    desk.on(
        manager,
        &format!("meshctl exec {service}.1 psql -U postgres -Atc '{statement}'"),
    )
    .ok()
}

/// Runs `statement` in a server that one replica of `app_pair` starts on the shared volume, and stops again.
fn sql_in_pair(desk: &Desk<'_>, manager: u8, slot: u8, statement: &str) -> String {
    let exec = format!("meshctl exec -u postgres -e PGDATA=/shared/data app_pair.{slot}");
    desk.lab.wait("the replica", || {
        (desk.on(manager, &format!("{exec} true")).code == 0).then_some(())
    });
    desk.on(
        manager,
        &format!("{exec} pg_ctl -w -l /tmp/log -o '-k /tmp' start"),
    )
    .ok();
    let result = desk
        .on(
            manager,
            &format!("{exec} psql -h /tmp -U postgres -Atc '{statement}'"),
        )
        .ok();
    desk.on(manager, &format!("{exec} pg_ctl -w stop")).ok();
    result
}

/// Returns a cluster of one drained manager and two workers, which have PostgreSQL's image. The machine n4 is not in it.
fn cluster(name: &str) -> Lab {
    let lab = Lab::with_managers(name, 4, 1);
    set_aside(&lab, 4);
    lab.must("node update --availability drain n1");
    lab.shell(REPOSITORY, "docs/examples/stack/images").ok();
    lab
}

/// Updates, scales and drains a database that has only its image's `VOLUME`.
fn keep_image_volume(desk: &Desk<'_>) {
    let lab = desk.lab;
    write_stack(desk, "old", IMAGE_VOLUME);
    deploy(desk, "old", 1);
    sql(desk, 1, "old_anonymous", INSERT);
    deploy(desk, "old", 2);
    lab.must("service scale old_anonymous=0");
    lab.must("service scale old_anonymous=1");
    let first = home(lab, "old_anonymous");
    lab.must(&format!("node update --availability drain n{first}"));
    lab.wait("the move", || (home(lab, "old_anonymous") != first).then_some(()));
    assert_eq!(sql(desk, 1, "old_anonymous", SUM), EXPECTED_SUM);
    lab.must(&format!("node update --availability active n{first}"));
}

/// Updates, removes and deploys databases in directories, while their nodes are the busier ones.
fn keep_directories(desk: &Desk<'_>) {
    let lab = desk.lab;
    let services = ["disk_direct", "disk_bound"];
    lab.must("node update --availability pause n2");
    write_stack(desk, "disk", DIRECTORIES);
    deploy(desk, "disk", 1);
    for service in services {
        sql(desk, 1, service, INSERT);
    }
    lab.must("service create --name load --replicas 6 mesh/whoami:1");
    lab.must("node update --availability active n2");
    deploy(desk, "disk", 2);
    desk.on(1, "meshctl stack rm --detach=false disk").ok();
    deploy(desk, "disk", 3);
    for service in services {
        assert_eq!(sql(desk, 1, service, SUM), EXPECTED_SUM, "{service}");
    }
    lab.must("service rm load");
}

fn share_between_replicas(desk: &Desk<'_>) {
    write_stack(desk, "app", &PAIR.replace("/shared", "/var/lib/postgresql/data"));
    desk.refuses(
        1,
        "RELEASE=1 meshctl stack deploy -c app.yaml app",
        "the image keeps its data in",
    );
    write_stack(desk, "app", PAIR);
    deploy(desk, "app", 1);
    desk.lab
        .must("exec app_pair.1 install -d -o postgres -m 700 /shared/data");
    desk.lab
        .must("exec -u postgres app_pair.1 initdb --no-sync /shared/data");
    sql_in_pair(desk, 1, 1, INSERT);
    assert_eq!(sql_in_pair(desk, 1, 2, SUM), EXPECTED_SUM);
}

#[test]
#[ignore = "slow"]
fn postgres_keeps_its_rows_in_every_kind_of_mount() {
    // A lab's nodes share one Docker Engine, which cannot see their directories.
    use_native_runtime();
    let lab = cluster("data");
    let _disks = add_disks(&lab);
    let desk = Desk::with_directory(&lab);
    keep_image_volume(&desk);
    keep_directories(&desk);
    share_between_replicas(&desk);

    let listed = desk.on(1, "meshctl backup setup --env-file backup.env").ok();
    println!("{listed}");
    for item in [
        "/run/disk/direct",
        "/run/disk/bound",
        "app_shared",
        "/var/lib/postgresql/data of service old_",
    ] {
        assert!(
            listed.contains(item) && !listed.contains("leaves out"),
            "{listed}"
        );
    }
    desk.on(1, "meshctl backup run").ok();
    assert!(desk.backups(1)[0].starts_with("complete"));
    for node in ["n1", "n2", "n3"] {
        lab.fault(&["crash", node]);
    }
    desk.on(4, "meshctl backup restore --cluster --env-file backup.env")
        .ok();
    for service in ["old_anonymous", "disk_direct", "disk_bound"] {
        assert_eq!(sql(&desk, 4, service, SUM), EXPECTED_SUM, "{service}");
    }
    assert_eq!(sql_in_pair(&desk, 4, 2, SUM), EXPECTED_SUM);
}

#[test]
#[ignore = "slow"]
fn postgres_keeps_its_image_volume_on_docker() {
    in_docker(|| keep_image_volume(&Desk::new(&cluster("datadock"))));
}
