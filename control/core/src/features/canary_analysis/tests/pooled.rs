//! Simulates callers that keep their connections, and faults other than 5xx responses.

use super::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Reply {
    Good,
    Slow,
    NotFound,
    Error,
    /// No response. The caller gives up and reconnects.
    Hang,
}

#[derive(Clone, Copy, Default)]
struct Connection {
    version: u64,
    requests_left: u64,
    has_failed: bool,
}

/// A caller that sends 200 requests per second.
struct Pool {
    connections: Vec<Connection>,
    /// The number of requests after which the caller replaces a connection.
    reuse: u64,
    slow: Counts,
}

/// The number of connections, and the requests on each. nginx sends 1,000 by default.
const POOLS: [(usize, u64); 4] = [(1, 1), (8, 100), (1, 1000), (8, 1000)];

impl Pool {
    fn new((connections, reuse): (usize, u64)) -> Self {
        Self {
            connections: vec![Connection::default(); connections],
            reuse,
            slow: latency(50),
        }
    }

    /// Sends one round of requests. `reply` is given the index of the connection and its version.
    fn send(&mut self, release: &mut Release, reply: impl Fn(&mut Release, usize, u64) -> Reply) {
        let is_open = !release.analysis.is_withdrawn();
        for (_, index) in (0..200 / ROUNDS).zip((0..self.connections.len()).cycle()) {
            let connection = &mut self.connections[index];
            let opens = connection.requests_left == 0 || (connection.version == NEW && !is_open);
            if opens {
                // The old version has served the caller before the canary starts.
                let version = if is_open && release.rounds != 0 && release.chance(0.25) {
                    NEW
                } else {
                    OLD
                };
                *connection = Connection {
                    version,
                    requests_left: self.reuse,
                    has_failed: false,
                };
            }
            connection.requests_left -= 1;
            let reply = reply(release, index, connection.version);
            let counts = release.totals.entry(("proxy", connection.version)).or_default();
            counts.opened += u64::from(opens);
            if matches!(reply, Reply::Error | Reply::Hang) && !connection.has_failed {
                (counts.failed_connections, connection.has_failed) = (counts.failed_connections + 1, true);
            }
            let class = match reply {
                Reply::Good | Reply::Slow => 1,
                Reply::NotFound => 3,
                Reply::Error => 4,
                Reply::Hang => {
                    (counts.abandoned, connection.requests_left) = (counts.abandoned + 1, 0);
                    continue;
                }
            };
            counts.responses[class] += 1;
            counts.add(if reply == Reply::Slow {
                &self.slow
            } else {
                &release.usual_latency
            });
        }
    }
}

#[test]
fn bad_release_leaves_the_traffic_of_every_kind_of_caller() {
    for (fault, rate) in [
        (Reply::Error, 0.2),
        (Reply::NotFound, 1.0),
        (Reply::Hang, 0.5),
        (Reply::Slow, 1.0),
    ] {
        for (seed, shape) in (0..20).zip(POOLS.into_iter().cycle()) {
            let (mut release, mut pool) = (Release::new(seed), Pool::new(shape));
            release.run(600, |release| {
                pool.send(release, |it, _, version| {
                    if version == NEW && it.chance(rate) {
                        fault
                    } else {
                        Reply::Good
                    }
                });
            });
            assert!(
                release.analysis.is_withdrawn(),
                "{fault:?}, {shape:?}, seed {seed}: {}",
                release.analysis
            );
        }
    }
}

#[test]
fn good_release_survives_pools_error_bursts_scanners_and_a_slow_start() {
    let mut held = 0;
    for (seed, shape) in seeds(200).zip(POOLS.into_iter().cycle()) {
        let (mut release, mut pool) = (Release::new(seed), Pool::new(shape));
        let (start, length) = (
            release.random.below(60 * ROUNDS),
            release.random.below(10 * ROUNDS),
        );
        let reply = |release: &mut Release, connection, version| match seed / 4 % 4 {
            0 if (start..start + length).contains(&release.rounds) && release.chance(0.5) => Reply::Error,
            1 if connection == 0 && release.chance(0.5) => Reply::NotFound,
            2 if version == NEW && release.rounds < MONITOR.as_secs() * ROUNDS => Reply::Slow,
            _ if release.chance(0.001) => Reply::Error,
            _ => Reply::Good,
        };
        let verdict = release.run(600, |release| pool.send(release, reply));
        assert_ne!(
            verdict,
            Verdict::Failed,
            "{shape:?}, seed {seed}: {}",
            release.analysis
        );
        held += u64::from(verdict != Verdict::Passed);
    }
    println!("{held} of {} good releases were held", seeds(200).end);
    assert!(held <= seeds(200).end / 20);
}

