//! Simulates releases with random traffic, and feeds the counters through the [`Analyzer`] as the leader does.

mod grpc;
mod pooled;

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_abi::edge::{EdgeCounters, latency_bucket};
use mesh_model::canary_analysis::{Analysis, Verdict};
use mesh_model::id::{Entropy, NodeId};
use mesh_model::time::Timestamp;
use mesh_traffic::{Counts, Edge, GrpcStatus, Party, VersionReport};

use super::*;
use crate::testing::Seeded;

/// Number of polling rounds per second, as in `mesh_manager::jobs::canary_analyzer`.
const ROUNDS: u64 = 4;
const OLD: u64 = 1;
const NEW: u64 = 2;
const MONITOR: Duration = Duration::from_secs(5);

fn seeds(short: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("MESH_LONG").is_some() {
        3 * short
    } else {
        short
    }
}

/// Returns the counts of one response time.
fn latency(millis: u32) -> Counts {
    let mut counters = EdgeCounters::default();
    counters.latency.as_flattened_mut()[latency_bucket(millis * 1000)] = 1;
    Counts::between(&EdgeCounters::default(), &counters)
}

struct Release {
    random: Seeded,
    node: NodeId,
    /// The counters by caller and version. A caller whose name is a number is a group of outside clients.
    totals: BTreeMap<(&'static str, u64), Counts>,
    analyzer: Analyzer,
    usual_latency: Counts,
    analysis: Analysis,
    rounds: u64,
}

impl Release {
    fn new(seed: u64) -> Self {
        let mut random = Seeded(seed);
        let analysis = Analysis {
            spec_version: NEW,
            ready_at: Some(Timestamp::ZERO),
            ..Analysis::default()
        };
        let (node, totals, analyzer) = (
            NodeId::new(&mut random),
            BTreeMap::new(),
            Analyzer::new(analysis.clone()),
        );
        Self {
            random,
            node,
            totals,
            analyzer,
            usual_latency: latency(5),
            analysis,
            rounds: 0,
        }
    }

    fn chance(&mut self, probability: f64) -> bool {
        (self.random.below(1_000_000) as f64) < probability * 1e6
    }

    /// Simulates requests that each use a new connection. About 10% go to the canary. `rates` holds the failure rates
    /// of the old and the new version.
    fn send(&mut self, caller: &'static str, requests: u64, rates: [f64; 2]) {
        for _ in 0..requests {
            let is_new = self.chance(0.1) && !self.analysis.is_withdrawn();
            let fails = self.chance(rates[usize::from(is_new)]);
            let counts = self
                .totals
                .entry((caller, if is_new { NEW } else { OLD }))
                .or_default();
            counts.responses[if fails { 4 } else { 1 }] += 1;
            counts.failed_connections += u64::from(fails);
            counts.opened += 1;
            counts.add(&self.usual_latency);
        }
    }

    fn reports(&self) -> Vec<VersionReport> {
        let report = |((caller, version), counts): (&(&str, u64), &Counts)| {
            let client = caller.parse().unwrap_or(0);
            let [caller, target] = [*caller, "web"].map(|name| Party::Service(name.to_owned()));
            VersionReport {
                client,
                edge: Edge {
                    caller: if client == 0 { caller } else { Party::Outside },
                    target,
                    port: 80,
                    udp: false,
                },
                version: *version,
                counts: counts.clone(),
            }
        };
        self.totals.iter().map(report).collect()
    }

    fn poll(&mut self, reports: Option<Vec<VersionReport>>) -> Verdict {
        let (round, now) = (
            reports.map(|it| (self.node, it)),
            Timestamp(self.rounds * 1_000_000_000 / ROUNDS),
        );
        self.analysis = self
            .analyzer
            .add_round(round, Some(Timestamp::ZERO), MONITOR, now)
            .clone();
        self.analysis.verdict
    }

