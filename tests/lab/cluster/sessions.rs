//! Tests nodes that lose contact with managers: what keeps working, how the cluster reports them, and how they
//! reconnect.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::dns_client::vip;
use crate::support::harness::{Lab, RunningTask, meshctl_stdin, node_name, number};
use crate::support::nodes::{leader, managers_ready, on};
use crate::support::tasks::{address, task_ids};
use crate::support::traffic::whoami;

const MANAGERS: u8 = 3;
/// Node number of the only worker. It is the last node, so this is also the size of the cluster.
const WORKER: u8 = 4;

/// Time limit for a worker to accept a new task after a follower was killed. Starting the container is excluded,
/// because its duration depends on the host's disk.
const SWITCH_LIMIT: Duration = Duration::from_secs(2);

/// Length of an isolation in which a worker misses fewer than three heartbeats.
const SHORT_ISOLATION: Duration = Duration::from_millis(1_500);

/// Length of a stall that exceeds the timeout for admission.
const LONGER_THAN_ADMISSION: Duration = Duration::from_secs(20);

fn is_alive(task: &RunningTask) -> bool {
    kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), None).is_ok()
}

fn identities(lab: &Lab, service: &str) -> Vec<(String, u8, i64)> {
    lab.running(service)
        .into_iter()
        .map(|task| (task.id, task.node, task.pid))
        .collect()
}

/// Returns the `ManagerStatus` column of `node ls` on the node `observer`, for each manager. Returns `None` if the
/// command fails.
fn manager_statuses(lab: &Lab, observer: u8) -> Option<Vec<String>> {
    let ran = lab.ctl_on(
        observer,
        &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"],
    );
    let status = |line: &str| line.split_once(' ').map(|(_, status)| status.to_owned());
    (ran.code == 0).then(|| {
        ran.stdout
            .lines()
            .take(MANAGERS.into())
            .filter_map(status)
            .collect()
    })
}

