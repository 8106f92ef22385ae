//! Tests host shutdown and the other behaviour that the systemd units rely on. A script stands in for `systemctl`.

use std::fs;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;

use mesh_lab::layout::Machine;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::support::harness::{CmdOutput, Lab, bin, in_docker, node_name};
use crate::support::images::import_busybox;
use crate::support::nodes::{on, reboot, wait_until_empty};
use crate::support::tasks::task_ids;
use crate::support::traffic::whoami;

/// A script that exits with status 0, but only one second after it has received `SIGUSR1`.
const SLOW_TO_STOP: &str = "trap 'sleep 1; exit 0' USR1; while :; do sleep 1 & wait; done";

/// Creates the service `db` on `node`, and returns the ID of its task. The restart policy does not restart a completed
/// task, and restarts a failed task only after an hour.
fn create_db(lab: &Lab, node: u8) -> String {
    import_busybox(lab, node);
    let create = format!(
        "service create --name db --constraint node.hostname==n{node} --stop-signal SIGUSR1 --stop-grace-period 60s \
         --restart-condition on-failure --restart-delay 1h --no-resolve-image busybox sh -c"
    );
    lab.ctl(
        &create
            .split_whitespace()
            .chain([SLOW_TO_STOP])
            .collect::<Vec<_>>(),
    )
    .ok();
    lab.running("db").remove(0).id
}

fn assert_stopped_gracefully(lab: &Lab, task: &str) {
    let status: Value = lab.wait("the task's final status", || {
        Some(lab.cluster(&format!("/tasks/{task}"))["Status"].clone()).filter(|it| it["State"] != "running")
    });
    assert_eq!(
        (&status["State"], &status["Message"]),
        (&"shutdown".into(), &"host shutdown".into()),
        "{status}"
    );
    assert_eq!(status["ContainerStatus"]["ExitCode"], 0, "{status}");
}

fn wait_for_replacement(lab: &Lab, old: &str) {
    lab.wait("a new task", || {
        lab.running("db").into_iter().find(|task| task.id != old)
    });
}

