//! Tests that Raft messages and heartbeats are not delayed when many tasks start at once and saturate the CPU.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::call::{Outcome, call};
use crate::support::harness::{Lab, TIMEOUT, bin, count, node_name};
use crate::support::metrics::{PORT, value};
use crate::support::nodes::{leader, on};
use crate::support::traffic::get;

const MANAGERS: u8 = 3;

/// Maximum time from killing the leader to the next acknowledged write. Only `make test-full` checks it.
const MAX_FAILOVER: Duration = Duration::from_millis(1500);

/// Timeout for all tasks to start.
const START_TIMEOUT: Duration = Duration::from_mins(15);

/// Under `make test-full`, this test starts 1,000 tasks on 20 nodes. To saturate the CPU, limit the test to two cores,
/// for example with `taskset -c 0,1`.
#[test]
#[ignore = "slow"]
fn starting_many_tasks_causes_no_election_and_no_down_node() {
    let lab = Lab::with_managers("starts", u8::try_from(count(5, 20)).unwrap(), MANAGERS);
    lab.must("network create -d overlay --subnet 10.50.0.0/20 app");
    let before = leadership(&lab);
    let mut events = Command::new(bin().join("meshctl"))
        .args([
            "-H",
            &format!("unix://{}", lab.socket(1).display()),
            "events",
            "--filter",
            "type=node",
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    start_tasks(&lab, count(60, 1_000));
    assert_eq!(
        leadership(&lab),
        before,
        "the Raft terms and leader events should not change"
    );
    assert_eq!(
        events.try_wait().unwrap(),
        None,
        "the event stream should still be open"
    );
    events.kill().unwrap();
    let events = String::from_utf8(events.wait_with_output().unwrap().stdout).unwrap();
    assert!(!events.contains("state.new=down"), "{events}");
    assert_eq!(
        high_priority_threads(lab.daemon(1)),
        ["control", "leader", "raft"].map(String::from).into()
    );

    let failover = kill_leader(&lab);
    println!("failover took {failover:?}");
    let is_long = count(0, 1) == 1;
    assert!(!is_long || failover <= MAX_FAILOVER, "failover took {failover:?}");
}

/// Creates a service and waits until all its tasks are running.
fn start_tasks(lab: &Lab, replicas: usize) {
    let start = Instant::now();
    lab.must(&format!(
        "service create --detach --name web --network app --replicas {replicas} mesh/whoami:1"
    ));
    lab.wait_up_to(START_TIMEOUT, "all tasks to run", || {
        let services = lab.read(1, "/services?status=true")?;
        (services[0]["ServiceStatus"]["RunningTasks"] == replicas).then_some(())
    });
    println!("started {replicas} tasks in {:?}", start.elapsed());
}

/// Returns each manager's Raft term and the number of times that it has lost leadership. A leader that stalls can give
/// up and regain leadership within one term.
fn leadership(lab: &Lab) -> Vec<(f64, usize)> {
    let of_manager = |node| {
        let metrics = lab.wait("the metrics", || {
            lab.client(|| get(on(node, PORT), "/metrics")).ok()
        });
        let losses = String::from_utf8_lossy(&lab.log(node))
            .matches("lost leadership")
            .count();
        (value(&metrics, "mesh_raft_term").unwrap(), losses)
    };
    (1..=MANAGERS).map(of_manager).collect()
}

/// Returns the names of the threads of process `pid` whose nice value is -20.
fn high_priority_threads(pid: i32) -> BTreeSet<String> {
    let name_if_high = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        (fields.split(' ').nth(16)? == "-20").then(|| name.to_owned())
    };
    fs::read_dir(format!("/proc/{pid}/task"))
        .unwrap()
        .flatten()
        .filter_map(name_if_high)
        .collect()
}

/// Kills the leader's meshd and returns the time until another manager acknowledges a write.
fn kill_leader(lab: &Lab) -> Duration {
    let lost = leader(lab);
    let (socket, start) = (lab.socket(lost % MANAGERS + 1), Instant::now());
    lab.fault(&["kill", &node_name(lost).to_string()]);
    let mut attempts = 0;
    lab.wait("a write after the failover", || {
        attempts += 1;
        let config: Value = serde_json::json!({ "Name": format!("after-{attempts}"), "Data": "eA==" });
        let outcome = call(&socket, "POST", "/configs/create", Some(&config), TIMEOUT);
        matches!(outcome, Outcome::Response { status: 201, .. }).then(|| start.elapsed())
    })
}
