//! Tests `meshctl backup` with restic. `faults.rs` injects faults into it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use mesh_lab::layout::CLIENT_ADDRESS;
use mesh_tests::find_program;
use tempfile::TempDir;

use crate::support::certificates::{issued, served};
use crate::support::desk::{Desk, PASSWORD, S3_SECRET};
use crate::support::docs;
use crate::support::gateway::curl;
use crate::support::harness::Lab;
use crate::support::laptop::Laptop;
use crate::support::nodes::set_aside;
use crate::support::notifications::Receiver;
use crate::support::pebble::{DIRECT, Pebble};
use crate::support::plaintext::assert_not_on_disk;
use crate::support::shop::{RECIPES, Shop};
use crate::support::sqlite::{SQLITE_LOAD, in_volume, start_sqlite};

const PAGE: &str = "docs/operations/backup.md";

/// Number of orders that the shop acknowledges before the test schedules its backup.
const ORDERS_BEFORE_BACKUP: usize = 100;

/// Time for which a rehearsal must send nothing. It exceeds the delay of a notification and of a heartbeat.
const SILENCE_PERIOD: Duration = Duration::from_secs(75);

/// Resolution of a backup's time.
const BACKUP_TIME_RESOLUTION: Duration = Duration::from_secs(1);

fn destroy(lab: &Lab, nodes: impl IntoIterator<Item = u8>) {
    for node in nodes {
        lab.fault(&["crash", &format!("n{node}")]);
        lab.fault(&["wipe", &format!("n{node}")]);
    }
}

/// Starts `sqlite3` under load on n2, and sets the backups up.
fn start_database(desk: &Desk<'_>, options: &str) {
    desk.lab.must("node update --availability pause n1");
    start_sqlite(desk.lab, &desk.dir, SQLITE_LOAD);
    desk.lab.must("service update --restart-condition any db");
    fs::write(in_volume(desk.lab, "note").unwrap(), "saved").unwrap();
    desk.on(
        1,
        &format!("meshctl backup setup --env-file backup.env {options}"),
    )
    .ok();
}

fn note(lab: &Lab) -> String {
    lab.wait("the database", || {
        fs::read_to_string(in_volume(lab, "note")?).ok()
    })
}

#[test]
fn volume_and_cluster_are_restored_from_repository() {
    let lab = Lab::up("restic", 3);
    set_aside(&lab, 3);
    let desk = Desk::with_directory(&lab);
    start_database(&desk, "");
    assert!(lab.must("status").contains("these volumes have no backup: data"));
    let saved = desk.on(1, "meshctl backup run").ok();
    assert!(
        saved.contains("the cluster's state, 1 volume and 1 image"),
        "{saved}"
    );
    assert!(!lab.must("status").contains("no backup") && lab.must("volume ls --cluster").contains(" ago"));
    assert_not_on_disk(&lab, PASSWORD);
    let plain = docs::commands(PAGE, Some("Read a backup without mesh"))
        .remove(2)
        .1
        .replace("shop_data", "data");
    let check = format!(
        "{}; sqlite3 db 'pragma integrity_check; select sum(n) from t'",
        plain.replace("PG_VERSION", "")
    );
    assert!(desk.on(1, &check).ok().ends_with("ok\n0\n"));

    fs::write(in_volume(&lab, "note").unwrap(), "newer").unwrap();
    let copy = "meshctl backup restore --as copy data; meshctl volume backup copy - | tar -xO note";
    assert!(desk.on(1, copy).ok().ends_with("saved"));
    desk.refuses(1, "meshctl backup restore data", "add --force");
    assert_eq!(note(&lab), "newer");
    assert!(
        desk.on(1, "meshctl backup restore --force data")
            .ok()
            .contains(" ago (backup 20")
    );
    assert_eq!(
        fs::read_to_string(in_volume(&lab, "note").unwrap()).unwrap(),
        "saved"
    );
    assert!(lab.must("volume ls --cluster").contains("STALE SINCE"));

    // The original is still running.
    desk.refuses(
        3,
        "echo wrong >wrong; meshctl backup restore --cluster --env-file backup.env --password-file wrong",
        "is wrong",
    );
    let listing = "ls -R --full-time repository";
    let (before, task) = (desk.on(1, listing).ok(), lab.running("db").remove(0).id);
    let restored = desk.on(3, "meshctl backup restore --cluster --env-file backup.env");
    assert!(
        restored.code == 0 && restored.stderr.contains("real credentials"),
        "{restored:?}"
    );
    let read = "meshctl exec db.1 sh -c 'read note </data/note; echo $note'";
    lab.wait("the restored database", || {
        (desk.on(3, read).stdout == "saved\n").then_some(())
    });
    desk.on(3, "meshctl image inspect sqlite:3").ok();
    let status = desk.on(3, "meshctl status");
    assert!(
        status.code == 1 && status.stdout.contains("is a rehearsal"),
        "{status:?}"
    );
    desk.refuses(3, "meshctl backup run", "is a rehearsal");
    desk.refuses(3, "meshctl backup confirm", "still running");
    assert_eq!(
        (desk.on(1, listing).ok(), lab.running("db").remove(0).id),
        (before, task)
    );

    destroy(&lab, [1, 2]);
    desk.on(3, "meshctl backup confirm; meshctl backup run").ok();
    assert_eq!(desk.backups(3), ["complete data"; 2]);
}

