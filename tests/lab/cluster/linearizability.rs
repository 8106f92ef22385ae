//! Checks that the API is linearizable while managers are partitioned, killed and paused.
//!
//! Each register is a config whose label holds a value. Clients read a register, or update it with the version that
//! they last read, which is a compare-and-set. stateright's checker then searches each register's history for a
//! sequential order. Its search is exponential, so the clients move on to a new register after a few operations.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use crate::support::call::{Outcome, call};
use crate::support::harness::{Lab, TIMEOUT, count};
use crate::support::nodes::{leader, managers_ready};
use crate::support::threads::StopOnDrop;

const MANAGERS: u8 = 3;
const CLIENTS: usize = 4;
/// Number of completed operations after which the clients switch to the next register. The clients also switch after an
/// update with an unknown outcome, because each such update multiplies the checker's search space.
const OPERATIONS_PER_REGISTER: usize = 12;
/// Number of completed operations during each fault, and after each recovery.
const OPERATIONS_PER_PHASE: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The sequential specification of a register, against which the histories are checked. Each update writes a unique
/// value, so comparing values is equivalent to comparing versions.
#[derive(Debug, Clone, Default)]
struct Register(usize);

#[derive(Debug, Clone, Copy)]
enum Operation {
    Read,
    CompareAndSet { expected: usize, new: usize },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Value(usize),
    Updated,
    OutOfSequence,
}

impl SequentialSpec for Register {
    type Op = Operation;
    type Ret = Response;

    fn invoke(&mut self, operation: &Operation) -> Response {
        match *operation {
            Operation::Read => Response::Value(self.0),
            Operation::CompareAndSet { expected, new } if expected == self.0 => {
                self.0 = new;
                Response::Updated
            }
            Operation::CompareAndSet { .. } => Response::OutOfSequence,
        }
    }
}

/// An API request and its outcome. The start and end times come from a logical clock that all clients share.
#[derive(Debug, Clone, Copy)]
struct Call {
    client: usize,
    operation: Operation,
    start: usize,
    /// The end time and the response. `None` for an update that may or may not have taken effect.
    end: Option<(usize, Response)>,
}

fn is_linearizable(calls: &[Call]) -> bool {
    let starts = calls.iter().map(|call| (call.start, (call, None)));
    let ends = calls
        .iter()
        .filter_map(|call| call.end.map(|(time, response)| (time, (call, Some(response)))));
    let mut tester = LinearizabilityTester::new(Register::default());
    for (call, response) in starts.chain(ends).collect::<BTreeMap<_, _>>().into_values() {
        // The checker allows only one pending call per thread, so give each call with an unknown outcome its own thread
        // ID.
        let thread = if call.end.is_some() {
            call.client
        } else {
            CLIENTS + call.start
        };
        match response {
            None => tester.on_invoke(thread, call.operation).unwrap(),
            Some(response) => tester.on_return(thread, response).unwrap(),
        };
    }
    tester.is_consistent()
}

#[derive(Default)]
struct Recorder {
    clock: AtomicUsize,
    completed: AtomicUsize,
    current_register: AtomicUsize,
    registers: Mutex<BTreeMap<usize, Vec<Call>>>,
    /// Whether the clients simulate stale reads by recording the result of their previous read. This tests that the
    /// checker detects violations.
    plants_stale_reads: AtomicBool,
}

