//! Injects faults into the runs of `meshctl backup`, and into its repository.

use std::fs;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::desk::{Desk, PASSWORD, S3_SECRET};
use crate::support::harness::Lab;
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::notifications::Receiver;
use crate::support::traffic::whoami;

/// Starts the service `name` on `node`, with a volume of the same name.
fn start(lab: &Lab, name: &str, node: u8, options: &str) {
    let mount = format!("--mount source={name},target=/data");
    lab.must(&format!(
        "service create --name {name} --constraint node.hostname==n{node} {mount} {options} mesh/whoami:1"
    ));
}

fn file(lab: &Lab, service: &str) -> String {
    format!(
        "/proc/{}/root/data/file",
        lab.wait("a task", || lab.running(service).pop()).pid
    )
}

/// Gives the volume of `service` new contents, which restic cannot deduplicate.
fn fill(desk: &Desk<'_>, service: &str, size: &str) {
    desk.on(
        leader(desk.lab),
        &format!("head -c {size} /dev/urandom >{}", file(desk.lab, service)),
    )
    .ok();
}

/// Returns the child of the meshd of `node` that has read a part of the volume `big`.
fn uploader(lab: &Lab, node: u8) -> Option<i32> {
    let threads = fs::read_dir(format!("/proc/{}/task", lab.daemon(node)))
        .ok()?
        .flatten();
    let children: String = threads
        .filter_map(|it| fs::read_to_string(it.path().join("children")).ok())
        .collect();
    children.split_whitespace().find_map(|pid| {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        let bytes: u64 = read("io")?
            .lines()
            .next()?
            .strip_prefix("rchar: ")?
            .parse()
            .ok()?;
        (read("cmdline")?.contains("volume-big.tar") && bytes > 40 << 20).then(|| pid.parse().unwrap())
    })
}

fn assert_confined(pid: i32) {
    let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let status = read("status");
    for line in [
        "Uid:\t65527\t65527",
        "CapEff:\t0000000000000000",
        "NoNewPrivs:\t1",
    ] {
        assert!(status.contains(line), "{status}");
    }
    assert_eq!(read("stat").split(' ').nth(18), Some("19"));
    assert!(read("cgroup").contains("/background") && read("limits").contains("2147483648"));
    assert!(
        ![PASSWORD, S3_SECRET]
            .iter()
            .any(|secret| read("cmdline").contains(secret))
    );
}

#[test]
#[ignore = "slow"]
fn killed_run_leaves_no_good_backup_and_next_run_succeeds() {
    const WORKER: u8 = 4;
    let lab = Lab::with_managers("killrun", WORKER, 3);
    let desk = Desk::with_s3(&lab);
    let mut server = Some(desk.start_s3());
    start(&lab, "big", WORKER, "--publish 8080:80");
    start(&lab, "small", 1, "");
    desk.on(1, "meshctl backup setup --env-file backup.env").ok();
    for victim in ["restic", "leader", "node", "server"] {
        fill(&desk, "big", "400M");
        let old = leader(&lab);
        let (other, good) = (old % 3 + 1, || {
            desk.backups(leader(&lab))
                .iter()
                .filter(|it| it.contains("big"))
                .count()
        });
        let before = good();
        let failed = thread::scope(|scope| {
            let run = scope.spawn(|| desk.on(other, "meshctl backup run"));
            let pid = lab.wait("the upload", || uploader(&lab, old));
            assert_confined(pid);
            match victim {
                "restic" => kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap(),
                "leader" => lab.fault(&["kill", &format!("n{old}")]),
                "node" => lab.fault(&["kill", &format!("n{WORKER}")]),
                _ => server = None,
            }
            lab.client(|| whoami(on(WORKER, 8080)))
                .expect("the task should not be frozen");
            run.join().unwrap()
        });
        println!("{victim}: {}", failed.stderr);
        assert_eq!(failed.code, 1, "{victim}: {failed:?}");
        match victim {
            "restic" => assert_eq!(desk.backups(other)[0], "partial small"),
            "leader" => lab.fault(&["start", &format!("n{old}")]),
            "node" => lab.fault(&["start", &format!("n{WORKER}")]),
            _ => server = Some(desk.start_s3()),
        }
        lab.wait("the managers", || managers_ready(&lab, 3).then_some(()));
        lab.wait_node_status(WORKER, "ready");
        assert_eq!(good(), before, "{victim}");
        assert!(
            !desk
                .backups(other)
                .first()
                .is_some_and(|it| it.starts_with("complete") && !it.contains("big"))
        );
        desk.on(other, "meshctl backup run").ok();
        assert_eq!(desk.backups(other)[0], "complete big, small");
        desk.on(
            other,
            &format!(
                "restic dump --path /volume-big.tar latest volume-big.tar | tar -xO file | cmp - {}",
                file(&lab, "big")
            ),
        )
        .ok();
    }
    desk.on(1, "meshctl backup run --check").ok();
    assert!(
        !lab.shell(lab.disk(WORKER), "find . -name '_snapshot-*'")
            .ok()
            .contains("snapshot")
    );
}

#[test]
#[ignore = "slow"]
fn bad_password_full_disk_and_damaged_pack_change_no_volume() {
    let mount = tempfile::TempDir::new().unwrap();
    let path = mount.path().display().to_string();
    let lab = Lab::up("badrepo", 1);
    let (desk, receiver) = (Desk::with_directory(&lab), Receiver::start(&lab));
    // The node has its own mount namespace, so the small file system ends with the lab.
    let node = |script: &str| {
        desk.on(1, &format!("meshctl lab exec n1 -- bash -ec '{script}'"))
            .ok()
    };
    node(&format!("mount -t tmpfs -o size=24m,uid=65527 none {path}"));
    start(&lab, "data", 1, "");
    fill(&desk, "data", "8M");
    desk.on(
        1,
        &format!("meshctl backup setup --env-file backup.env {path}; meshctl backup run"),
    )
    .ok();
    fill(&desk, "data", "30M");
    let state = || {
        desk.on(
            1,
            &format!("sha256sum {}; meshctl volume ls --cluster -q", file(&lab, "data")),
        )
        .ok()
    };
    let before = state();

    let wrong = format!("RESTIC_PASSWORD=wrong-but-long-enough meshctl backup setup {path}");
    desk.refuses(
        1,
        &wrong,
        "nothing was changed, because the password of the repository is wrong",
    );
    desk.refuses(1, "meshctl backup run", "no space left on device");
    receiver.wait_for(&lab, &["cannot save volume data"]);
    assert_eq!(desk.backups(1).iter().filter(|it| it.contains("data")).count(), 1);

    node(&format!("mount -o remount,size=200m {path}"));
    desk.on(1, "meshctl backup run").ok();
    node(&format!(
        "for pack in $(find {path}/data -size +1M); do echo damage | dd of=$pack seek=1000 bs=1 conv=notrunc; done"
    ));
    desk.refuses(
        1,
        "meshctl backup restore --force data",
        "cannot read the backup of volume data, so nothing was changed",
    );
    desk.refuses(
        1,
        "meshctl backup run --check",
        "the check of the repository has not passed",
    );
    desk.refuses(
        1,
        "meshctl backup run",
        "the check of the repository has not passed",
    );
    lab.wait_up_to(Duration::from_secs(10), "the volume to be as before", || {
        (state() == before).then_some(())
    });
}