#[test]
#[ignore = "slow"]
fn surviving_worker_keeps_its_newer_volume() {
    let lab = Lab::up("survive", 3);
    set_aside(&lab, 3);
    let desk = Desk::with_directory(&lab);
    start_database(&desk, "");
    let locked = desk.on(1, "meshctl swarm update --autolock; meshctl backup run");
    assert!(
        locked.code == 0 && locked.stderr.contains("autolock does not protect"),
        "{locked:?}"
    );
    let file = in_volume(&lab, "note").unwrap();
    fs::write(&file, "newer").unwrap();
    destroy(&lab, [1]);
    let restored = desk
        .on(
            3,
            "meshctl backup restore --cluster --keep-nodes --env-file backup.env",
        )
        .ok();
    assert!(restored.contains("SWMKEY"), "{restored}");
    lab.wait("the worker", || {
        desk.on(3, "meshctl node ls | grep 'n2.*Ready'")
            .stdout
            .lines()
            .next()
            .map(drop)
    });
    desk.on(3, "meshctl node rm --force n1; meshctl backup run").ok();
    assert_eq!(fs::read_to_string(&file).unwrap(), "newer");

    destroy(&lab, [2]);
    lab.wait("the offer", || {
        desk.on(3, "meshctl status")
            .stdout
            .contains("backup restore --force data")
            .then_some(())
    });
    desk.refuses(3, "meshctl backup restore data", "n2, which may be newer");
    desk.on(3, "meshctl backup restore --force data").ok();
    assert_eq!(note(&lab), "newer");
}

#[test]
#[ignore = "slow"]
fn rehearsal_sends_no_notifications() {
    let lab = Lab::up("quiet", 2);
    set_aside(&lab, 2);
    let (desk, receiver) = (Desk::with_directory(&lab), Receiver::start(&lab));
    let prepare = format!(
        "meshctl notify set heartbeat <<< http://{CLIENT_ADDRESS}:9100/; meshctl backup setup --env-file backup.env
        meshctl service create -d --name stuck --constraint node.hostname==n1 mesh/whoami:1; meshctl backup run"
    );
    desk.on(1, &prepare).ok();
    destroy(&lab, [1]);
    receiver.take();
    desk.on(2, "meshctl backup restore --cluster --env-file backup.env")
        .ok();
    thread::sleep(SILENCE_PERIOD);
    assert_eq!(receiver.take(), [""; 0]);
    desk.on(2, "meshctl backup confirm").ok();
    receiver.wait_for(&lab, &["service stuck"]);
}

