//! The stored state of an automatic canary analysis. `mesh_core::features::canary_analysis` has the statistics.

use std::fmt;

use mesh_traffic::{Counts, GrpcStatus};
use minicbor::{Decode, Encode};

use crate::time::Timestamp;

/// Number of HTTP requests that the canary must serve successfully before it can pass the analysis.
pub const SUCCESSES_MIN: u64 = 500;

/// The multiple of the old version's median latency, plus a small margin, from which a response is slow.
pub const SLOW_FACTOR: u64 = 3;

/// A way in which the canary can be worse than the old version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Symptom {
    /// 5xx responses, connections that end without a response, and connection attempts that fail.
    #[n(0)]
    Failures,
    /// 4xx responses.
    #[n(1)]
    ClientErrors,
    #[n(2)]
    Latency,
    /// Requests whose callers are still waiting.
    #[n(3)]
    Hanging,
}

impl Symptom {
    /// The symptoms that are judged by window. [`Self::Hanging`] is a gauge instead.
    pub const COUNTED: [Self; 3] = [Self::Failures, Self::ClientErrors, Self::Latency];
}

/// Completes the sentence "N of M requests …".
impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failures => f.write_str("failed"),
            Self::ClientErrors => f.write_str("got a 4xx response"),
            Self::Latency => write!(f, "took over {SLOW_FACTOR} times as long as on the old version"),
            Self::Hanging => f.write_str("were left waiting for a response"),
        }
    }
}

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
    pub fn of(counts: &Counts, is_http: bool) -> Self {
        let (requests, failed) = counts.outcomes(is_http);
        Self {
            requests,
            failed,
            failed_connections: if is_http {
                counts.failed_connections.saturating_add(counts.unopened())
            } else {
                failed
            },
            http_successes: if is_http {
                requests.saturating_sub(failed)
            } else {
                0
            },
        }
    }

    pub fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failed = self.failed.saturating_add(other.failed);
        self.failed_connections = self.failed_connections.saturating_add(other.failed_connections);
        self.http_successes = self.http_successes.saturating_add(other.http_successes);
    }

    #[expect(
        clippy::cast_precision_loss,
        reason = "a rate does not need more than 53 bits"
    )]
    pub fn failure_rate(self) -> f64 {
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
    pub counted_failures: u64,
    /// Number of failures that the canary would have had at the old version's failure rate, in millionths.
    #[n(3)]
    pub expected_failures: i64,
    /// The log-likelihood ratio for each alternative hypothesis, in millionths.
    #[n(4)]
    pub log_ratios: [i64; 5],
    /// The gRPC status in which the canary's errors exceed the old version's the most.
    #[n(5)]
    pub grpc_status: Option<GrpcStatus>,
}

impl Evidence {
    fn status_suffix(&self) -> String {
        self.grpc_status
            .map_or_default(|status| format!(" (gRPC status {})", status.name()))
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
    pub fn advice(&self) -> &'static str {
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
            (
                Some(Finding::Withdrawn {
                    symptom,
                    affected,
                    requests,
                }),
                _,
            ) => {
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