    /// Calls `traffic` once per simulated polling round until the analysis ends or the simulated clock reaches
    /// `seconds`. Returns the last verdict.
    fn run(&mut self, seconds: u64, mut traffic: impl FnMut(&mut Self)) -> Verdict {
        loop {
            let verdict = self.poll(Some(self.reports()));
            if verdict.is_final() || self.rounds >= seconds * ROUNDS {
                return verdict;
            }
            traffic(self);
            self.rounds += 1;
        }
    }
}

#[test]
fn healthy_canary_passes_analysis_despite_dependency_outage() {
    for seed in seeds(1000) {
        // In three out of four releases, simulate a ten-second outage of a dependency that both versions use.
        let (outage, start) = (
            [0.0, 0.05, 0.3, 1.0][usize::try_from(seed % 4).unwrap()],
            seed % 61,
        );
        let verdict = Release::new(seed).run(1200, |release| {
            let is_down = (start..start + 10 * ROUNDS).contains(&release.rounds);
            release.send(
                "app",
                200 / ROUNDS,
                [0.001 + if is_down { outage } else { 0.0 }; 2],
            );
        });
        assert_eq!(verdict, Verdict::Passed, "seed {seed}");
    }
}

#[test]
fn release_with_twenty_percent_failure_rate_is_rejected_within_seconds() {
    let mut rounds = Vec::new();
    for seed in 0..1000 {
        let mut release = Release::new(seed);
        assert_eq!(
            release.run(60, |release| release.send("app", 200 / ROUNDS, [0.001, 0.2])),
            Verdict::Failed
        );
        assert!(
            release.analysis.evidence.canary.failed <= 20,
            "{}",
            release.analysis
        );
        rounds.push(release.rounds);
    }
    rounds.sort_unstable();
    println!(
        "rounds until the rollback: median {}, p99 {}, maximum {}",
        rounds[500], rounds[990], rounds[999]
    );
    assert!(rounds[500] <= 2 * ROUNDS && rounds[990] <= 4 * ROUNDS);
}

#[test]
fn release_with_five_percent_failure_rate_is_rejected() {
    for seed in 0..300 {
        let verdict = Release::new(seed).run(120, |release| release.send("app", 200 / ROUNDS, [0.001, 0.05]));
        assert_eq!(verdict, Verdict::Failed, "seed {seed}");
    }
}

#[test]
fn failures_on_one_connection_put_update_on_hold_without_rollback() {
    let verdict = Release::new(1).run(400, |release| {
        release.send("app", 200 / ROUNDS, [0.001; 2]);
        let first = u64::from(release.rounds == 0);
        let counts = release.totals.entry(("app", NEW)).or_default();
        counts.responses[4] += 20;
        counts.failed_connections += first;
    });
    assert_eq!(verdict, Verdict::Inconclusive);
}

#[test]
fn canary_passes_even_if_it_serves_only_error_prone_callers() {
    let verdict = Release::new(2).run(600, |release| {
        release.send("crawler", 20, [0.1; 2]);
        // Add a caller whose requests never fail and all go to the old version, which lowers that version's overall
        // failure rate.
        release.totals.entry(("proxy", OLD)).or_default().responses[1] += 1000;
    });
    assert_eq!(verdict, Verdict::Passed);
}

#[test]
fn idle_canary_is_not_rolled_back_when_both_versions_start_failing() {
    let mut release = Release::new(5);
    release.totals.entry(("app", NEW)).or_default().responses[1] += 1;
    release.run(300, |release| {
        release.totals.entry(("app", OLD)).or_default().responses[1] += 100;
    });
    for (version, failures) in [(OLD, 27), (NEW, 3)] {
        let counts = release.totals.entry(("app", version)).or_default();
        (counts.responses[4], counts.failed_connections) = (failures, failures);
    }
    assert_eq!(release.run(300, |_| {}), Verdict::TooLittleTraffic);
}

#[test]
fn too_few_successful_http_requests_put_update_on_hold() {
    assert_eq!(Release::new(3).run(29, |_| {}), Verdict::Running);
    assert_eq!(
        Release::new(3).run(30, |release| release.send("app", 1, [0.0; 2])),
        Verdict::TooLittleTraffic
    );
    assert_eq!(
        Release::new(3).run(600, |release| release.send("app", 50, [1.0; 2])),
        Verdict::TooLittleTraffic
    );
    let connections = |refused| {
        move |release: &mut Release| {
            release.totals.entry(("app", OLD)).or_default().opened += 90;
            let canary = release.totals.entry(("app", NEW)).or_default();
            (canary.opened, canary.refused) = (canary.opened + 10 - refused, canary.refused + refused);
        }
    };
    assert_eq!(
        Release::new(3).run(600, connections(0)),
        Verdict::TooLittleTraffic
    );
    assert_eq!(Release::new(3).run(600, connections(2)), Verdict::Failed);
}

#[test]
fn traffic_is_ignored_if_node_missed_previous_polling_round() {
    let mut release = Release::new(4);
    release.run(1, |release| release.send("app", 50, [0.0; 2]));
    let before = release.analysis.evidence.clone();
    release.poll(None);
    release.send("app", 1000, [0.0, 1.0]);
    assert_eq!(
        (release.run(1, |_| {}), release.analysis.evidence),
        (Verdict::Running, before)
    );
}
