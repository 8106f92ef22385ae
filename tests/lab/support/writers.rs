//! API clients for the failover tests. They retry writes on the next manager after an error or timeout, and record
//! which writes were acknowledged.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::call::{Outcome, call};

/// Timeout of one request, after which the client tries the next manager.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time without a successful write after which the test fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before a retry, which keeps failing clients from using up the CPU.
const BACK_OFF: Duration = Duration::from_millis(20);

/// Pause after a counter update, as a multiple of the update's duration. The pause adapts the load to the machine.
/// Otherwise, requests queue for longer than [`ATTEMPT_TIMEOUT`] on a slow machine, which counts as an outage.
const THINK_TIME_FACTOR: u32 = 4;

/// The start and end time of an acknowledged write.
#[derive(Debug, Clone, Copy)]
struct Ack {
    begun: Instant,
    ended: Instant,
}

/// The acknowledged writes of all clients.
#[derive(Debug, Default)]
pub struct Timeline {
    acks: Mutex<Vec<Ack>>,
    grown: Condvar,
}

impl Timeline {
    fn note(&self, begun: Instant) {
        self.acks.lock().unwrap().push(Ack {
            begun,
            ended: Instant::now(),
        });
        self.grown.notify_all();
    }

    /// Waits until `count` more writes are acknowledged. Returns `false` on timeout.
    pub fn wait_for_more(&self, count: usize) -> bool {
        let acks = self.acks.lock().unwrap();
        let wanted = acks.len() + count;
        !self
            .grown
            .wait_timeout_while(acks, RETRY_TIMEOUT, |acks| acks.len() < wanted)
            .unwrap()
            .1
            .timed_out()
    }

    /// Returns how long a fault interrupted writes, or `None` if writes do not resume in time.
    ///
    /// `fault` holds the start and end time of the command that injected the fault. The result is the longest gap
    /// between two acknowledgements in the period around that command. The period begins with the last acknowledgement
    /// before the command. It ends when a write that started after the command is first acknowledged.
    pub fn outage(&self, fault: (Instant, Instant)) -> Option<Duration> {
        let acks = self.acks.lock().unwrap();
        let (acks, waited) = self
            .grown
            .wait_timeout_while(acks, RETRY_TIMEOUT, |acks| longest_gap(acks, fault).is_none())
            .unwrap();
        if waited.timed_out() {
            None
        } else {
            longest_gap(&acks, fault)
        }
    }
}

fn longest_gap(acks: &[Ack], (start, done): (Instant, Instant)) -> Option<Duration> {
    let first_after = acks
        .iter()
        .filter(|ack| ack.begun > done)
        .map(|ack| ack.ended)
        .min()?;
    let last_before = acks
        .iter()
        .map(|ack| ack.ended)
        .filter(|ended| *ended <= start)
        .max()
        .unwrap_or(start);
    let mut moments: Vec<Instant> = acks
        .iter()
        .map(|ack| ack.ended)
        .filter(|at| (last_before..=first_after).contains(at))
        .collect();
    moments.push(last_before);
    moments.sort();
    moments.windows(2).map(|pair| pair[1] - pair[0]).max()
}

/// The API socket paths of all managers, and the index of the socket that a client currently uses.
struct Managers<'a> {
    sockets: &'a [PathBuf],
    at: usize,
}

impl Managers<'_> {
    fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Outcome {
        call(
            &self.sockets[self.at % self.sockets.len()],
            method,
            path,
            body,
            ATTEMPT_TIMEOUT,
        )
    }

    fn next(&mut self) {
        self.at += 1;
        thread::sleep(BACK_OFF);
    }
}

/// Creates up to `rate` services per second until `stop` is set, and returns their names. Each request is retried until
/// it succeeds or the service is found to exist. Every twentieth service has one replica, and the others have none.
pub fn create(
    writer: usize,
    rate: u32,
    sockets: &[PathBuf],
    acks: &Timeline,
    stop: &AtomicBool,
) -> Vec<String> {
    let mut managers = Managers { sockets, at: writer };
    let (start, mut names) = (Instant::now(), Vec::new());
    for number in 0u32.. {
        let due = start + Duration::from_secs(1) / rate * number;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("w{writer}-{number}");
        create_one(&mut managers, &name, u32::from(number % 20 == 10), acks);
        names.push(name);
    }
    names
}

fn create_one(managers: &mut Managers<'_>, name: &str, replicas: u32, acks: &Timeline) {
    let spec = json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    let (deadline, mut may_exist) = (Instant::now() + RETRY_TIMEOUT, false);
    loop {
        let begun = Instant::now();
        match managers.send("POST", "/services/create", Some(&spec)) {
            Outcome::Response { status: 201, .. } => {
                acks.note(begun);
                // Pause to avoid overloading a slow machine. A longer pause could add to the measured outage.
                return thread::sleep(begun.elapsed());
            }
            Outcome::Response { status: 409, body } => {
                assert!(
                    may_exist,
                    "{name} already exists, but no earlier attempt can have created it: {body}"
                );
                return acks.note(begun);
            }
            Outcome::Response { status: 500.., .. } | Outcome::Unknown(_) => may_exist = true,
            Outcome::Unsent(_) => {}
            unexpected @ Outcome::Response { .. } => panic!("{name}: {unexpected:?}"),
        }
        assert!(
            Instant::now() < deadline,
            "{name} was not created in {RETRY_TIMEOUT:?}"
        );
        managers.next();
    }
}

