//! Tests `swarm backup` and `swarm restore` after the loss of all managers.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use crate::support::harness::{CmdOutput, Lab, meshctl_stdin};
use crate::support::nodes::on;
use crate::support::plaintext::contains_bytes;
use crate::support::tasks::task_ids;
use crate::support::traffic::whoami;

const PASSPHRASE: &str = "correct horse";
const SECRET: &str = "hippocrepiform";

/// A worker that the restored manager can contact on the default port.
const FOUND: u8 = 4;
/// A worker that the restored manager cannot contact, because the worker listens on a non-default port.
const HIDDEN: u8 = 5;
/// The machine on which the cluster is restored.
const NEW: u8 = 6;

fn run(lab: &Lab, node: u8, line: &str, input: &str) -> CmdOutput {
    meshctl_stdin(
        &lab.socket(node),
        &line.split_whitespace().collect::<Vec<_>>(),
        input,
    )
}

/// Returns everything that a restore must preserve, as the API of `manager` reports it.
fn objects(lab: &Lab, manager: u8) -> Vec<Value> {
    let overlays = "/networks?filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D";
    let mut objects = ["/services", "/secrets", "/configs", overlays]
        .map(|path| lab.api(manager, path))
        .to_vec();
    let swarm = lab.api(manager, "/swarm");
    objects.extend(["ID", "Spec", "JoinTokens", "TLSInfo"].map(|field| swarm[field].clone()));
    objects
}

/// Returns the task ID and process ID of each task of the service `web` that runs on a surviving worker.
fn worker_tasks(lab: &Lab) -> BTreeSet<(String, i64)> {
    let tasks = lab
        .running("web")
        .into_iter()
        .filter(|task| [FOUND, HIDDEN].contains(&task.node));
    tasks.map(|task| (task.id, task.pid)).collect()
}

/// Starts a cluster with three managers and two workers, and creates the service `web`. A sixth machine stays outside
/// the cluster, as the target of the restore.
fn start_cluster() -> Lab {
    let schedule = [("MESHD_BACKUP_INTERVAL", "3s")];
    let lab = Lab::with_env("backup", &["--nodes", "6", "--managers", "3"], &schedule);
    for node in [HIDDEN, NEW] {
        run(&lab, node, "swarm leave", "").ok();
        lab.must(&format!("node rm --force n{node}"));
    }
    let token = lab.must("swarm join-token -q worker");
    run(
        &lab,
        HIDDEN,
        "swarm join --listen-addr 0.0.0.0:2400 --token - 192.0.2.11",
        &token,
    )
    .ok();
    lab.must("network create -d overlay app");
    run(&lab, 1, "secret create key -", SECRET).ok();
    lab.must("service create --name web --replicas 5 --network app --secret key -p 8080:80 mesh/whoami:1");
    lab.must("swarm update --replace-after 5s");
    lab
}

/// Waits for a scheduled backup and then enables autolock, which changes the backup key. Copies the backup to `to` once
/// it has been re-encrypted with the new key.
fn copy_scheduled_backup(lab: &Lab, to: &Path) {
    let list = || -> BTreeSet<_> {
        let files = fs::read_dir(lab.disk(2).join("backups")).into_iter().flatten();
        files
            .map(|file| file.unwrap().path())
            .filter(|path| path.extension().unwrap() == "backup")
            .collect()
    };
    // Wait for two more backups and use the later file. The first backup may have started before the service was
    // created.
    let earlier = list();
    let file = lab.wait("two scheduled backups", || {
        list().difference(&earlier).nth(1).cloned()
    });
    let original = fs::read(&file).unwrap();
    lab.must("swarm update --autolock=true");
    let encrypted_again = lab.wait("re-encryption", || {
        fs::read(&file).ok().filter(|now| *now != original)
    });
    fs::write(to, encrypted_again).unwrap();
}

