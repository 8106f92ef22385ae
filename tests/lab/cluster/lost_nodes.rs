//! Tests the liveness probes with which nodes detect each other's failures without a manager. Detection times are
//! printed but not checked.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, count, number};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{IO_TIMEOUT, paced, request, responders, whoami};

/// Starts three nodes with one task each, and waits until the nodes are exchanging liveness probes.
fn lab(name: &str) -> Lab {
    let lab = Lab::up(name, 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let web = [
        "--name",
        "web",
        "--mode",
        "global",
        "--network",
        "app",
        "-p",
        "8080:80",
        "--restart-delay",
        "0s",
    ];
    lab.ctl(&[&["service", "create"], &web[..], &["mesh/whoami:1"]].concat())
        .ok();
    wait_for_probes(&lab);
    lab
}

/// Waits until node `n2` routes requests to every node. Then waits until the number of liveness probes that `n3` has
/// replied to has grown by more than ten.
fn wait_for_probes(lab: &Lab) {
    // A path check that reaches a peer before it knows n2 makes n2 avoid that peer until the next check.
    lab.wait("n2 to check both paths", || {
        let paths = lab.api(2, "/mesh/v1/paths");
        (0..2)
            .all(|peer| paths[peer]["RoundTrip"].as_u64() > Some(0))
            .then_some(())
    });
    lab.wait("n2 to route requests to every node", || {
        let answers = lab.client(|| {
            (0..30)
                .map(|_| whoami(on(2, 8080)).ok())
                .collect::<Option<Vec<_>>>()
        })?;
        ["n1", "n2", "n3"]
            .iter()
            .all(|node| answers.iter().any(|answer| answer["node"] == *node))
            .then_some(())
    });
    if lab.api(2, "/mesh/v1/paths")[0]["EncryptsAll"] == true {
        // The probes travel inside the tunnel, and `n3` would get no requests unless it had replied to them.
        return;
    }
    let answered = || {
        lab.api(3, "/mesh/v1/counters")["Paths"]["probe"]["Packets"]
            .as_u64()
            .unwrap_or(0)
    };
    let before = answered();
    lab.wait("n3 to reply to probes", || {
        (answered() > before + 10).then_some(())
    });
}

/// Resolves the DNS name `tasks.web` inside `task` and returns the number of addresses. The task must run on node `n2`.
fn resolved_tasks(lab: &Lab, task: &str) -> usize {
    lab.inside_task(2, task, || addresses("tasks.web").len())
}

fn task_on_n2(lab: &Lab) -> String {
    lab.running("web")
        .into_iter()
        .find(|task| task.node == 2)
        .unwrap()
        .id
}

fn wait_n3_down(lab: &Lab) {
    lab.wait("n3 to be down", || {
        let is_down = |node| number(node) == 3 && node["Status"]["State"] == "down";
        lab.api(1, "/nodes")
            .as_array()
            .unwrap()
            .iter()
            .any(is_down)
            .then_some(())
    });
    lab.wait_converged();
}

/// Crashes or isolates node `n3`, as `fault` specifies. Meanwhile, a client opens 1,000 connections per second to node
/// `n2`. Returns the time that `n2` takes to remove the failed node's task from DNS.
fn lose_n3(lab: &Lab, fault: &str, task: &str) -> Duration {
    lab.wait("n2 to list every task in DNS", || {
        (resolved_tasks(lab, task) == 3).then_some(())
    });
    let stop = AtomicBool::new(false);
    let connect = |_| {
        // Use a short timeout, so that a connection routed to the failed node n3 does not delay the following
        // connections.
        let _ = TcpStream::connect_timeout(&SocketAddr::V4(on(2, 8080)), Duration::from_millis(2));
        Ok(Duration::ZERO)
    };
    thread::scope(|scope| {
        let _stopped = StopOnDrop(&stop);
        scope.spawn(|| lab.client(|| paced(1000, &stop, connect)));
        // Inject the fault. The timer must start when node `n3` loses its network link. A `crash` cuts the link
        // immediately. An `isolate` cuts the link in its last step, so wait for that command to finish.
        let faulting = scope.spawn(|| lab.fault(&[fault, "n3"]));
        if fault == "isolate" {
            faulting.join().unwrap();
        }
        let begun = Instant::now();
        // Wait until the failed node's task disappears from DNS. By then, `n2` has also removed the task from its load
        // balancer, because a node updates its load balancer before its DNS records.
        lab.wait("n2 to remove n3's task from DNS", || {
            (resolved_tasks(lab, task) == 2).then_some(())
        });
        let took = begun.elapsed();
        assert_eq!(lab.client(|| responders(60, || whoami(on(2, 8080)))).len(), 2);
        took
    })
}

#[test]
fn backends_on_failed_node_are_removed_even_if_manager_is_down() {
    let lab = lab("lost");
    let task = task_on_n2(&lab);
    for (fault, recovery) in [("isolate", &["heal"][..]), ("crash", &["start", "n3"])] {
        let round = |number: usize| {
            let headless = number.is_multiple_of(2);
            if headless {
                lab.fault(&["stop", "n1"]);
            }
            let took = lose_n3(&lab, fault, &task);
            if headless {
                lab.fault(&["start", "n1"]);
            }
            lab.fault(recovery);
            wait_for_probes(&lab);
            took
        };
        let took = (0..count(1, 5)).map(round).max().unwrap();
        println!("{fault}: removed from load balancers and DNS within {took:?}");
    }
}

#[test]
#[ignore = "slow"]
fn tasks_receive_traffic_while_meshd_is_down_unless_node_is_isolated() {
    let lab = lab("silent");
    let (tasks, task, to) = (task_ids(&lab, "web"), task_on_n2(&lab), on(2, 8080));
    for fault in ["stop", "kill"] {
        if fault == "kill" {
            lab.fault(&["start", "n3"]);
        }
        lab.fault(&[fault, "n3"]);
        wait_n3_down(&lab);
        assert_eq!(
            (
                lab.client(|| responders(60, || whoami(to))),
                resolved_tasks(&lab, &task)
            ),
            (tasks.clone(), 3),
            "{fault}"
        );
    }
    let open: Vec<TcpStream> = lab.client(|| (0..60).map(|_| TcpStream::connect(to).unwrap()).collect());
    lab.fault(&["isolate", "n3"]);
    lab.wait("n2 to remove n3's task from DNS", || {
        (resolved_tasks(&lab, &task) == 2).then_some(())
    });
    let failure = |mut stream: TcpStream| {
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        Some(request(&mut stream, to, "/").err()?.kind())
    };
    let failures: Vec<ErrorKind> = open.into_iter().filter_map(failure).collect();
    let is_reset = |kind: &ErrorKind| matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    assert!(
        (1..60).contains(&failures.len()) && failures.iter().all(is_reset),
        "{failures:?}"
    );
}

#[test]
#[ignore = "slow"]
fn cpu_saturation_causes_no_false_node_failure() {
    let lab = lab("busy");
    let (task, stop) = (task_on_n2(&lab), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stopped = StopOnDrop(&stop);
        for _ in 0..8 * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let until = Instant::now() + Duration::from_secs(count(3, 30) as u64);
        while Instant::now() < until {
            assert_eq!(resolved_tasks(&lab, &task), 3);
        }
    });
}
