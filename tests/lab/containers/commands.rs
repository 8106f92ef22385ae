//! Tests `logs`, `exec`, `rm`, `stats`, `top` and `cp` on running tasks. The commands work through any manager,
//! regardless of the task's node.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;

use crate::support::call::{Outcome, call};
use crate::support::cli::docker;
use crate::support::harness::{Lab, RunningTask, TIMEOUT, bin, in_docker};
use crate::support::threads::StopOnDrop;

fn slot(task: &RunningTask) -> u64 {
    task.value["Slot"].as_u64().unwrap()
}

/// Returns the prefix that `service logs` prints before each log line of `task`. The prefix has Docker's format.
fn prefix(service: &str, task: &RunningTask) -> String {
    format!("{service}.{}.{}@n{}    | ", slot(task), &task.id[..12], task.node)
}

#[test]
fn logs_of_all_tasks_are_available_from_any_manager() {
    let lab = Lab::with_managers("logs", 3, 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "mesh/whoami:1",
    ])
    .ok();
    let first = lab.running("web");
    for manager in 1..=2 {
        let log = lab.ctl_on(manager, &["service", "logs", "web"]).ok();
        for task in &first {
            let line = format!("{}whoami: listening", prefix("web", task));
            assert!(
                log.lines().any(|found| found.starts_with(&line)),
                "{line} in {log}"
            );
        }
    }
    let mut following = Command::new(bin().join("meshctl"))
        .args([
            "-H",
            &format!("unix://{}", lab.socket(2).display()),
            "logs",
            "-f",
            "web",
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(following.stdout.take().unwrap()).lines();
    // Read the existing log lines first, to make sure that the log stream is open before the service is scaled.
    for _ in &first {
        lines.next().unwrap().unwrap();
    }
    lab.ctl(&["service", "scale", "web=4"]).ok();
    let fourth = lab
        .running("web")
        .into_iter()
        .find(|task| slot(task) == 4)
        .unwrap();
    let line = lines.next().unwrap().unwrap();
    assert!(line.starts_with(&prefix("web", &fourth)), "{line}");
    following.kill().unwrap();
    following.wait().unwrap();

    // A task's logs remain available after it has been replaced.
    lab.must("service update --force --update-parallelism 0 web");
    let log = lab.ctl(&["logs", "--raw", &fourth.id]).ok();
    assert!(log.starts_with("whoami: listening"), "{log}");
}

/// The expected output of the `docker` commands comes from running them against Docker Swarm 20.10.
#[test]
#[ignore = "slow"]
fn logs_and_failed_health_check_are_visible_while_tty_task_is_starting() {
    let lab = Lab::up("tty", 1);
    lab.must("service create -d -t --name web --health-start-period 1h mesh/whoami:1 --fail-health");
    let failure = "GET /healthz on port 80: 503 Service Unavailable";
    lab.wait("the health check failure in `service ps`", || {
        let tasks = lab.must("service ps --no-trunc web");
        (tasks.contains("Starting") && tasks.contains(&format!("health check failed: {failure}")))
            .then_some(())
    });
    let id = lab.must("service ps -q --no-trunc web");
    let health = &lab.api(1, "/containers/web.1/json")["State"]["Health"];
    let last = health["Log"].as_array().unwrap().last().unwrap();
    assert_eq!(
        (&last["ExitCode"], &last["Output"]),
        (&1.into(), &failure.into()),
        "{health}"
    );

    let raw = docker(&lab, 1, &["service", "logs", "--raw", "web"]).ok();
    assert!(
        raw.starts_with("whoami: listening") && raw.ends_with("\r\n"),
        "{raw:?}"
    );
    let refused = docker(&lab, 1, &["service", "logs", "web"]);
    assert_eq!(
        refused.stderr.trim(),
        "tty service logs only supported with --raw"
    );
    assert_eq!(lab.must("service logs --raw web"), raw);
    let first_line = raw.lines().next().unwrap();
    assert!(
        lab.must("service logs web")
            .starts_with(&format!("web.1.{}@n1    | {first_line}", &id[..12]))
    );
}

#[test]
fn exec_and_rm_commands_succeed_for_tasks_on_any_node() {
    let lab = Lab::with_managers("exec", 3, 2);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "mesh/whoami:1",
    ])
    .ok();
    let tasks = lab.running("web");
    for manager in 1..=2 {
        for task in &tasks {
            let exec = [
                "exec",
                &format!("web.{}", slot(task)),
                "whoami",
                "get",
                "http://127.0.0.1/",
            ];
            let answer = lab.ctl_on(manager, &exec).ok();
            assert!(answer.contains(&task.id), "{answer}");
        }
    }
    // For a missing command, some Docker Engine versions return 126 instead of 127.
    for (command, codes) in [
        (["whoami", "--no-such-flag"], 64..=64),
        (["nonsense", "x"], 126..=127),
    ] {
        let ran = lab.ctl(&[&["exec", "web.2"], &command[..]].concat());
        assert!(codes.contains(&ran.code), "{command:?}: {ran:?}");
    }
    let unknown = lab.ctl(&["exec", "web.9", "whoami"]);
    assert_eq!(
        (unknown.code, unknown.stderr.trim()),
        (1, "Error response from daemon: No such container: web.9")
    );
    let service = lab.ctl(&["exec", "web", "whoami"]);
    assert!(
        service.stderr.contains("name one of its tasks, such as web.1\n"),
        "{service:?}"
    );

    let kept = lab.ctl(&["rm", "web.1"]);
    assert!(
        kept.stderr.contains("You cannot remove a running container"),
        "{}",
        kept.stderr
    );
    lab.ctl(&["rm", "-f", "web.1"]).ok();
    lab.wait("a replacement task", || {
        let now = lab.running("web").into_iter().find(|task| slot(task) == 1)?;
        tasks.iter().all(|task| task.id != now.id).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn stats_top_and_cp_work_through_any_manager() {
    let lab = Lab::with_managers("reach", 2, 2);
    let spread = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--replicas-max-per-node",
        "1",
    ];
    lab.ctl(&[&spread[..], &["mesh/whoami:1"]].concat()).ok();
    let tasks = lab.running("web");
    let path = |name: String| lab.disk(1).join(name).display().to_string();
    for manager in 1..=2 {
        let used = lab
            .ctl_on(manager, &["stats", "--no-stream", "--format", "json"])
            .ok();
        let used: Vec<Value> = used
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(used.len(), 2, "{used:?}");
        for task in &tasks {
            let (slot, pid) = (format!("web.{}", slot(task)), task.pid.to_string());
            let own = used
                .iter()
                .find(|own| own["Name"] == format!("{slot}.{}", task.id))
                .unwrap();
            assert!(
                own["PIDs"] != "0" && !own["MemUsage"].as_str().unwrap().starts_with("0B"),
                "{own}"
            );

            let top = lab.ctl_on(manager, &["top", &slot]).ok();
            assert!(
                top.lines()
                    .any(|line| line.split_whitespace().nth(1) == Some(&pid)),
                "{top}"
            );

            let (sent, got) = (
                path(format!("{slot}-{manager}")),
                path(format!("{slot}-{manager}-back")),
            );
            fs::write(&sent, &slot).unwrap();
            lab.ctl_on(manager, &["cp", &sent, &format!("{slot}:/note")]).ok();
            let inside = fs::read_to_string(format!("/proc/{pid}/root/note")).unwrap();
            lab.ctl_on(manager, &["cp", &format!("{slot}:/note"), &got]).ok();
            assert_eq!((&inside, &fs::read_to_string(got).unwrap()), (&slot, &slot));
        }
        let missing = lab.ctl_on(manager, &["cp", "web.1:/none", "-"]);
        let words = "Error response from daemon: Could not find the file /none in container web.1";
        assert!(
            missing.code == 1 && missing.stderr.starts_with(words),
            "{missing:?}"
        );
    }
}

/// A Docker Engine follows a link that replaces a directory while it packs that directory.
#[test]
fn cp_from_hostile_task_writes_only_its_target() {
    in_docker(|| {
        let (lab, home) = (Lab::up("hostile", 1), tempfile::tempdir().unwrap());
        lab.must("service create -q --name web --mount type=volume,src=data,dst=/w mesh/whoami:1");
        let task = Path::new("/proc")
            .join(lab.running("web")[0].pid.to_string())
            .join("root/w");
        let (directory, link, canary) = (task.join("logs/a"), task.join("link"), home.path().join("canary"));
        fs::create_dir_all(&directory).unwrap();
        for name in (0..1_500)
            .map(|number| format!("{number:0200}"))
            .chain(["canary".to_owned()])
        {
            fs::write(directory.join(name), "").unwrap();
        }
        fs::write(task.join("canary"), "").unwrap();
        symlink("..", &link).unwrap();
        symlink("/w/logs/a/.", task.join("app.log")).unwrap();
        fs::write(&canary, "mine").unwrap();
        lab.shell(&home, "meshctl cp -L web.1:/w/app.log .; test -f app.log/canary")
            .ok();
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _guard = StopOnDrop(&stop);
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    renameat_with(CWD, &directory, CWD, &link, RenameFlags::EXCHANGE).unwrap();
                    thread::sleep(Duration::from_millis(1));
                }
            });
            // A copy may fail, but it must leave the files next to its target alone.
            lab.shell(
                &home,
                "for try in $(seq 30); do meshctl cp web.1:/w/logs out || true; rm -rf out; done",
            )
            .ok();
        });
        assert_eq!(fs::read_to_string(canary).unwrap(), "mine");
        assert_eq!(fs::read_dir(&home).unwrap().count(), 2);
    });
}

#[test]
#[ignore = "slow"]
fn mounted_docker_socket_survives_daemon_restart() {
    let lab = Lab::up("socket", 1);
    let mount = "type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock,readonly";
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "proxy",
        "--mount",
        mount,
        "mesh/whoami:1",
    ])
    .ok();
    let task = lab.running("proxy").remove(0);
    let socket = format!("/proc/{}/root/var/run/docker.sock", task.pid);
    let services = || match call(Path::new(&socket), "GET", "/v1.41/services", None, TIMEOUT) {
        Outcome::Response { status: 200, body } => Some(body[0]["Spec"]["Name"].clone()),
        _ => None,
    };
    assert_eq!(services(), Some("proxy".into()));
    lab.fault(&["kill", "n1"]);
    assert_eq!(services(), None);
    lab.fault(&["start", "n1"]);
    assert_eq!(
        lab.wait("the API to respond on the mounted socket", services),
        "proxy"
    );
    assert_eq!(lab.running("proxy")[0].id, task.id);
}
