//! Tests that tasks find the current copy of their volume, or wait for it.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::harness::{Lab, in_docker, meshctl_stdin};

/// Waits until a task of `service` has a process other than `old`, and returns its ID. A task that has just exited
/// reports the ID 0.
fn process(lab: &Lab, service: &str, old: i32) -> i32 {
    let pids = || {
        lab.running(service)
            .into_iter()
            .map(|task| i32::try_from(task.pid).unwrap())
    };
    lab.wait("a running task", || pids().find(|pid| ![0, old].contains(pid)))
}

/// Returns the path of `/data/file` in a running task of `service`.
fn file(lab: &Lab, service: &str) -> String {
    format!("/proc/{}/root/data/file", process(lab, service, 0))
}

/// Starts the service `db` on n2, writes to its volume, and then lets the service run on any worker.
fn start_database(lab: &Lab) {
    lab.must(
        "service create --name db --constraint node.role==worker --constraint node.hostname==n2 --restart-delay 10ms \
         --update-monitor 1s --mount source=data,target=/data mesh/whoami:1",
    );
    fs::write(file(lab, "db"), "precious").unwrap();
    lab.must("service update --constraint-rm node.hostname==n2 db");
}

fn wait_for_data(lab: &Lab, service: &str, node: u8) {
    lab.wait(&format!("{service} to have its data on n{node}"), || {
        let task = lab.running(service).into_iter().find(|task| task.node == node)?;
        fs::read_to_string(format!("/proc/{}/root/data/file", task.pid))
            .ok()
            .filter(|text| text == "precious")
    });
}

fn leave_and_join_again(lab: &Lab) {
    start_database(lab);
    let refused = lab.ctl_on(2, &["swarm", "leave"]);
    assert!(
        refused
            .stderr
            .contains("only current copy of these volumes: data;"),
        "{refused:?}"
    );
    let (old, token) = (
        lab.must("node inspect --format {{.ID}} n2"),
        lab.must("swarm join-token -q worker"),
    );
    lab.ctl_on(2, &["swarm", "leave", "--force"]).ok();
    lab.must(&format!("node rm {old}"));
    let reason = "has no current copy, and was last on n2";
    lab.wait("the task to say why it waits", || {
        lab.must("service ps --no-trunc db")
            .contains(reason)
            .then_some(())
    });
    let doctor = lab.ctl(&["doctor"]);
    assert!(doctor.code == 1 && (doctor.stdout + &doctor.stderr).contains(reason));
    lab.ctl_on(2, &["swarm", "join", "--token", token.trim(), "192.0.2.11:2377"])
        .ok();
    wait_for_data(lab, "db", 2);

    // Removing the last copy is the explicit command that permits an empty volume.
    lab.must("service scale db=0");
    lab.wait("the volume to be removable", || {
        (lab.ctl_on(2, &["volume", "rm", "data"]).code == 0).then_some(())
    });
    lab.must("service scale db=1");
    assert!(!fs::exists(file(lab, "db")).unwrap());
}

#[test]
fn task_waits_for_its_volume_until_node_joins_again() {
    leave_and_join_again(&Lab::native_with_managers("volleave", 3, 1));
}

#[test]
#[ignore = "slow"]
fn docker_task_waits_for_its_volume_until_node_joins_again() {
    in_docker(|| leave_and_join_again(&Lab::with_managers("volleavd", 3, 1)));
}

#[test]
fn services_of_stack_see_same_files_before_and_after_drain() {
    let lab = Lab::with_managers("volshare", 3, 1);
    let stack = r#"
services:
  app: {image: "mesh/whoami:1", volumes: ["files:/data"], deploy: {replicas: 2}}
  web: {image: "mesh/whoami:1", volumes: ["files:/data:ro"]}
volumes: {files: {}}
"#;
    meshctl_stdin(
        &lab.socket(1),
        &["stack", "deploy", "--detach=false", "-c", "-", "s"],
        stack,
    )
    .ok();
    fs::write(file(&lab, "s_app"), "precious").unwrap();
    let home = lab.running("s_app")[0].node;
    wait_for_data(&lab, "s_web", home);

    lab.must(&format!("node update --availability drain n{home}"));
    let target = lab.wait("the tasks to move", || {
        let nodes: Vec<_> = ["s_app", "s_web"]
            .iter()
            .flat_map(|name| lab.running(name))
            .map(|task| task.node)
            .collect();
        (nodes.len() == 3 && nodes.iter().all(|node| *node == nodes[0] && *node != home)).then(|| nodes[0])
    });
    wait_for_data(&lab, "s_web", target);
}