/// Checks that restoring a damaged copy of `backup`, or restoring it with a wrong passphrase, changes nothing.
fn assert_bad_restores_are_refused(lab: &Lab, backup: &Path) {
    let good = fs::read(backup).unwrap();
    let mut altered = good.clone();
    altered[good.len() / 2] ^= 1;
    let copy = backup.with_extension("copy");
    for (bytes, passphrase, message) in [
        (&good[..good.len() - 1], PASSPHRASE, "truncated or was altered"),
        (&altered[..], PASSPHRASE, "truncated or was altered"),
        (&good[1..], PASSPHRASE, "not a cluster backup"),
        (&good[..], "wrong horse", "passphrase or key is wrong"),
        (
            &good[..],
            PASSPHRASE,
            "a manager of this cluster is still running",
        ),
    ] {
        fs::write(&copy, bytes).unwrap();
        let refused = run(lab, NEW, &format!("swarm restore {}", copy.display()), passphrase);
        assert!(
            refused.code == 1 && refused.stderr.contains(message),
            "{message}: {refused:?}"
        );
        assert_eq!(lab.api(NEW, "/info")["Swarm"]["LocalNodeState"], "inactive");
        assert!(
            ["node.json", "cluster"]
                .iter()
                .all(|name| !lab.disk(NEW).join(name).exists())
        );
    }
}

/// Waits until the published port on each of `nodes` reaches exactly the five running tasks of the service `web`.
fn wait_for_traffic(lab: &Lab, nodes: &[u8]) {
    for node in nodes {
        lab.wait("the published port to reach all five tasks", || {
            let replies = lab.client(|| {
                (0..40)
                    .map(|_| whoami(on(*node, 8080)))
                    .collect::<Result<Vec<_>, _>>()
            });
            let tasks: BTreeSet<_> = replies.ok()?.iter().map(|reply| reply["task"].clone()).collect();
            (tasks.len() == 5 && tasks == task_ids(lab, "web")).then_some(())
        });
    }
}

