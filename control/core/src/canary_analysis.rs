//! Automatic canary analysis ([`crate::label::UPDATE_CANARY_AUTO`]), which compares the failures of a new version with
//! those of the old version over the same seconds.
//!
//! ```text
//! nodes' counters -> Sampler -> Evidence -> Analysis::decide -> command::record_canary_evidence -> store
//! ```
//!
//! `mesh_manager::canary_analyzer` polls the nodes. The [`Analysis`] is part of the service's update status, so a new
//! leader continues with the evidence that was last committed.
//!
//! # The statistical tests
//!
//! If both versions are equally good, a failure lands on the canary in proportion to its share of the requests. That
//! also holds while a shared dependency is down. The canary fails when a mixture of sequential probability ratio tests
//! rejects this hypothesis (Robbins, "Statistical Methods Related to the Law of the Iterated Logarithm", 1970). Such a
//! test stays valid however often it is evaluated.
//!
//! The canary passes when a confidence bound shows that its excess failures are within a margin.
#![expect(clippy::cast_precision_loss, reason = "the statistics do not need more than 53 bits")]

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use mesh_traffic::{Counts, Edge, VersionReport};
use minicbor::{Decode, Encode};

use crate::id::NodeId;
use crate::time::Timestamp;

/// The alternative hypotheses: the factors by which the canary may be more likely to fail than the old version.
const FACTORS: [f64; 5] = [2.0, 4.0, 10.0, 50.0, 1000.0];
/// Upper bound on the probability that a canary which is as good as the old version is rolled back.
const FALSE_ROLLBACK: f64 = 1e-5;
/// Minimum number of connections on which the canary must have failed before it is rolled back.
const FAILED_CONNECTIONS_MIN: u64 = 3;
/// Average number of failures per failed connection that count against the canary. One client that keeps failing on
/// its connection therefore cannot cause a rollback.
const FAILURES_PER_CONNECTION: u64 = 2;

/// Number of HTTP requests that the canary must have served successfully before it can pass.
pub const SUCCESSES_MIN: u64 = 500;
/// The tolerated excess failures, as a fraction of the canary's successful requests.
const ABSOLUTE_MARGIN: f64 = 0.01;
/// The additionally tolerated excess failures, as a fraction of the failures that the old version would have had.
const RELATIVE_MARGIN: f64 = 0.1;
/// Number of standard deviations by which the excess failures must stay below the margin.
const Z_SCORE: f64 = 2.33;

/// Time after which the update is held if the canary serves fewer than [`RATE_MIN`] requests per second.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(30);
const RATE_MIN: u64 = 2;
/// Time beyond the update's monitor period after which the update is held if the analysis has no result.
const RESULT_TIMEOUT: Duration = Duration::from_mins(5);

/// Number of rounds for which one version's requests wait for requests to the other version. After a longer time, they
/// would not have met the same conditions.
const PAIRING_ROUNDS: u32 = 8;

/// Scale of the fixed-point numbers in [`Evidence`]. The store holds no floating-point numbers that need rounding.
const SCALE: f64 = 1e6;

/// The requests that one version has received. For traffic that is not HTTP/1, connections count as requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Outcomes {
    #[n(0)]
    pub requests: u64,
    #[n(1)]
    pub failed: u64,
    /// Number of connections with at least one failure.
    #[n(2)]
    pub failed_connections: u64,
    /// Number of HTTP/1 requests that did not fail.
    #[n(3)]
    pub http_successes: u64,
}

impl Outcomes {
    fn of(counts: &Counts, is_http: bool) -> Self {
        let (requests, failed) = counts.outcomes(is_http);
        Self {
            requests,
            failed,
            failed_connections: if is_http {
                counts.failed_connections.saturating_add(counts.unopened())
            } else {
                failed
            },
            http_successes: if is_http { requests.saturating_sub(failed) } else { 0 },
        }
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            failed: operation(self.failed, other.failed),
            failed_connections: operation(self.failed_connections, other.failed_connections),
            http_successes: operation(self.http_successes, other.http_successes),
        }
    }

    fn add(&mut self, other: Self) {
        *self = self.combine(other, u64::saturating_add);
    }
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.failed as f64 / self.requests.max(1) as f64;
        write!(f, "{} of {} requests ({percent:.1}%)", self.failed, self.requests)
    }
}