#[test]
fn restored_cluster_finds_volume_that_left_full_disk_after_backup() {
    let lab = Lab::native_with_managers("volback", 3, 1);
    let native = lab.disk(2).join("native").display().to_string();
    let small = format!(
        "cd {native}; mkdir -p volumes stale-volumes small; mount -t tmpfs -o size=1m small small; \
         for name in volumes stale-volumes; do mkdir small/$name; mount --bind small/$name $name; done"
    );
    lab.lab(&["exec", "n2", "--", "sh", "-ec", &small]).ok();
    start_database(&lab);
    let backup = lab.disk(1).join("cluster.backup").display().to_string();
    meshctl_stdin(&lab.socket(1), &["swarm", "backup", &backup], "correct horse").ok();

    let full = fs::write(format!("{}.fill", file(&lab, "db")), vec![1; 2 << 20]).unwrap_err();
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    assert_eq!(lab.must("volume move data n3"), "Moved data to n3.\n");
    assert!(
        lab.ctl_on(2, &["volume", "prune", "--all", "--force"])
            .ok()
            .contains("data")
    );

    lab.must("swarm leave --force");
    meshctl_stdin(
        &lab.socket(1),
        &["swarm", "restore", "--replace-node", "n1", &backup],
        "correct horse",
    )
    .ok();
    wait_for_data(&lab, "db", 3);
}

fn keep_anonymous_volumes(lab: &Lab) {
    lab.must("swarm update --task-history-limit 2");
    let stack = r#"
services:
  db: {image: "mesh/whoami:1", volumes: [/data], deploy: {restart_policy: {delay: 10ms}}}
"#;
    for dialect in ["compose", "swarm"] {
        let words = [
            "stack",
            "deploy",
            "--detach=false",
            "--dialect",
            dialect,
            "-c",
            "-",
            dialect,
        ];
        meshctl_stdin(&lab.socket(1), &words, &format!("version: '3.8'{stack}")).ok();
    }
    for service in ["compose_db", "swarm_db"] {
        fs::write(file(lab, service), "precious").unwrap();
        for _ in 0..4 {
            let old = process(lab, service, 0);
            kill(Pid::from_raw(old), Signal::SIGKILL).unwrap();
            process(lab, service, old);
        }
    }
    wait_for_data(lab, "compose_db", 1);
    assert!(!fs::exists(file(lab, "swarm_db")).unwrap());

    let contents = || {
        let volumes = lab.api(1, "/volumes")["Volumes"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let read =
            |volume: &Value| fs::read_to_string(format!("{}/file", volume["Mountpoint"].as_str()?)).ok();
        (volumes.len(), volumes.iter().filter_map(read).count())
    };
    // The Compose stack has one volume. The other has two of its history, and the one with the data.
    lab.wait("the empty volumes to be pruned", || {
        (contents() == (4, 2)).then_some(())
    });
    lab.must("stack rm compose swarm");
    lab.wait("the volumes to be unused", || {
        lab.must("volume prune --force");
        (contents() == (0, 0)).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn anonymous_volumes_survive_crash_loop() {
    keep_anonymous_volumes(&Lab::native("volanon"));
}

#[test]
#[ignore = "slow"]
fn docker_anonymous_volumes_survive_crash_loop() {
    in_docker(|| keep_anonymous_volumes(&Lab::up("volanod", 1)));
}

#[test]
fn task_with_local_directory_stays_on_drained_node_and_says_why() {
    let (lab, dir) = (
        Lab::with_managers("voldir", 2, 1),
        TempDir::new_in("/var/tmp").unwrap(),
    );
    let mount = format!("type=bind,source={},target=/data", dir.path().display());
    lab.must(&format!(
        "service create --name db --update-monitor 1s --mount {mount} mesh/whoami:1"
    ));
    let home = lab.running("db")[0].node;
    lab.must(&format!("node update --availability drain n{home}"));
    assert!(
        lab.must("service ps --no-trunc db")
            .contains(&format!("cannot leave node n{home}"))
    );
    assert_eq!(lab.ctl(&["doctor"]).code, 1);
    lab.must("service update --force db");
    assert_eq!(lab.running("db")[0].node, home);
    lab.must("service update --label-add mesh.pin-directories=off db");
    lab.wait("the task to move", || {
        lab.running("db")
            .iter()
            .any(|task| task.node != home)
            .then_some(())
    });
}