#[test]
#[ignore = "slow"]
fn volume_is_restored_over_sftp() {
    // restic's user cannot read a program that has been unpacked into root's cache.
    let programs = TempDir::new().unwrap();
    fs::set_permissions(&programs, fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(find_program("ssh").unwrap(), programs.path().join("ssh")).unwrap();
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").unwrap());
    let lab = Lab::with_env("sftp", &["--nodes", "2"], &[("PATH", &path)]);
    let desk = Desk::new(&lab);
    let dir = desk.dir.path().display();
    desk.write_env(&format!("sftp:root@{CLIENT_ADDRESS}:{dir}/repository"), "");
    let keys = format!(
        "for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        echo {CLIENT_ADDRESS} $(cat host.pub) >known; echo {CLIENT_ADDRESS} $(cat user.pub) >forged
        printf '%s\\n' 'HostKey {dir}/host' 'AuthorizedKeysFile {dir}/user.pub' 'StrictModes no' 'UsePAM yes' 'PidFile none' \
            'Subsystem sftp internal-sftp' >sshd_config"
    );
    desk.on(1, &keys).ok();
    let _server = desk.serve(
        Command::new(find_program("sshd").unwrap()).args(["-De", "-f", &format!("{dir}/sshd_config")]),
        22,
    );
    let forged = desk.on(
        1,
        "meshctl backup setup --env-file backup.env --ssh-key user --ssh-known-hosts forged",
    );
    let reasons = [
        "Host key verification failed",
        "check the server's address, its key in --ssh-known-hosts",
    ];
    assert!(
        forged.code == 1 && reasons.iter().any(|it| forged.stderr.contains(it)),
        "{forged:?}"
    );
    start_database(&desk, "--ssh-key user --ssh-known-hosts known");
    desk.on(1, "meshctl backup run").ok();
    fs::write(in_volume(&lab, "note").unwrap(), "newer").unwrap();
    desk.on(1, "meshctl backup restore --force data").ok();
    assert_eq!(note(&lab), "saved");
    assert_not_on_disk(
        &lab,
        fs::read_to_string(desk.dir.path().join("user"))
            .unwrap()
            .lines()
            .nth(3)
            .unwrap(),
    );
}

#[test]
#[ignore = "slow"]
fn retention_keeps_last_backups_and_those_of_other_clusters() {
    let lab = Lab::up("retain", 1);
    let desk = Desk::with_directory(&lab);
    let script = r#"meshctl backup setup --env-file backup.env --keep-daily 3 --keep-weekly 0 --keep-monthly 0
        meshctl service create --name db --mount source=data,target=/data mesh/whoami:1
        own=mesh-$(meshctl info --format '{{.Swarm.Cluster.ID}}')
        add() { echo $4 | restic backup --stdin --host $1 --stdin-filename $2 --time "2020-01-0$3 03:00:00" --tag $4; }
        for day in 1 2 3 4; do add $own volume-data.tar $day complete; add mesh-other volume-data.tar $day complete; done
        add $own volume-removed.tar 1 complete; add $own volume-removed.tar 2 truncated; add mesh-other volume-new.tar 1 uploading
        add $own image-old:1.tar 1 complete,image=old:1
        chown -R 65527 repository; meshctl backup run"#;
    desk.on(1, script).ok();
    let all: Vec<serde_json::Value> =
        serde_json::from_str(&desk.on(1, "restic snapshots --json").ok()).unwrap();
    let mut old: Vec<_> = all
        .iter()
        .filter_map(|it| {
            let day = it["time"].as_str()?.strip_prefix("2020-01-0")?.chars().next()?;
            Some(format!(
                "{}{} {day}",
                if it["hostname"] == "mesh-other" {
                    "other"
                } else {
                    "own"
                },
                it["paths"][0].as_str()?
            ))
        })
        .collect();
    old.sort();
    let other = (1..=4).map(|day| format!("other/volume-data.tar {day}"));
    let rest = [
        "other/volume-new.tar 1",
        "own/volume-data.tar 3",
        "own/volume-data.tar 4",
        "own/volume-removed.tar 1",
    ];
    assert_eq!(old, other.chain(rest.map(str::to_owned)).collect::<Vec<_>>());
}

/// Follows the documentation from the setup to the recovery.
#[test]
#[ignore = "builds the example stack"]
fn shop_returns_on_new_nodes_with_certificate_and_rows() {
    const HOST: &str = "shop.test";
    let lab = Lab::up("disaster", 5);
    for node in [4, 5] {
        set_aside(&lab, node);
        lab.fault(&["crash", &format!("n{node}")]);
    }
    let shop = Shop::with_database_on(lab, 2, RECIPES);
    let (lab, laptop) = (&shop.lab, Laptop::new(&shop.lab));
    let ca = Pebble::start(lab, DIRECT, 90 * 86_400).with_mock_dns();
    ca.point(HOST, 1);
    let build = docs::commands("docs/guides/example-stack.md", Some("Release the example stack"));
    let route = format!(
        "echo '  proxy: {{deploy: {{labels: {{mesh.https: \"{HOST}:80\"}}}}}}' >>compose.override.yaml"
    );
    let release = [&build[0].1, &route, &build[1].1, &build[2].1]
        .map(String::as_str)
        .join("\n");
    laptop
        .run(&format!(
            "sed -i s/vfs/overlay/ storage.conf; cp -r {}/docs .\n{release}",
            docs::REPOSITORY
        ))
        .0
        .ok();
    let certificate = issued(lab, &ca, HOST);

    let desk = Desk::with_s3(lab);
    let _server = desk.start_s3();
    let follow = |node, heading, wanted: &str| {
        let (_, command) = docs::commands(PAGE, Some(heading))
            .into_iter()
            .find(|it| it.1.contains(wanted))
            .unwrap();
        let ran = desk.on(node, &command);
        println!("{}{}", ran.stderr, ran.stdout);
        ran.ok()
    };
    follow(1, "Set up backups", "backup setup");
    let root = ca.path("issuer.pem");
    let order = |node, item: &str| {
        curl(
            lab,
            node,
            &format!("https://{HOST}/orders"),
            &["--cacert", &root, "-fd", item],
        )
        .code
            == 0
    };
    let acknowledged = Mutex::new(Vec::new());
    let run = thread::scope(|scope| {
        let backup = scope.spawn(|| {
            lab.wait_up_to(Duration::from_mins(5), "orders for the backup to contain", || {
                (acknowledged.lock().unwrap().len() >= ORDERS_BEFORE_BACKUP).then_some(())
            });
            desk.on(1, "meshctl backup setup --schedule '* * * * *'").ok();
            lab.wait_up_to(Duration::from_mins(10), "a scheduled backup", || {
                Some(lab.cluster("/mesh/v1/backups")["LastRun"].take()).filter(|run| !run.is_null())
            })
        });
        for number in (0..).take_while(|_| !backup.is_finished()) {
            assert!(
                order(1 + u8::try_from(number % 3).unwrap(), &format!("item{number}")),
                "order {number}"
            );
            acknowledged.lock().unwrap().push(jiff::Timestamp::now());
            thread::sleep(Duration::from_millis(50));
        }
        backup.join().unwrap()
    });
    println!(
        "{run}\n{}",
        desk.on(1, "meshctl backup ls; meshctl volume ls --cluster").ok()
    );
    assert_eq!(run["Errors"], serde_json::json!([]));
    assert_not_on_disk(lab, S3_SECRET);
    destroy(lab, 1..=3);
    lab.fault(&["start", "n4"]);
    lab.fault(&["start", "n5"]);

    follow(4, "Restore the cluster", "restore --cluster");
    let join = desk
        .on(4, "meshctl swarm join-token worker | grep -o 'swarm join .*'")
        .ok();
    desk.on(5, &format!("meshctl {join}")).ok();
    follow(4, "Restore the cluster", "backup confirm");
    assert_eq!(served(lab, HOST, &root), certificate);
    lab.wait_up_to(Duration::from_mins(3), "the shop", || {
        order(5, "after").then_some(())
    });
    let began: jiff::Timestamp = run["StartedAt"].as_str().unwrap().parse().unwrap();
    let expected = acknowledged
        .into_inner()
        .unwrap()
        .iter()
        .filter(|at| **at <= began)
        .count();
    let sql = format!(
        "SELECT count(DISTINCT item) FROM orders WHERE item LIKE 'item%' AND substr(item, 5)::int < {expected}"
    );
    let rows = desk
        .on(
            4,
            &format!("meshctl exec shop_db.1 psql -U postgres -Atc \"{sql}\""),
        )
        .ok();
    assert!(
        expected > 20 && rows.trim() == expected.to_string(),
        "{rows} of {expected} rows"
    );
    assert_eq!(ca.counts(), [1, 1]);
}

#[test]
#[ignore = "slow"]
fn each_copy_of_a_volume_is_restored_before_its_task_starts() {
    let lab = Lab::up("copies", 3);
    set_aside(&lab, 3);
    let desk = Desk::with_directory(&lab);
    lab.must("service create --name logs --mode global --mount source=logs,target=/data mesh/whoami:1");
    lab.must("service create --name db --constraint node.hostname==n2 --mount source=data,target=/data mesh/whoami:1");
    let file = |node: u8, volume| lab.disk(node).join(format!("native/volumes/{volume}/_data/note"));
    for (node, volume) in [(1, "logs"), (2, "logs"), (2, "data")] {
        fs::write(file(node, volume), format!("{volume} of n{node}")).unwrap();
    }
    desk.on(
        1,
        "meshctl backup setup --env-file backup.env; meshctl backup run",
    )
    .ok();
    assert!(!lab.must("status").contains("no backup"));
    lab.must("service update --constraint-add node.hostname==n1 logs");
    lab.wait("the removal", || {
        (lab.ctl_on(2, &["volume", "rm", "logs"]).code == 0).then_some(())
    });
    // The next change must be later than the backup.
    thread::sleep(BACKUP_TIME_RESOLUTION);
    lab.must("service update --constraint-rm node.hostname==n1 logs");
    lab.wait("the advice", || {
        lab.must("status").contains("have no backup: logs").then_some(())
    });
    destroy(&lab, [1, 2]);
    desk.refuses(
        3,
        "meshctl backup restore --cluster --env-file backup.env",
        "no missing item are starting",
    );
    assert!(
        desk.on(3, "meshctl status")
            .stdout
            .contains("backup restore logs@n2")
    );

    lab.fault(&["start", "n2"]);
    let join = desk
        .on(3, "meshctl swarm join-token worker | grep -o 'swarm join .*'")
        .ok();
    desk.on(2, &format!("meshctl {join}")).ok();
    let replicas = "meshctl service ls --format '{{.Replicas}}'";
    lab.wait("the tasks", || {
        (desk.on(3, replicas).ok() == "1/1\n2/2\n").then_some(())
    });
    let notes = [(3, "logs"), (2, "logs"), (2, "data")]
        .map(|(node, volume)| fs::read_to_string(file(node, volume)).unwrap());
    assert_eq!(notes, ["logs of n1", "logs of n2", "data of n2"]);
    desk.on(3, "meshctl backup confirm --force").ok();
}

#[test]
#[ignore = "slow"]
fn newer_copy_of_a_returned_node_outlasts_a_move_back() {
    let lab = Lab::up("moveback", 2);
    let desk = Desk::with_directory(&lab);
    start_database(&desk, "");
    desk.on(2, "meshctl image import root.tar localhost:1/idle:1")
        .ok();
    lab.must("service create -d --name idle --replicas 0 --no-resolve-image localhost:1/idle:1 sh");
    desk.refuses(1, "meshctl backup run", "idle:1: only the worker n2 has it");
    lab.must("node update --availability active n1");
    fs::write(in_volume(&lab, "note").unwrap(), "newer").unwrap();
    lab.fault(&["crash", "n2"]);
    lab.wait_node_status(2, "down");
    desk.refuses(
        1,
        "meshctl backup run",
        "idle:1: neither a reachable node nor its registry has it",
    );
    desk.on(1, "meshctl backup restore --force --node n1 data").ok();
    lab.fault(&["start", "n2"]);
    lab.wait("the stale copy", || {
        lab.must("volume ls --cluster").contains("stale").then_some(())
    });
    lab.must("volume move data n2");
    assert_eq!(note(&lab), "saved");
    let kept = "meshctl volume backup --node n2 $(meshctl volume ls --cluster -q | grep before-restore) - | tar -xO note";
    assert_eq!(desk.on(1, kept).ok(), "newer");
}
