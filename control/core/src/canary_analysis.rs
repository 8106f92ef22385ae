//! Automatic canary analysis ([`crate::label::UPDATE_CANARY_AUTO`]), which compares the failures of a new version with
//! those of the old version over the same period.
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
//! If both versions are equally good, the canary's share of the failures matches its share of the requests. That
//! also holds while a shared dependency is down. The canary fails when a mixture of sequential probability ratio tests
//! rejects this hypothesis (Robbins, "Statistical Methods Related to the Law of the Iterated Logarithm", 1970). Such a
//! test stays valid however often it is evaluated.
//!
//! The canary passes when a confidence bound shows that its failure rate exceeds the old version's by no more than a
//! small margin.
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

/// The alternative hypotheses of the statistical test. Each value is a ratio of the canary's failure rate to the old
/// version's.
const FACTORS: [f64; 5] = [2.0, 4.0, 10.0, 50.0, 1000.0];
/// Maximum probability of rolling back a canary that is no worse than the old version (the false positive rate).
const FALSE_ROLLBACK: f64 = 1e-5;
/// Minimum number of connections to the canary that must have had a failure before the update can be rolled back.
const FAILED_CONNECTIONS_MIN: u64 = 3;
/// Maximum number of failures that count against the canary, on average per failed connection. The cap prevents one
/// client from causing a rollback by failing repeatedly on the same connection.
const FAILURES_PER_CONNECTION: u64 = 2;

/// Number of HTTP requests that the canary must serve successfully before it can pass the analysis.
pub const SUCCESSES_MIN: u64 = 500;
/// Tolerance for the canary's failures beyond those expected from the old version, as a fraction of the canary's
/// successful requests.
const ABSOLUTE_MARGIN: f64 = 0.01;
/// Additional tolerance for the canary's failures, as a fraction of the failures expected from the old version.
const RELATIVE_MARGIN: f64 = 0.1;
/// Number of standard deviations by which the canary's excess failures must stay below the tolerance for it to pass.
const Z_SCORE: f64 = 2.33;

/// Time after which an update is put on hold if the canary has too little traffic. That means fewer than [`RATE_MIN`]
/// successful HTTP requests per second, and fewer than `SUCCESSES_MIN` in total.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(30);
const RATE_MIN: u64 = 2;
/// Maximum time to wait for a verdict after the update's monitor period has ended. The update is then put on hold.
const RESULT_TIMEOUT: Duration = Duration::from_mins(5);

/// Maximum number of polling rounds for which requests to one version are kept while the other version has received
/// none. They are then discarded, because requests that are far apart in time are not comparable.
const PAIRING_ROUNDS: u32 = 8;

/// Scale factor of the fixed-point numbers in [`Evidence`], which is stored as integers instead of floating-point
/// numbers.
const SCALE: f64 = 1e6;

/// Request and failure counts for one version of a service. For traffic that is not HTTP/1, each connection counts as
/// one request.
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

/// The accumulated statistics that compare the canary with the old version of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Evidence {
    #[n(0)]
    pub canary: Outcomes,
    /// The request and failure counts of all older versions, for the same callers and periods as `canary`.
    #[n(1)]
    pub baseline: Outcomes,
    /// Number of canary failures that were counted in `log_ratios`, after applying the `FAILURES_PER_CONNECTION` cap.
    #[n(2)]
    counted_failures: u64,
    /// Number of failures that the canary would have had at the old version's failure rate, multiplied by [`SCALE`].
    #[n(3)]
    expected_failures: i64,
    /// The log-likelihood ratio for each hypothesis in [`FACTORS`], multiplied by [`SCALE`].
    #[n(4)]
    log_ratios: [i64; 5],
}

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn add_scaled(sum: &mut i64, value: f64) {
    *sum = sum.saturating_add((value * SCALE).round() as i64);
}

impl Evidence {
    /// Adds the results of one caller's requests to the two versions during the same period. `canary` and `baseline`
    /// must each contain at least one request.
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

    /// Returns whether the canary has served enough requests, and its failure rate exceeds the old version's by no more
    /// than the tolerated margin.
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
    /// The update is on hold, because the canary has served too few successful HTTP/1 requests.
    #[n(1)]
    TooLittleTraffic,
    /// The update is on hold, because the canary has neither passed nor failed within the time limit.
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
    /// The time when all canary tasks were running for the first time. Until then, the canary can fail the analysis but
    /// cannot pass it.
    #[n(3)]
    pub ready_at: Option<Timestamp>,
}

impl Analysis {
    /// Returns the verdict for the statistics collected so far. `monitor` is the minimum time that the canary must run
    /// before it can pass the analysis.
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

/// A converter from the nodes' cumulative traffic counters for one service to [`Evidence`].
///
/// The versions are compared separately for each caller. Callers differ in their failure rates and in how often they
/// open new connections. In a comparison of totals, the canary could look worse only because it serves a different mix
/// of callers.
#[derive(Debug, Default)]
pub struct Sampler {
    /// The cumulative counters that each node reported in the previous polling round, by edge (caller, target and port)
    /// and spec version.
    previous: BTreeMap<NodeId, BTreeMap<(Edge, u64), Counts>>,
    /// Results that cannot be compared yet, because only one version has received requests on their edge. Each value
    /// holds the canary's results, the old version's results and their age in polling rounds.
    pending: BTreeMap<Edge, ([Outcomes; 2], u32)>,
}

impl Sampler {
    /// Adds the traffic since the previous polling round to `evidence`. `round` holds the cumulative counters that the
    /// nodes have just reported. A node's traffic counts only if the node reported in both rounds.
    ///
    /// The traffic of an edge is held back until both the canary and the baseline have received requests on that edge.
    /// It is discarded if that does not happen within `PAIRING_ROUNDS` rounds.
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