/// The number of attempts to increment the shared test counter, by outcome.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    pub acknowledged: u64,
    pub unknown: u64,
    /// Updates rejected because another client changed the counter first.
    pub refused: u64,
}

impl std::iter::Sum for Count {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |one, other| Self {
            acknowledged: one.acknowledged + other.acknowledged,
            unknown: one.unknown + other.unknown,
            refused: one.refused + other.refused,
        })
    }
}

/// The service label that stores the counter.
const LABEL: &str = "count";

/// Increments a counter stored in a label of `service`, using compare-and-set, up to `rate` times per second until
/// `stop` is set. Asserts that no read returns a lower value than this client has already read or written.
pub fn count_up(client: usize, rate: u32, sockets: &[PathBuf], service: &str, stop: &AtomicBool) -> Count {
    let mut managers = Managers { sockets, at: client };
    let (mut counts, mut known) = (Count::default(), 0);
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let begun = Instant::now();
        let Outcome::Response {
            status: 200,
            body: found,
        } = managers.send("GET", &format!("/services/{service}"), None)
        else {
            managers.next();
            continue;
        };
        let seen = counter_value(&found);
        assert!(
            seen >= known,
            "stale read: client {client} read {seen} after {known}"
        );
        known = seen;
        let outcome = add_one(&managers, &found, seen);
        thread::sleep(begun.elapsed() * THINK_TIME_FACTOR);
        match outcome {
            Outcome::Response { status: 200, .. } => {
                (counts.acknowledged, known) = (counts.acknowledged + 1, seen + 1);
                due = (due + Duration::from_secs(1) / rate).max(Instant::now());
            }
            Outcome::Response { body, .. } if is_stale(&body) => {
                counts.refused += 1;
                thread::sleep(stagger(client, counts.refused));
            }
            Outcome::Response { status: 500.., .. } | Outcome::Unknown(_) => {
                counts.unknown += 1;
                managers.next();
            }
            Outcome::Unsent(_) => managers.next(),
            unexpected @ Outcome::Response { .. } => panic!("client {client}: {unexpected:?}"),
        }
    }
    counts
}

fn add_one(managers: &Managers<'_>, found: &Value, seen: u64) -> Outcome {
    let mut spec = found["Spec"].clone();
    spec["Labels"][LABEL] = json!((seen + 1).to_string());
    let (id, version) = (found["ID"].as_str().unwrap(), &found["Version"]["Index"]);
    managers.send(
        "POST",
        &format!("/services/{id}/update?version={version}"),
        Some(&spec),
    )
}

/// Returns how long a client waits before retrying an update that conflicted with another client's. The delay differs
/// between clients, so that their retries do not collide again.
fn stagger(client: usize, round: u64) -> Duration {
    Duration::from_millis((17 * u64::try_from(client).unwrap() + 29 * round) % 64)
}

fn is_stale(body: &Value) -> bool {
    body["message"]
        .as_str()
        .is_some_and(|message| message.contains("update out of sequence"))
}

/// Returns the counter value stored in a service's label, or 0 if there is none.
pub fn counter_value(service: &Value) -> u64 {
    service["Spec"]["Labels"][LABEL]
        .as_str()
        .map_or(0, |count| count.parse().unwrap())
}

#[test]
fn longest_pause_between_writes_is_measured_around_time_of_fault() {
    let zero = Instant::now();
    let at = |ms: u64| zero + Duration::from_millis(ms);
    let ack = |begun, ended| Ack {
        begun: at(begun),
        ended: at(ended),
    };
    let fault = (at(100), at(150));
    let mut acks = vec![ack(80, 90), ack(95, 120), ack(130, 140), ack(10, 20)];
    assert_eq!(
        longest_gap(&acks, fault),
        None,
        "no write has started after the fault yet"
    );
    // Add three writes, given by their start and end times in ms. The first starts during the fault, and the others
    // start after it. The longest gap is now 660 ms, because no write ends between 140 ms and 800 ms.
    acks.extend([ack(145, 800), ack(840, 850), ack(900, 5_000)]);
    assert_eq!(longest_gap(&acks, fault), Some(Duration::from_millis(660)));
    let quiet = [ack(600, 700)];
    assert_eq!(
        longest_gap(&quiet, fault),
        Some(Duration::from_millis(600)),
        "without earlier writes, the gap starts at the fault"
    );
}