/// The comparison of the two versions so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Evidence {
    #[n(0)]
    pub canary: Outcomes,
    /// The outcomes of all older versions, for the same callers and periods as `canary`.
    #[n(1)]
    pub baseline: Outcomes,
    /// Number of the canary's failures that `log_ratios` includes.
    #[n(2)]
    counted_failures: u64,
    /// The failures that the canary would have had at the baseline's rates, times [`SCALE`].
    #[n(3)]
    expected_failures: i64,
    /// The logarithm of the likelihood ratio for each of [`FACTORS`], times [`SCALE`].
    #[n(4)]
    log_ratios: [i64; 5],
}

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn add_scaled(sum: &mut i64, value: f64) {
    *sum = sum.saturating_add((value * SCALE).round() as i64);
}

impl Evidence {
    /// Adds the outcomes that one caller has had with both versions in one period. Both must have requests.
    fn add(&mut self, canary: Outcomes, baseline: Outcomes) {
        self.canary.add(canary);
        self.baseline.add(baseline);
        let allowance = self.canary.failed_connections.saturating_mul(FAILURES_PER_CONNECTION);
        let counted = canary.failed.min(allowance.saturating_sub(self.counted_failures));
        self.counted_failures += counted;
        let (own, other) = (canary.requests as f64, baseline.requests as f64);
        let share = own / (own + other);
        for (sum, factor) in self.log_ratios.iter_mut().zip(FACTORS) {
            let scale = factor * share + 1.0 - share;
            add_scaled(sum, counted as f64 * (factor / scale).ln() - baseline.failed as f64 * scale.ln());
        }
        add_scaled(&mut self.expected_failures, baseline.failed as f64 * own / other);
    }

    /// Returns whether the canary fails significantly more often than the old version.
    fn is_worse(&self) -> bool {
        let ratios = self.log_ratios.iter().map(|sum| (*sum as f64 / SCALE).exp());
        self.canary.failed_connections >= FAILED_CONNECTIONS_MIN
            && ratios.sum::<f64>() / FACTORS.len() as f64 * FALSE_ROLLBACK >= 1.0
    }

    /// Returns whether enough requests have shown that the canary's excess failures are within the margin.
    fn is_as_good(&self) -> bool {
        let (failed, expected) = (self.canary.failed as f64, self.expected_failures as f64 / SCALE);
        let margin = ABSOLUTE_MARGIN * self.canary.http_successes as f64 + RELATIVE_MARGIN * expected;
        self.canary.http_successes >= SUCCESSES_MIN
            && failed - expected + Z_SCORE * (failed + 1.0).sqrt() <= margin
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.canary.requests == 0 {
            return f.write_str("no caller has reached both versions yet");
        }
        write!(f, "{} failed on the new version, and {} on the old version", self.canary, self.baseline)
    }
}

/// The state of an [`Analysis`]. The analysis continues in every state except `Passed` and `Failed`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Verdict {
    #[default]
    #[n(0)]
    Running,
    /// The update is held, because the canary gets too few HTTP/1 requests.
    #[n(1)]
    TooLittleTraffic,
    /// The update is held, because neither test has decided in time.
    #[n(2)]
    Inconclusive,
    /// The update continues with the remaining tasks.
    #[n(3)]
    Passed,
    /// The update is rolled back, and the canary gets no new connections.
    #[n(4)]
    Failed,
}

impl Verdict {
    /// Returns the verdict's name in events and messages.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::TooLittleTraffic | Self::Inconclusive => "held",
            Self::Passed => "passed",
            Self::Failed => "failed",
        }
    }

    /// Returns whether the analysis has ended.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Passed | Self::Failed)
    }
}

/// The analysis of one canary update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Analysis {
    /// The spec version of the canary tasks.
    #[n(0)]
    pub spec_version: u64,
    #[n(1)]
    pub verdict: Verdict,
    #[n(2)]
    pub evidence: Evidence,
    /// The time at which all canary tasks were first running. Before then, the canary can fail but not pass.
    #[n(3)]
    pub ready_at: Option<Timestamp>,
}