#[test]
#[ignore = "slow"]
fn isolated_worker_does_not_stop_replaced_tasks_until_it_reconnects() {
    let lab = Lab::with_managers("cutoff", WORKER, MANAGERS);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--network",
        "app",
        "--replicas",
        "4",
    ];
    lab.ctl(&[&create[..], &["-p", "8080:80", "mesh/whoami:1"]].concat())
        .ok();
    let before = identities(&lab, "web");
    let old = lab
        .running("web")
        .into_iter()
        .find(|task| task.node == WORKER)
        .expect("each node should run one task");

    lab.fault(&["isolate", "n4"]);
    std::thread::sleep(SHORT_ISOLATION);
    lab.fault(&["heal"]);
    let change = ["service", "update", "-d", "--label-add", "seen=1", "web"];
    lab.ctl(&change).ok();
    lab.wait("n4 to be ready with all tasks unchanged", || {
        let node = lab.cluster("/nodes/n4");
        (node["Status"]["State"] == "ready" && identities(&lab, "web") == before).then_some(())
    });

    lab.fault(&["isolate", "n4"]);
    lab.wait("the task to move off n4", || {
        let now = lab.running("web");
        (now.len() == 4 && now.iter().all(|task| task.node != WORKER)).then_some(())
    });
    assert!(is_alive(&old), "an isolated node should keep its tasks running");
    lab.inside_task(WORKER, &old.id, || {
        let own =
            whoami(SocketAddrV4::new(address(&old), 80)).expect("the isolated task should keep serving");
        assert_eq!(own["task"], old.id);
        vip("web");
    });
    let moved = identities(&lab, "web");

    lab.fault(&["heal"]);
    lab.wait("the replaced task to be stopped", || {
        (!is_alive(&old)).then_some(())
    });
    assert_eq!(
        identities(&lab, "web"),
        moved,
        "the other tasks should not be replaced"
    );
    let (to, now) = (on(WORKER, 8080), task_ids(&lab, "web"));
    lab.wait("n4 to route only to the current tasks", || {
        let seen = lab
            .client(|| (0..12).map(|_| whoami(to)).collect::<Result<Vec<_>, _>>())
            .ok()?;
        seen.iter()
            .all(|answer| now.contains(&answer["task"]))
            .then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn node_ls_shows_leader_and_unreachable_managers() {
    let lab = Lab::with_managers("listed", WORKER, MANAGERS);
    for round in 0..2 {
        let led = leader(&lab);
        // Isolate a follower in the first round and the leader in the second.
        let cut = if round == 0 { led % MANAGERS + 1 } else { led };
        let observer = cut % MANAGERS + 1;
        lab.fault(&["isolate", &node_name(cut).to_string()]);
        let at = usize::from(cut) - 1;
        lab.wait("the isolated manager to be listed as unreachable", || {
            let statuses = manager_statuses(&lab, observer)?;
            let leaders = statuses.iter().filter(|status| *status == "Leader").count();
            let reached = statuses.iter().filter(|status| *status == "Reachable").count();
            (statuses[at] == "Unreachable" && leaders == 1 && reached == 1).then_some(())
        });
        if cut != led {
            assert_eq!(
                leader(&lab),
                led,
                "isolating a follower should not change the leader"
            );
        }
        // The isolated manager must return an error instead of stale data.
        let isolated = lab.ctl_on(cut, &["node", "ls"]);
        assert_ne!(isolated.code, 0, "{isolated:?}");
        let why = ["lead", "quorum"]
            .iter()
            .any(|term| isolated.stderr.contains(term));
        assert!(
            why,
            "the error should mention the leader or the quorum: {isolated:?}"
        );
        lab.fault(&["heal"]);
        lab.wait("all managers to be reachable", || {
            managers_ready(&lab, MANAGERS).then_some(())
        });
    }
}

#[test]
fn agent_switches_manager_within_two_seconds() {
    let lab = Lab::with_managers("moves", WORKER, MANAGERS);
    let led = leader(&lab);
    for follower in (1..=MANAGERS).filter(|node| *node != led) {
        let (node, name) = (node_name(follower).to_string(), format!("after-{follower}"));
        lab.fault(&["kill", &node]);
        let start = Instant::now();
        let create = [
            "service",
            "create",
            "--name",
            &name,
            "--constraint",
            "node.hostname==n4",
        ];
        lab.ctl_on(led, &[&create[..], &["--detach", "mesh/whoami:1"]].concat())
            .ok();
        lab.wait("n4 to accept the task", || {
            let tasks = lab.api(
                led,
                &format!("/tasks?filters=%7B%22service%22%3A%5B%22{name}%22%5D%7D"),
            );
            // Only the agent reports these states, so it must have a session.
            matches!(
                tasks[0]["Status"]["State"].as_str()?,
                "accepted" | "preparing" | "ready" | "starting" | "running"
            )
            .then_some(())
        });
        let took = start.elapsed();
        assert!(
            took < SWITCH_LIMIT,
            "n4 accepted the task {took:?} after {node} was killed"
        );
        lab.wait("the task to run on n4", || {
            let tasks = lab.running(&name);
            (tasks.iter().map(|task| task.node).collect::<Vec<_>>() == [WORKER]).then_some(())
        });
        lab.fault(&["start", &node]);
        lab.wait("all managers to be reachable", || {
            managers_ready(&lab, MANAGERS).then_some(())
        });
    }
    let nodes = lab.cluster("/nodes");
    let worker = nodes
        .as_array()
        .unwrap()
        .iter()
        .find(|node| number(node) == WORKER)
        .unwrap();
    assert_eq!(worker["Status"]["State"], "ready");
}

#[test]
#[ignore = "slow"]
fn join_succeeds_if_daemon_stalls_while_loading_dataplane() {
    let lab = Lab::up("slowjoin", 2);
    lab.ctl_on(2, &["swarm", "leave"]).ok();
    let token = lab.must("swarm join-token -q worker");
    let manager = node_name(1).address().to_string();
    let (daemon, log_start) = (Pid::from_raw(lab.daemon(2)), lab.log(2).len());
    let pause = |duration| {
        kill(daemon, Signal::SIGSTOP).unwrap();
        std::thread::sleep(duration);
        kill(daemon, Signal::SIGCONT).unwrap();
    };
    std::thread::scope(|scope| {
        let (arguments, socket) = (
            ["swarm", "join", "--token", token.trim(), &manager],
            lab.socket(2),
        );
        let join = scope.spawn(move || meshctl_stdin(&socket, &arguments, ""));
        // The daemon loads the eBPF programs while it opens the session.
        lab.wait("the session to open", || {
            String::from_utf8_lossy(&lab.log(2)[log_start..])
                .contains("session established")
                .then_some(())
        });
        // Exceed the timeout for admission. Then interrupt the BPF verifier repeatedly, because aya retries once.
        pause(LONGER_THAN_ADMISSION);
        for _ in 0..12 {
            pause(Duration::from_millis(5));
            std::thread::sleep(Duration::from_millis(40));
        }
        join.join().unwrap().ok();
    });
}
