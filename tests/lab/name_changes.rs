//! How soon another node's names follow a service's tasks. The time is told and judged by nobody: it is this machine's, too.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use crate::call::{Said, call};
use crate::failover::Raised;
use crate::harness::{Lab, PATIENCE, count};
use crate::names::addresses;

/// Time between two questions: what is told is at most so much too long.
const QUESTIONS: Duration = Duration::from_millis(1);

/// Has the service run so many tasks, without waiting for them.
fn scale(lab: &Lab, replicas: usize) {
    let service = lab.api(1, "/services/web");
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    let mut spec = service["Spec"].clone();
    spec["Mode"]["Replicated"]["Replicas"] = replicas.into();
    let said = call(&lab.socket(1), "POST", &path, Some(&spec), PATIENCE);
    assert!(matches!(said, Said::Answer { status: 200, .. }), "{said:?}");
}

/// When there were so many addresses.
fn seen(changes: &Receiver<(Instant, usize)>, wanted: usize) -> Instant {
    loop {
        let (at, found) =
            changes.recv_timeout(PATIENCE).unwrap_or_else(|_| panic!("never {wanted} addresses"));
        if found == wanted {
            return at;
        }
    }
}

#[test]
fn names_on_other_nodes_follow_a_services_tasks() {
    let lab = Lab::up("follow", 2);
    lab.ctl(&["network", "create", "-d", "overlay", "app"]).ok();
    let create = ["service", "create", "--network", "app", "--name"];
    lab.ctl(&[&create[..], &["web", "--replicas", "3", "mesh/whoami:1"]].concat()).ok();
    lab.ctl(&[&create[..], &["probe", "--mode", "global", "mesh/whoami:1"]].concat()).ok();
    let probe = lab.running("probe").into_iter().find(|task| task.node == 2).unwrap();
    let (told, changes) = mpsc::channel();
    let (lab, probe, stop) = (&lab, &probe, &AtomicBool::new(false));
    let mut took: Vec<Duration> = thread::scope(|scope| {
        let stopped = Raised(stop);
        scope.spawn(move || {
            lab.inside_task(probe.node, &probe.id, || {
                let mut last = 0;
                while !stop.load(Ordering::Relaxed) {
                    let found = addresses("tasks.web").len();
                    if found != last {
                        told.send((Instant::now(), found)).unwrap();
                    }
                    last = found;
                    thread::sleep(QUESTIONS);
                }
            });
        });
        seen(&changes, 3);
        let rounds = (0..count(10, 200)).map(|_| {
            let begun = Instant::now();
            scale(lab, 2);
            let took = seen(&changes, 2) - begun;
            scale(lab, 3);
            seen(&changes, 3);
            took
        });
        let took = rounds.collect();
        drop(stopped);
        took
    });
    took.sort();
    let at = |percent: usize| took[(took.len() * percent / 100).min(took.len() - 1)];
    println!("names followed after {:?}, {:?} at p99", at(50), at(99));
}