impl Analysis {
    /// Returns the verdict for the current evidence. The canary cannot pass before it has run for `monitor`.
    pub fn decide(&self, monitor: Duration, now: Timestamp) -> Verdict {
        let successes = self.evidence.canary.http_successes;
        match self.ready_at.map(|at| now.since(at)) {
            _ if self.evidence.is_worse() => Verdict::Failed,
            Some(age) if age >= monitor && self.evidence.is_as_good() => Verdict::Passed,
            Some(age)
                if age >= TRAFFIC_TIMEOUT && successes < SUCCESSES_MIN.min(age.as_secs() * RATE_MIN) =>
            {
                Verdict::TooLittleTraffic
            }
            Some(age) if age >= monitor.saturating_add(RESULT_TIMEOUT) => Verdict::Inconclusive,
            _ => Verdict::Running,
        }
    }
}

/// Describes the verdict and its evidence for users.
impl fmt::Display for Analysis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let successes = self.evidence.canary.http_successes;
        write!(f, "{}: ", self.verdict.as_str())?;
        match self.verdict {
            Verdict::TooLittleTraffic => write!(
                f,
                "too little traffic, the new version has served {successes} of the {SUCCESSES_MIN} plain HTTP/1 requests \
                 that it needs; "
            )?,
            Verdict::Inconclusive => f.write_str("the difference between the versions is unclear; ")?,
            Verdict::Running | Verdict::Passed | Verdict::Failed => {}
        }
        self.evidence.fmt(f)
    }
}

/// Turns the nodes' running totals for one service into [`Evidence`].
///
/// Each caller is compared by itself. Callers differ in their failure rates and in how soon they open new connections,
/// so a comparison of the sums could blame the canary for its mix of callers.
#[derive(Debug, Default)]
pub struct Sampler {
    /// The totals of each node in the previous round, by edge and version.
    previous: BTreeMap<NodeId, BTreeMap<(Edge, u64), Counts>>,
    /// The outcomes of the canary and of the baseline, for edges on which only one of them has had requests, and the
    /// number of rounds that these outcomes have waited.
    pending: BTreeMap<Edge, ([Outcomes; 2], u32)>,
}

impl Sampler {
    /// Adds the traffic since the previous round to `evidence`. `round` holds the totals that the nodes have reported
    /// at the same time. A node that is missing from a round contributes again from the round after its return.
    pub fn add_round(
        &mut self,
        spec_version: u64,
        round: impl IntoIterator<Item = (NodeId, Vec<VersionReport>)>,
        evidence: &mut Evidence,
    ) {
        let by_edge = |reports: Vec<VersionReport>| {
            reports.into_iter().map(|it| ((it.edge, it.version), it.counts)).collect()
        };
        let current = round.into_iter().map(|(node, reports)| (node, by_edge(reports))).collect();
        let previous = std::mem::replace(&mut self.previous, current);
        let all = || self.previous.values().flatten();
        let http: BTreeSet<_> =
            all().filter(|(_, counts)| counts.response_count() != 0).map(|(key, _)| &key.0).collect();
        for (totals, before) in
            self.previous.iter().filter_map(|(node, totals)| Some((totals, previous.get(node)?)))
        {
            for (key @ (edge, version), counts) in totals {
                let outcomes = |counts| Outcomes::of(counts, http.contains(edge));
                let new = outcomes(counts)
                    .combine(before.get(key).map(outcomes).unwrap_or_default(), u64::saturating_sub);
                self.pending.entry(edge.clone()).or_default().0[usize::from(*version != spec_version)]
                    .add(new);
            }
        }
        self.pending.retain(|_, ([canary, baseline], rounds)| {
            let is_complete = canary.requests != 0 && baseline.requests != 0;
            if is_complete {
                evidence.add(*canary, *baseline);
            }
            *rounds += 1;
            !is_complete && canary.requests.max(baseline.requests) != 0 && *rounds < PAIRING_ROUNDS
        });
    }
}
