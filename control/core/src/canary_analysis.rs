//! Automatic canary analysis ([`crate::label::UPDATE_CANARY_AUTO`]), which compares a new version with the old one.
//!
//! ```text
//! nodes' counters -> sampler -> Analyzer -> Analysis -> command::record_canary_analysis -> store
//! ```
//!
//! `mesh_manager::canary_analyzer` polls the nodes. The [`Analysis`] is part of the service's update status, so a new
//! leader continues with the evidence that was last committed.
//!
//! # Independent failures
//!
//! If both versions are equally good, the canary's share of the failures matches its share of the requests. That
//! also holds while a shared dependency is down. The canary fails when a mixture of sequential probability ratio tests
//! rejects this hypothesis (Robbins, "Statistical Methods Related to the Law of the Iterated Logarithm", 1970). Such a
//! test stays valid however often it is evaluated. It needs independent events, so it counts one failure per connection.
//! Behind a proxy, it counts every failed request. A gRPC call counts as its [`GrpcStatus::http`].
//!
//! # Failures on a few connections, and other symptoms
//!
//! Behind a connection pool, the counts alone cannot show whether the canary, a client or a dependency is at fault. If a
//! [`Symptom`] persists, the [`Analyzer`] therefore *withdraws* the canary, which moves its connections to the old
//! version. If the symptom follows them, the canary returns. Otherwise it is rolled back or stays out of the traffic.
//!
//! # Promotion
//!
//! The canary passes when it has no symptom, and a confidence bound shows that its failure rate exceeds the old
//! version's by no more than a small margin.
#![expect(clippy::cast_precision_loss, reason = "the statistics do not need more than 53 bits")]

mod analyzer;
mod sampler;
mod symptoms;
#[cfg(test)]
mod tests;

use std::fmt;

use mesh_traffic::{Counts, GrpcStatus};
use minicbor::{Decode, Encode};

pub use self::analyzer::Analyzer;
pub use self::symptoms::Symptom;
use crate::time::Timestamp;

/// The alternative hypotheses of the statistical test. Each value is a ratio of the canary's failure rate to the old
/// version's.
const FACTORS: [f64; 5] = [2.0, 4.0, 10.0, 50.0, 1000.0];
/// Maximum probability of rolling back a canary that is no worse than the old version (the false positive rate).
const FALSE_ROLLBACK: f64 = 1e-5;
/// Minimum number of connections to the canary that must have had a failure before the update can be rolled back.
const FAILED_CONNECTIONS_MIN: u64 = 3;

/// Number of HTTP requests that the canary must serve successfully before it can pass the analysis.
pub const SUCCESSES_MIN: u64 = 500;
/// Tolerance for the canary's failures beyond those expected from the old version, as a fraction of the canary's
/// successful requests.
const ABSOLUTE_MARGIN: f64 = 0.01;
/// Additional tolerance for the canary's failures, as a fraction of the failures expected from the old version.
const RELATIVE_MARGIN: f64 = 0.1;
/// Number of standard deviations by which the canary's excess failures must stay below the tolerance for it to pass.
const Z_SCORE: f64 = 2.33;

/// Scale factor of the fixed-point numbers in [`Evidence`], which is stored as integers instead of floating-point
/// numbers.
const SCALE: f64 = 1e6;

/// Request and failure counts for one version of a service. If requests are not measured, each connection counts as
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
    /// Number of measured requests that did not fail.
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

    fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failed = self.failed.saturating_add(other.failed);
        self.failed_connections = self.failed_connections.saturating_add(other.failed_connections);
        self.http_successes = self.http_successes.saturating_add(other.http_successes);
    }

    fn failure_rate(self) -> f64 {
        self.failed as f64 / self.requests.max(1) as f64
    }
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.failure_rate();
        write!(f, "{} of {} requests ({percent:.1}%)", self.failed, self.requests)
    }
}

/// The accumulated statistics that compare the canary with the old version of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Evidence {
    #[n(0)]
    pub canary: Outcomes,
    /// The request and failure counts of all older versions during the analysis.
    #[n(1)]
    pub baseline: Outcomes,
    /// Number of canary failures that were counted in `log_ratios`.
    #[n(2)]
    counted_failures: u64,
    /// Number of failures that the canary would have had at the old version's failure rate, multiplied by [`SCALE`].
    #[n(3)]
    expected_failures: i64,
    /// The log-likelihood ratio for each hypothesis in [`FACTORS`], multiplied by [`SCALE`].
    #[n(4)]
    log_ratios: [i64; 5],
    /// The gRPC status in which the canary's errors exceed the old version's the most.
    #[n(5)]
    pub grpc_status: Option<GrpcStatus>,
}

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn add_scaled(sum: &mut i64, value: f64) {
    *sum = sum.saturating_add((value * SCALE).round() as i64);
}

