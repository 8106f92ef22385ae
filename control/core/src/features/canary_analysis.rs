//! Automatic canary analysis ([`mesh_model::label::UPDATE_CANARY_AUTO`]), which compares a new version with the old one.
//!
//! ```text
//! nodes' counters -> sampler -> Analyzer -> Analysis -> command::record_canary_analysis -> store
//! ```
//!
//! `mesh_manager::jobs::canary_analyzer` polls the nodes.
//! The [`Analysis`](mesh_model::canary_analysis::Analysis) is part of
//! the service's update status, so a new leader continues with the evidence that was last committed.
//!
//! # Independent failures
//!
//! If both versions are equally good, the canary's share of the failures matches its share of the requests. That
//! also holds while a shared dependency is down. The canary fails when a mixture of sequential probability ratio tests
//! rejects this hypothesis (Robbins, "Statistical Methods Related to the Law of the Iterated Logarithm", 1970). Such a
//! test stays valid however often it is evaluated. It needs independent events, so it counts one failure per connection.
//! Behind a proxy, it counts every failed request. A gRPC call counts as its
//! [`GrpcStatus::http`](mesh_traffic::GrpcStatus::http).
//!
//! # Failures on a few connections, and other symptoms
//!
//! Behind a connection pool, the counts alone cannot show whether the canary, a client or a dependency is at fault. If
//! a [`Symptom`](mesh_model::canary_analysis::Symptom) persists, the [`Analyzer`] therefore *withdraws* the canary,
//! which moves its connections to the old version. If the symptom follows them, the canary returns. Otherwise it is
//! rolled back or stays out of the traffic.
//!
//! # Promotion
//!
//! The canary passes when it has no symptom, and a confidence bound shows that its failure rate exceeds the old
//! version's by no more than a small margin.
#![expect(
    clippy::cast_precision_loss,
    reason = "the statistics do not need more than 53 bits"
)]

mod analyzer;
mod sampler;
mod symptoms;
#[cfg(test)]
mod tests;

use mesh_model::canary_analysis::{Evidence, Outcomes, SUCCESSES_MIN};

pub use self::analyzer::Analyzer;

/// The alternative hypotheses of the statistical test. Each value is a ratio of the canary's failure rate to the old
/// version's.
const FACTORS: [f64; 5] = [2.0, 4.0, 10.0, 50.0, 1000.0];
/// Maximum probability of rolling back a canary that is no worse than the old version (the false positive rate).
const FALSE_ROLLBACK: f64 = 1e-5;
/// Minimum number of connections to the canary that must have had a failure before the update can be rolled back.
const FAILED_CONNECTIONS_MIN: u64 = 3;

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

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn add_scaled(sum: &mut i64, value: f64) {
    *sum = sum.saturating_add((value * SCALE).round() as i64);
}

/// Compares one caller's requests to the two versions during the same period. `canary` and `baseline`
/// must each contain at least one request.
fn compare(evidence: &mut Evidence, canary: Outcomes, baseline: Outcomes) {
    let counted = canary.failed.min(canary.failed_connections);
    evidence.counted_failures = evidence.counted_failures.saturating_add(counted);
    let own = canary.requests as f64;
    let other = baseline.requests as f64;
    let share = own / (own + other);
    for (sum, factor) in evidence.log_ratios.iter_mut().zip(FACTORS) {
        let scale = factor * share + 1.0 - share;
        add_scaled(
            sum,
            counted as f64 * (factor / scale).ln() - baseline.failed as f64 * scale.ln(),
        );
    }
}

/// Returns whether the canary fails significantly more often than the old version.
fn is_worse(evidence: &Evidence) -> bool {
    let ratios = evidence.log_ratios.iter().map(|sum| (*sum as f64 / SCALE).exp());
    evidence.counted_failures >= FAILED_CONNECTIONS_MIN
        && ratios.sum::<f64>() / FACTORS.len() as f64 * FALSE_ROLLBACK >= 1.0
}

/// Returns whether the canary has served enough requests, and its failure rate exceeds the old version's by no more
/// than the tolerated margin.
fn is_as_good(evidence: &Evidence) -> bool {
    let failed = evidence.canary.failed as f64;
    let expected = evidence.expected_failures as f64 / SCALE;
    let margin = ABSOLUTE_MARGIN * evidence.canary.http_successes as f64 + RELATIVE_MARGIN * expected;
    evidence.canary.http_successes >= SUCCESSES_MIN
        && failed - expected + Z_SCORE * (failed + 1.0).sqrt() <= margin
}