#[test]
#[ignore = "slow"]
fn cluster_is_restored_at_new_address_after_all_managers_are_lost() {
    let (lab, dir) = (start_cluster(), tempfile::tempdir().unwrap());
    let [manual, scheduled, key_file] = ["manual", "scheduled", "key"].map(|name| dir.path().join(name));
    copy_scheduled_backup(&lab, &scheduled);
    let key = lab.must("swarm backup-key");
    fs::write(&key_file, &key).unwrap();
    // Make the backup larger than the API's limit for buffered request bodies.
    for number in 0..3 {
        run(
            &lab,
            1,
            &format!("config create large-{number} -"),
            &"x".repeat(750_000),
        )
        .ok();
    }
    let take_backup = format!("swarm backup {}", manual.display());
    run(&lab, 2, &take_backup, PASSPHRASE).ok();
    let (before, tasks, bytes) = (objects(&lab, 1), worker_tasks(&lab), fs::read(&manual).unwrap());
    assert!(tasks.len() == 2 && bytes.len() > 2 << 20 && !contains_bytes(&bytes, SECRET.as_bytes()));
    assert_eq!(fs::metadata(&manual).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(
        run(&lab, FOUND, &take_backup, PASSPHRASE).code,
        1,
        "a worker cannot take a backup"
    );
    assert!(
        fs::read(&manual).unwrap() == bytes,
        "a failed backup must keep the existing file"
    );
    assert_bad_restores_are_refused(&lab, &manual);

    // Start tasks that are not in the backup. The restored cluster considers their IP addresses free, and must stop
    // these tasks.
    lab.must("service create --name lost --mode global --network app -p 8081:80 mesh/whoami:1");
    let lost = lab.running("lost");
    for node in ["n1", "n2", "n3"] {
        lab.fault(&["crash", node]);
    }
    let printed = run(
        &lab,
        NEW,
        &format!("swarm restore {}", manual.display()),
        PASSPHRASE,
    )
    .ok();
    assert!(
        printed.contains("1 service, 2 networks, 1 secret, 3 configs") && printed.contains(&key),
        "{printed}"
    );
    assert!(objects(&lab, NEW) == before, "the restored objects differ");
    lab.wait_node_status(FOUND, "ready");
    lab.wait("the tasks of the lost managers to be replaced", || {
        let tasks = lab.running("web");
        (tasks.len() == 5 && tasks.iter().all(|task| task.node >= FOUND)).then_some(())
    });
    assert_eq!(lab.api(NEW, "/nodes/n5")["Status"]["State"], "unknown");
    let join = printed
        .lines()
        .find_map(|line| line.strip_prefix("    meshctl "))
        .unwrap();
    run(&lab, HIDDEN, join, "").ok();
    wait_for_traffic(&lab, &[FOUND, HIDDEN, NEW]);
    assert!(
        worker_tasks(&lab).is_superset(&tasks),
        "the workers' tasks must keep running"
    );
    let is_stopped = |pid| !Path::new(&format!("/proc/{pid}")).exists();
    lab.wait("the unknown tasks to stop", || {
        lost.iter().all(|task| is_stopped(task.pid)).then_some(())
    });
    let replacement = lab
        .running("web")
        .into_iter()
        .find(|task| task.node == NEW)
        .unwrap();
    assert_eq!(
        fs::read_to_string(format!("/proc/{}/root/run/secrets/key", replacement.pid)).unwrap(),
        SECRET
    );

    // Restart the former manager n3, which must rejoin as a worker. Then promote n3 to check that the restored cluster
    // accepts a second manager.
    lab.fault(&["start", "n3"]);
    run(&lab, 3, "swarm unlock", &key).ok();
    lab.wait_node_status(3, "ready");
    lab.wait("n3 to delete its Raft state", || {
        (!lab.disk(3).join("cluster/raft").exists()).then_some(())
    });
    run(&lab, NEW, "node promote n3", "").ok();
    assert!(
        objects(&lab, 3) == before,
        "the objects differ after the promotion"
    );

    // Crash both managers. Restore the scheduled backup on a wiped machine, which takes over the node ID of n1.
    let replaced = lab.api(NEW, "/nodes/n1")["ID"].clone();
    for node in ["n3", "n6"] {
        lab.fault(&["crash", node]);
    }
    lab.fault(&["wipe", "n1"]);
    lab.fault(&["start", "n1"]);
    let (key_file, scheduled) = (key_file.display(), scheduled.display());
    let restore =
        format!("swarm restore --replace-node n1 --remove-node n5 --key-file {key_file} {scheduled}");
    assert!(
        run(&lab, 1, &restore, "").ok().contains(&key),
        "autolock should be on, with the current key"
    );
    assert_eq!(run(&lab, 1, "node inspect n5", "").code, 1);
    assert_eq!(lab.api(1, "/info")["Swarm"]["NodeID"], replaced);
    assert_eq!(objects(&lab, 1)[..2], before[..2]);
    lab.wait_node_status(FOUND, "ready");
}

#[test]
fn restoring_single_manager_with_volumes_requires_replace_node() {
    let lab = Lab::with_env("restore1", &["--nodes", "1"], &[("MESHD_BACKUP_INTERVAL", "1s")]);
    let file = lab.disk(1).join("manual.backup").display().to_string();
    lab.must("service create --name db --mount source=data,target=/data mesh/whoami:1");
    run(&lab, 1, &format!("swarm backup {file}"), PASSPHRASE).ok();
    lab.must("swarm leave --force");
    let refused = run(&lab, 1, &format!("swarm restore {file}"), PASSPHRASE);
    assert!(
        refused.code == 1 && refused.stderr.contains("add `--replace-node n1`"),
        "{refused:?}"
    );

    lab.shell(lab.disk(1), "rm -rf backups; touch backups").ok();
    run(
        &lab,
        1,
        &format!("swarm restore --replace-node n1 {file}"),
        PASSPHRASE,
    )
    .ok();
    lab.wait("the task to run again", || {
        (lab.running("db").len() == 1).then_some(())
    });
    let is_reported = || lab.ctl(&["doctor"]).stdout.contains("scheduled backup failed");
    lab.wait("doctor to report the unusable backup directory", || {
        is_reported().then_some(())
    });
}