#[test]
fn one_outside_client_among_many_cannot_force_a_rollback() {
    for seed in 0..20 {
        let verdict = Release::new(seed).run(120, |release| {
            release.send("1", 50, [0.0, 1.0]);
            for client in ["2", "3", "4", "5"] {
                release.send(client, 12, [0.001; 2]);
            }
        });
        assert_ne!(verdict, Verdict::Failed, "seed {seed}");
    }
}

#[test]
fn canary_is_held_without_advice_to_wait_if_callers_never_reconnect() {
    let (mut release, mut pool) = (Release::new(0), Pool::new((8, u64::MAX)));
    assert_eq!(
        release.run(60, |it| pool.send(it, |_, _, _| Reply::Good)),
        Verdict::TooLittleTraffic
    );
    assert!(
        release.analysis.to_string().contains("do not reconnect"),
        "{}",
        release.analysis
    );
    assert!(release.analysis.advice().starts_with("Restart the callers"));
}

#[test]
fn latency_is_compared_with_earlier_traffic_if_old_version_is_idle() {
    for (reply, expected) in [
        (Reply::Good, Verdict::Passed),
        (Reply::Slow, Verdict::Inconclusive),
    ] {
        let (mut release, mut pool) = (Release::new(0), Pool::new((1, u64::MAX)));
        pool.send(&mut release, |_, _, _| Reply::Good);
        pool.connections[0].version = NEW;
        let respond = |_: &mut Release, _, version| if version == NEW { reply } else { Reply::Good };
        assert_eq!(release.run(60, |it| pool.send(it, respond)), expected);
        assert_eq!(release.analysis.is_withdrawn(), reply == Reply::Slow);
    }
}

#[test]
fn waiting_requests_withdraw_canary_only_if_corroborated() {
    let clients = ["1", "2", "3", "4"];
    for affected in [1, 2] {
        let mut release = Release::new(0);
        for client in clients.into_iter().take(affected) {
            release.totals.entry((client, NEW)).or_default().waiting = 100;
        }
        let verdict = release.run(60, |release| {
            for client in clients {
                release.send(client, 12, [0.0; 2]);
            }
        });
        assert_ne!(verdict, Verdict::Passed);
        assert_eq!(release.analysis.is_withdrawn(), affected == 2);
    }
}

#[test]
fn held_canary_is_rolled_back_if_it_fails_after_callers_reconnect() {
    let (mut release, mut pool) = (Release::new(0), Pool::new((8, u64::MAX)));
    assert_eq!(
        release.run(120, |it| pool.send(it, |_, _, _| Reply::Good)),
        Verdict::TooLittleTraffic
    );
    pool.connections[0].version = NEW;
    let reply = |it: &mut Release, _, version| {
        if version == NEW && it.chance(0.2) {
            Reply::Error
        } else {
            Reply::Good
        }
    };
    assert_eq!(
        release.run(180, |it| pool.send(it, reply)),
        Verdict::Failed,
        "{}",
        release.analysis
    );
}

#[test]
fn spoofed_syns_do_not_change_the_verdict() {
    for (flooded, rate, expected) in [(NEW, 0.0, Verdict::Passed), (OLD, 0.2, Verdict::Failed)] {
        let verdict = Release::new(0).run(120, |release| {
            for client in ["1", "2", "3", "4"] {
                release.send(client, 12, [0.0, rate]);
                release.totals.entry((client, flooded)).or_default().unanswered += 30;
            }
        });
        assert_eq!(verdict, expected);
    }
}

#[test]
fn one_outside_client_cannot_hide_the_failures_of_others() {
    let verdict = Release::new(0).run(120, |release| {
        release.send("1", 100, [0.5, 0.0]);
        release.send("2", 25, [0.0, 0.2]);
    });
    assert_ne!(verdict, Verdict::Passed);
}
