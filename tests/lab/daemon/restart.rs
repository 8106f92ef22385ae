//! Tests that killing or restarting meshd interrupts neither tasks nor traffic.

use std::io::Read;
use std::net::{SocketAddrV4, TcpStream};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::harness::{Lab, count, node_name};
use crate::support::nodes::on;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{Load, assert_no_failures, load};

/// Time for which the clients run before each restart.
const LOAD_BEFORE_RESTART: Duration = Duration::from_secs(2);

/// Time for which each meshd is down in the first round.
const LONG_OUTAGE: Duration = Duration::from_millis(1500);

/// Time for which each meshd is down in later rounds.
const SHORT_OUTAGE: Duration = Duration::from_millis(300);

/// Returns the number of times each daemon is restarted.
fn rounds() -> usize {
    count(1, 2)
}

/// Returns the duration of the test's streaming HTTP responses, in seconds. The responses must stay open until all
/// daemon restarts are over.
fn stream_seconds() -> u64 {
    2 + 15 * rounds() as u64
}

/// Requests a streaming HTTP response and returns its size in bytes. `seconds` is the duration of the stream. Fails if
/// the stream ends early.
fn stream(to: SocketAddrV4, seconds: u64) -> std::io::Result<usize> {
    use std::io::Write;
    let mut connection = TcpStream::connect(to)?;
    connection.set_read_timeout(Some(Duration::from_secs(5)))?;
    write!(
        connection,
        "GET /stream?seconds={seconds}&interval=100ms HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n"
    )?;
    let (mut text, start) = (String::new(), Instant::now());
    connection.read_to_string(&mut text)?;
    let is_complete = start.elapsed() >= Duration::from_secs(seconds - 1) && text.ends_with("0\r\n\r\n");
    if is_complete {
        Ok(text.len())
    } else {
        Err(std::io::Error::other(format!(
            "stream ended early, after {:?}",
            start.elapsed()
        )))
    }
}

/// Stops each node's meshd in turn with `fault` and restarts it, while clients send requests and read streaming
/// responses. Asserts that no request fails and no task is replaced.
fn check_restarts(name: &str, fault: &'static str) {
    let lab = Lab::up(name, 3);
    lab.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "6",
        "-p",
        "8080:80",
        "mesh/whoami:1",
    ])
    .ok();
    let before: Vec<_> = lab
        .running("web")
        .into_iter()
        .map(|task| (task.id, task.node, task.pid))
        .collect();
    let targets: Vec<SocketAddrV4> = (1..=3).map(|node| on(node, 8080)).collect();
    let (stop, seconds) = (AtomicBool::new(false), stream_seconds());
    let (lab, stop, targets) = (&lab, &stop, &targets);
    let (loads, streams) = thread::scope(|scope| {
        let stop_guard = StopOnDrop(stop);
        let streams: Vec<_> = targets
            .iter()
            .map(|to| scope.spawn(move || lab.client(|| stream(*to, seconds))))
            .collect();
        let loads: Vec<_> = (0..4)
            .map(|_| scope.spawn(move || lab.client(|| load(targets, 50, stop))))
            .collect();
        for round in 0..rounds() {
            for node in 1..=3 {
                let node = node_name(node).to_string();
                thread::sleep(LOAD_BEFORE_RESTART);
                lab.fault(&[fault, &node]);
                thread::sleep(if round == 0 { LONG_OUTAGE } else { SHORT_OUTAGE });
                lab.fault(&["start", &node]);
            }
        }
        let streams: Vec<_> = streams.into_iter().map(|stream| stream.join().unwrap()).collect();
        drop(stop_guard);
        (
            loads
                .into_iter()
                .map(|load| load.join().unwrap())
                .collect::<Vec<Load>>(),
            streams,
        )
    });
    assert_no_failures(&loads);
    for (to, stream) in targets.iter().zip(streams) {
        assert!(stream.is_ok(), "stream through {to}: {stream:?}");
    }
    let after: Vec<_> = lab.wait("every task to be reported as running", || {
        let now: Vec<_> = lab
            .running("web")
            .into_iter()
            .map(|task| (task.id, task.node, task.pid))
            .collect();
        (now.len() == 6).then_some(now)
    });
    assert_eq!(after, before, "task IDs, nodes and PIDs should be unchanged");
    let history = lab.ctl(&["service", "ps", "-q", "web"]).ok();
    assert_eq!(
        history.lines().count(),
        6,
        "no task should be replaced: {history}"
    );
}

#[test]
fn no_traffic_is_lost_when_daemon_is_restarted_after_sigkill() {
    check_restarts("kill", "kill");
}

#[test]
#[ignore = "slow"]
fn no_traffic_is_lost_when_daemon_is_restarted_after_sigterm() {
    check_restarts("term", "term");
}