#[test]
fn host_shutdown_deregisters_and_stops_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let (systemctl, state) = (dir.path().join("systemctl"), dir.path().join("state"));
    fs::write(&systemctl, format!("#!/bin/sh\ncat {}\n", state.display())).unwrap();
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let env = [("PATH", path.as_str()), ("NOTIFY_SOCKET", "/nonexistent")];
    let lab = Lab::with_env("poweroff", &["--nodes", "2"], &env);
    lab.must("network create --driver overlay --opt encrypted secure");
    lab.must("service create --name web --mode global --network secure -p 8080:80 mesh/whoami:1");
    let db = create_db(&lab, 2);
    lab.wait_converged();

    fs::write(&state, "stopping\n").unwrap();
    kill(Pid::from_raw(lab.daemon(2)), Signal::SIGTERM).unwrap();
    lab.wait("the tasks on n2 to stop", || {
        lab.client(|| whoami(on(1, 8080))).unwrap();
        let tasks = lab.api(1, "/tasks");
        let running = tasks
            .as_array()
            .unwrap()
            .iter()
            .filter(|task| task["Status"]["State"] == "running");
        (running.count() == 1).then_some(())
    });
    assert_stopped_gracefully(&lab, &db);
    wait_until_empty(&lab, 2);
    reboot(&lab, "n2");
    wait_for_replacement(&lab, &db);
    lab.wait("the global task to return", || {
        (lab.running("web").len() == 2).then_some(())
    });
    lab.wait("n2 to serve the published port", || {
        lab.client(|| whoami(on(2, 8080))).ok()
    });

    // If systemd is not shutting the host down, `SIGTERM` must leave the tasks running.
    fs::write(&state, "degraded\n").unwrap();
    let before = task_ids(&lab, "web");
    lab.fault(&["term", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    assert_eq!(task_ids(&lab, "web"), before);
}

#[test]
#[ignore = "slow"]
fn docker_tasks_are_replaced_after_single_manager_reboots() {
    in_docker(|| {
        let lab = Lab::up("reboot", 1);
        let db = create_db(&lab, 1);
        kill(Pid::from_raw(lab.daemon(1)), Signal::SIGPWR).unwrap();
        wait_until_empty(&lab, 1);
        reboot(&lab, "n1");
        assert_stopped_gracefully(&lab, &db);
        wait_for_replacement(&lab, &db);
    });
}

#[test]
fn stop_tasks_flag_works_without_daemon() {
    let lab = Lab::native("leftover");
    let db = create_db(&lab, 1);
    lab.must("run --detach mesh/whoami:1");
    let stop_tasks = || {
        let mut meshd = Command::new(bin().join("meshd"));
        meshd.args(["--stop-tasks", "--data-dir"]).arg(lab.disk(1));
        meshd.arg("--cgroup-parent").arg(lab.cgroup().join("n1"));
        CmdOutput::from(lab.inside(Machine::Node(node_name(1)), || meshd.output().unwrap()))
    };
    assert!(stop_tasks().stderr.contains("another meshd is using"));
    lab.fault(&["term", "n1"]);
    stop_tasks().ok();
    wait_until_empty(&lab, 1);
    reboot(&lab, "n1");
    assert_stopped_gracefully(&lab, &db);
    wait_for_replacement(&lab, &db);
}

#[test]
fn tasks_do_not_inherit_priority_of_daemon() {
    // Prints the OOM score adjustment, the nice value and the scheduling policy. See `proc_pid_stat(5)`.
    const PRINT: &str = "set -- $(cat /proc/self/stat); echo $(cat /proc/self/oom_score_adj) ${19} ${41}";
    let lab = Lab::native("priority");
    import_busybox(&lab, 1);
    // Test with a positive `oom_score_adj`. It is inherited like a negative value, but setting it needs no
    // `CAP_SYS_RESOURCE`.
    let pid = lab.daemon(1);
    let change = format!(
        "echo 300 >/proc/{pid}/oom_score_adj; chrt --all-tasks --batch --pid 0 {pid}
         renice -n -5 -p $(ls /proc/{pid}/task) || true"
    );
    lab.shell("/", &change).ok();
    assert_eq!(
        lab.ctl(&["run", "--rm", "busybox", "sh", "-c", PRINT]).ok(),
        "0 0 0\n"
    );
    let check = format!("[ \"$({PRINT})\" = '0 0 0' ]");
    let create = "service create --name idle --health-interval 1s --no-resolve-image --health-cmd";
    lab.ctl(
        &create
            .split(' ')
            .chain([check.as_str(), "busybox", "sleep", "1000"])
            .collect::<Vec<_>>(),
    )
    .ok();
    let task = lab.running("idle").remove(0).value;
    let container = task["Status"]["ContainerStatus"]["ContainerID"].as_str().unwrap();
    assert_eq!(lab.ctl(&["exec", container, "sh", "-c", PRINT]).ok(), "0 0 0\n");
}

/// Runs meshd with a socket that stands in for the journal. Returns the exit status and the log.
fn run_with_journal(arguments: &[&str]) -> (Option<i32>, String) {
    let (mut journal, stderr) = UnixStream::pair().unwrap();
    let stat = nix::sys::stat::fstat(&stderr).unwrap();
    let status = Command::new(bin().join("meshd"))
        .args(arguments)
        .env("JOURNAL_STREAM", format!("{}:{}", stat.st_dev, stat.st_ino))
        .stderr(OwnedFd::from(stderr))
        .status();
    let mut log = String::new();
    journal.read_to_string(&mut log).unwrap();
    (status.unwrap().code(), log)
}

#[test]
fn invalid_setting_exits_with_status_that_prevents_systemd_restart() {
    let (status, log) = run_with_journal(&["--xdp", "nonsense"]);
    assert_eq!(status, Some(78));
    assert!(log.starts_with("<3>meshd: --xdp"), "{log}");
    assert!(
        include_str!("../../../control/daemon/meshd.service").contains("\nRestartPreventExitStatus=64 78\n")
    );
}

#[test]
fn helper_process_logs_to_journal_with_syslog_priority() {
    let (_, log) = run_with_journal(&[
        "encryption-server",
        "--listen=192.0.2.1:7946",
        "--control=/nonexistent/socket",
    ]);
    assert!(
        log.starts_with("<3>mesh_helper::server: cannot start the encryption server"),
        "{log}"
    );
}
