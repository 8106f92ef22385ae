//! Nodes find out by themselves that another is lost, and that one is not. How soon is told, and judged by nobody.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::failover::Raised;
use crate::harness::{Lab, count, number};
use crate::ingress::{on, task_ids};
use crate::names::addresses;
use crate::traffic::{LIMIT, met, paced, request, whoami};

/// Three nodes with a task each, which have probed one another.
fn lab(name: &str) -> Lab {
    let lab = Lab::up(name, 3);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let web =
        ["--name", "web", "--mode", "global", "--network", "app", "-p", "8080:80", "--restart-delay", "0s"];
    lab.ctl(&[&["service", "create"], &web[..], &["mesh/whoami:1"]].concat()).ok();
    wait_whole(&lab);
    lab
}

/// Waits until n2 sends to all, and then for some rounds of probes.
fn wait_whole(lab: &Lab) {
    lab.wait("three tasks to answer through n2", || {
        let answers = lab.client(|| (0..30).map(|_| whoami(on(2, 8080)).ok()).collect::<Option<Vec<_>>>())?;
        answers.iter().any(|answer| answer["node"] == "n3").then_some(())
    });
    let answered = || lab.api(3, "/mesh/v1/counters")["Paths"]["probe"]["Packets"].as_u64().unwrap_or(0);
    let before = answered();
    lab.wait("n3 to answer probes", || (answered() > before + 10).then_some(()));
}

/// How many tasks the name has for a task on n2.
fn named(lab: &Lab, task: &str) -> usize {
    lab.inside_task(2, task, || addresses("tasks.web").len())
}

fn task_on_n2(lab: &Lab) -> String {
    lab.running("web").into_iter().find(|task| task.node == 2).unwrap().id
}

fn wait_n3_down(lab: &Lab) {
    lab.wait("n3 to be down", || {
        let is_down = |node| number(node) == 3 && node["Status"]["State"] == "down";
        lab.api(1, "/nodes").as_array().unwrap().iter().any(is_down).then_some(())
    });
    lab.wait_converged();
}

/// Loses n3 under 1,000 connections a second; gives the time until n2 knew.
fn lose_n3(lab: &Lab, fault: &str, task: &str) -> Duration {
    let stop = AtomicBool::new(false);
    let connect = |_| {
        // Those to n3 hold up no others.
        let _ = TcpStream::connect_timeout(&SocketAddr::V4(on(2, 8080)), Duration::from_millis(2));
        Ok(Duration::ZERO)
    };
    thread::scope(|scope| {
        let _stopped = Raised(&stop);
        scope.spawn(|| lab.client(|| paced(1000, &stop, connect)));
        // A crash begins with the cable and goes on for long; an isolation is the last that its command does.
        let faulting = scope.spawn(|| lab.fault(&[fault, "n3"]));
        if fault == "isolate" {
            faulting.join().unwrap();
        }
        let begun = Instant::now();
        // The balancers are changed before the names.
        lab.wait("n3 to leave the names of n2", || (named(lab, task) == 2).then_some(()));
        let took = begun.elapsed();
        assert_eq!(lab.client(|| met(60, || whoami(on(2, 8080)))).len(), 2);
        took
    })
}

#[test]
fn a_lost_node_leaves_balancers_and_names_without_any_manager() {
    let lab = lab("lost");
    let task = task_on_n2(&lab);
    for (fault, mend) in [("isolate", &["heal"][..]), ("crash", &["start", "n3"])] {
        let round = |number: usize| {
            let headless = number.is_multiple_of(2);
            if headless {
                lab.fault(&["stop", "n1"]);
            }
            let took = lose_n3(&lab, fault, &task);
            if headless {
                lab.fault(&["start", "n1"]);
            }
            lab.fault(mend);
            wait_whole(&lab);
            took
        };
        let took = (0..count(1, 20)).map(round).max().unwrap();
        println!("{fault}: out of balancers and names after {took:?} at most");
    }
}

#[test]
fn a_node_whose_daemon_is_silent_serves_on_and_a_dead_ones_connections_are_reset() {
    let lab = lab("silent");
    let (tasks, task, to) = (task_ids(&lab, "web"), task_on_n2(&lab), on(2, 8080));
    for fault in ["stop", "kill"] {
        if fault == "kill" {
            lab.fault(&["start", "n3"]);
        }
        lab.fault(&[fault, "n3"]);
        wait_n3_down(&lab);
        assert_eq!(
            (lab.client(|| met(60, || whoami(to))), named(&lab, &task)),
            (tasks.clone(), 3),
            "{fault}"
        );
    }
    let open: Vec<TcpStream> = lab.client(|| (0..60).map(|_| TcpStream::connect(to).unwrap()).collect());
    lab.fault(&["isolate", "n3"]);
    lab.wait("n3 to leave the names of n2", || (named(&lab, &task) == 2).then_some(()));
    let ask = |mut stream: TcpStream| {
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        Some(request(&mut stream, to, "/").err()?.kind())
    };
    let failures: Vec<ErrorKind> = open.into_iter().filter_map(ask).collect();
    let is_reset = |kind: &ErrorKind| matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    assert!((1..60).contains(&failures.len()) && failures.iter().all(is_reset), "{failures:?}");
}

#[test]
fn busy_processors_lose_no_node() {
    let lab = lab("busy");
    let (task, stop) = (task_on_n2(&lab), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stopped = Raised(&stop);
        for _ in 0..8 * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let until = Instant::now() + Duration::from_secs(count(3, 30) as u64);
        while Instant::now() < until {
            assert_eq!(named(&lab, &task), 3);
        }
    });
}
