//! Measures how quickly DNS on another node reflects changes to a service's tasks. The time depends on the machine, so
//! it is printed but not checked.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::call::{Outcome, call};
use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, TIMEOUT, count};
use crate::support::threads::StopOnDrop;

/// Interval between DNS queries, which is the resolution of the measurement.
const QUERY_INTERVAL: Duration = Duration::from_millis(1);

/// Sets the number of replicas of `web` without waiting for convergence.
fn scale(lab: &Lab, replicas: usize) {
    let service = lab.api(1, "/services/web");
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    let mut spec = service["Spec"].clone();
    spec["Mode"]["Replicated"]["Replicas"] = replicas.into();
    let outcome = call(&lab.socket(1), "POST", &path, Some(&spec), TIMEOUT);
    assert!(
        matches!(outcome, Outcome::Response { status: 200, .. }),
        "{outcome:?}"
    );
}

/// Waits until the channel `changes` reports a DNS answer that contains exactly `wanted` addresses. Returns the time of
/// that answer.
fn wait_for_addresses(changes: &Receiver<(Instant, usize)>, wanted: usize) -> Instant {
    loop {
        let (at, found) = changes
            .recv_timeout(TIMEOUT)
            .unwrap_or_else(|_| panic!("timed out waiting for {wanted} addresses"));
        if found == wanted {
            return at;
        }
    }
}

#[test]
fn dns_answers_on_other_nodes_change_when_service_is_scaled() {
    let lab = Lab::up("follow", 2);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(&[&create[..], &["web", "--replicas", "3", "mesh/whoami:1"]].concat())
        .ok();
    lab.ctl(&[&create[..], &["probe", "--mode", "global", "mesh/whoami:1"]].concat())
        .ok();
    let probe = lab
        .running("probe")
        .into_iter()
        .find(|task| task.node == 2)
        .unwrap();
    let (sender, changes) = mpsc::channel();
    let (lab, probe, stop) = (&lab, &probe, &AtomicBool::new(false));
    let mut took: Vec<Duration> = thread::scope(|scope| {
        let stopped = StopOnDrop(stop);
        scope.spawn(move || {
            lab.inside_task(probe.node, &probe.id, || {
                let mut last = 0;
                while !stop.load(Ordering::Relaxed) {
                    let found = addresses("tasks.web").len();
                    if found != last {
                        sender.send((Instant::now(), found)).unwrap();
                    }
                    last = found;
                    thread::sleep(QUERY_INTERVAL);
                }
            });
        });
        wait_for_addresses(&changes, 3);
        let rounds = (0..count(10, 200)).map(|_| {
            let begun = Instant::now();
            scale(lab, 2);
            let took = wait_for_addresses(&changes, 2) - begun;
            scale(lab, 3);
            wait_for_addresses(&changes, 3);
            took
        });
        let took = rounds.collect();
        drop(stopped);
        took
    });
    took.sort();
    let at = |percent: usize| took[(took.len() * percent / 100).min(took.len() - 1)];
    println!("DNS update latency: p50 {:?}, p99 {:?}", at(50), at(99));
}