impl Recorder {
    fn tick(&self) -> usize {
        self.clock.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Sends random requests to random managers until `stop` is set.
    fn run_client(&self, client: usize, sockets: &[PathBuf], stop: &AtomicBool) {
        // The register, value and version of this client's last read.
        let mut seen: Option<(usize, usize, u64)> = None;
        while !stop.load(Ordering::Relaxed) {
            let register = self.current_register.load(Ordering::SeqCst);
            let (socket, name) = (
                &sockets[rand::random_range(0..sockets.len())],
                format!("r{register}"),
            );
            let spec =
                |value: usize| json!({"Name": name, "Labels": {"value": value.to_string()}, "Data": "eA=="});
            let send = |method, path: &str, body: Option<_>| {
                call(socket, method, path, body.as_ref(), REQUEST_TIMEOUT)
            };
            let (known, start) = (seen.filter(|(read, ..)| *read == register), self.tick());
            let (operation, response) = match known.filter(|_| rand::random()) {
                Some((_, expected, version)) => {
                    let response = match send(
                        "POST",
                        &format!("/configs/{name}/update?version={version}"),
                        Some(spec(start)),
                    ) {
                        Outcome::Response { status: 200, .. } => Some(Response::Updated),
                        Outcome::Response { body, .. } if body.to_string().contains("out of sequence") => {
                            Some(Response::OutOfSequence)
                        }
                        Outcome::Unsent(_) => continue,
                        _ => None,
                    };
                    (Operation::CompareAndSet { expected, new: start }, response)
                }
                None => match send("GET", &format!("/configs/{name}"), None) {
                    Outcome::Response { status: 200, body } => {
                        let value = body["Spec"]["Labels"]["value"].as_str().unwrap().parse().unwrap();
                        seen = Some((register, value, body["Version"]["Index"].as_u64().unwrap()));
                        let stale = known.filter(|_| self.plants_stale_reads.load(Ordering::Relaxed));
                        (
                            Operation::Read,
                            Some(Response::Value(stale.map_or(value, |(_, value, _)| value))),
                        )
                    }
                    // A register that does not exist yet counts as having its initial value.
                    Outcome::Response { status: 404, .. } => {
                        drop(send("POST", "/configs/create", Some(spec(0))));
                        (Operation::Read, Some(Response::Value(0)))
                    }
                    _ => {
                        thread::sleep(Duration::from_millis(10));
                        continue;
                    }
                },
            };
            let end = response.map(|response| (self.tick(), response));
            let mut registers = self.registers.lock().unwrap();
            let calls = registers.entry(register).or_default();
            calls.push(Call {
                client,
                operation,
                start,
                end,
            });
            if end.is_none() || calls.len() >= OPERATIONS_PER_REGISTER {
                self.current_register.fetch_max(register + 1, Ordering::SeqCst);
            }
            self.completed
                .fetch_add(usize::from(end.is_some()), Ordering::SeqCst);
        }
    }

    /// Runs the clients during `steps`, and returns the history of the first register that is not linearizable.
    fn violation(&self, lab: &Lab, steps: impl FnOnce()) -> Option<Vec<Call>> {
        let (stop, sockets) = (&AtomicBool::new(false), &lab.sockets(1..=MANAGERS));
        thread::scope(|scope| {
            let _stop = StopOnDrop(stop);
            for client in 0..CLIENTS {
                scope.spawn(move || self.run_client(client, sockets, stop));
            }
            steps();
        });
        // Switch to an unused register, so that the next call of this function starts with an empty history.
        self.current_register.fetch_add(1, Ordering::SeqCst);
        let registers = std::mem::take(&mut *self.registers.lock().unwrap());
        let calls = || registers.values().flatten();
        let updates = calls()
            .filter(|call| matches!(call.end, Some((_, Response::Updated))))
            .count();
        let unknown = calls().filter(|call| call.end.is_none()).count();
        println!(
            "{} operations, {updates} successful updates, {unknown} unknown outcomes",
            calls().count()
        );
        assert!(updates > 0);
        registers.into_values().find(|calls| !is_linearizable(calls))
    }

    fn wait_for_phase(&self, lab: &Lab) {
        let wanted = self.completed.load(Ordering::SeqCst) + OPERATIONS_PER_PHASE;
        let is_done = || (self.completed.load(Ordering::SeqCst) >= wanted).then_some(());
        lab.wait_up_to(6 * TIMEOUT, "more operations", is_done);
    }
}

/// Under `make test-full`, this test checks at least 10,000 operations.
#[test]
fn api_is_linearizable_under_partitions_kills_and_pauses() {
    let (lab, recorder) = (
        Lab::with_managers("linear", MANAGERS, MANAGERS),
        Recorder::default(),
    );
    let violation = recorder.violation(&lab, || {
        for (round, fault) in ["isolate", "kill", "stop", "partition"]
            .into_iter()
            .cycle()
            .enumerate()
        {
            if round >= 4 && recorder.completed.load(Ordering::SeqCst) >= count(0, 10_000) {
                break;
            }
            let leader = leader(&lab);
            let [victim, follower] = [leader, leader % MANAGERS + 1].map(|node| format!("n{node}"));
            lab.fault(&[fault, &victim, &follower][..if fault == "partition" { 3 } else { 2 }]);
            recorder.wait_for_phase(&lab);
            lab.fault(&if matches!(fault, "kill" | "stop") {
                vec!["start", &victim]
            } else {
                vec!["heal"]
            });
            lab.wait("the managers to be ready", || {
                managers_ready(&lab, MANAGERS).then_some(())
            });
            recorder.wait_for_phase(&lab);
        }
    });
    assert!(violation.is_none(), "{violation:#?}");

    recorder.plants_stale_reads.store(true, Ordering::Relaxed);
    let violation = recorder.violation(&lab, || (0..4).for_each(|_| recorder.wait_for_phase(&lab)));
    assert!(
        violation.is_some(),
        "the checker should detect the planted stale reads"
    );
}