impl Evidence {
    fn status_suffix(&self) -> String {
        self.grpc_status.map(|status| format!(" (gRPC status {})", status.name())).unwrap_or_default()
    }

    /// Compares one caller's requests to the two versions during the same period. `canary` and `baseline`
    /// must each contain at least one request.
    fn compare(&mut self, canary: Outcomes, baseline: Outcomes) {
        let counted = canary.failed.min(canary.failed_connections);
        self.counted_failures = self.counted_failures.saturating_add(counted);
        let (own, other) = (canary.requests as f64, baseline.requests as f64);
        let share = own / (own + other);
        for (sum, factor) in self.log_ratios.iter_mut().zip(FACTORS) {
            let scale = factor * share + 1.0 - share;
            add_scaled(sum, counted as f64 * (factor / scale).ln() - baseline.failed as f64 * scale.ln());
        }
    }

    /// Returns whether the canary fails significantly more often than the old version.
    fn is_worse(&self) -> bool {
        let ratios = self.log_ratios.iter().map(|sum| (*sum as f64 / SCALE).exp());
        self.counted_failures >= FAILED_CONNECTIONS_MIN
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
            return f.write_str("the new version has received no requests");
        }
        let status = self.status_suffix();
        write!(
            f,
            "{} failed on the new version{status}, and {} on the old version",
            self.canary, self.baseline
        )
    }
}

/// The state of an [`Analysis`]. The analysis continues in every state except `Passed` and `Failed`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Verdict {
    #[default]
    #[n(0)]
    Running,
    /// The update is on hold, because the canary has served too few successful requests.
    #[n(1)]
    TooLittleTraffic,
    /// The update is on hold, because the canary stays withdrawn, or has no verdict within the time limit.
    #[n(2)]
    Inconclusive,
    /// The update continues with the remaining tasks.
    #[n(3)]
    Passed,
    /// The update is rolled back, and the canary loses its connections.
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
    #[n(4)]
    pub finding: Option<Finding>,
}

/// The reason why a canary receives no measurable traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Finding {
    /// The canary is out of the traffic, because `affected` of its `requests` had the `symptom`.
    #[n(0)]
    Withdrawn {
        #[n(0)]
        symptom: Symptom,
        #[n(1)]
        affected: u64,
        #[n(2)]
        requests: u64,
    },
    /// The callers send their requests over their open connections to the old version.
    #[n(1)]
    KeptConnections,
    /// The service has connections, but no measured requests.
    #[n(2)]
    NotHttp,
}

impl Analysis {
    /// Returns whether the canary must lose its connections, and get no new ones.
    pub fn is_withdrawn(&self) -> bool {
        self.verdict == Verdict::Failed || matches!(self.finding, Some(Finding::Withdrawn { .. }))
    }

    /// Returns the first choice of a user whose update is held.
    pub(crate) fn advice(&self) -> &'static str {
        match self.finding {
            Some(Finding::Withdrawn { .. }) => "Deploy a fix",
            Some(Finding::KeptConnections) => {
                "Restart the callers once the service balances by request (label mesh.protocol)"
            }
            Some(Finding::NotHttp) => {
                "Set the label mesh.protocol and restart the callers if they use gRPC without TLS. Otherwise check \
                 the new version yourself"
            }
            None => "Wait for more traffic",
        }
    }
}

/// Describes the verdict and its evidence for users.
impl fmt::Display for Analysis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Evidence { canary, .. } = &self.evidence;
        write!(f, "{}: ", self.verdict.as_str())?;
        match (self.finding, self.verdict) {
            (Some(Finding::Withdrawn { symptom, affected, requests }), _) => {
                return write!(
                    f,
                    "the new version was taken out of traffic, because {affected} of {requests} requests {symptom}{}",
                    self.evidence.status_suffix()
                );
            }
            (Some(Finding::NotHttp), _) => {
                let reached = match canary.requests {
                    0 => "no caller has reconnected to it".to_owned(),
                    count => format!("it has had {count} connections"),
                };
                return write!(f, "the new version's requests cannot be measured, and {reached}");
            }
            (Some(Finding::KeptConnections), _) => {
                f.write_str("the callers keep their connections to the old version, and do not reconnect; ")?;
            }
            (None, Verdict::TooLittleTraffic) => write!(
                f,
                "too little traffic, the new version has served {} of the {SUCCESSES_MIN} requests \
                 that it needs; ",
                canary.http_successes
            )?,
            (None, Verdict::Inconclusive) => {
                f.write_str("the difference between the versions is unclear; ")?;
            }
            (None, Verdict::Running | Verdict::Passed | Verdict::Failed) => {}
        }
        self.evidence.fmt(f)
    }
}
