//! The times of renewals and retries.
//!
//! Let's Encrypt allows five failed validations per host and hour. It pauses a host after 1,152 consecutive failures,
//! and forgives one each day. The back-off makes three attempts in the first hour, DNS changes add at most two, and the
//! delay ends at one day.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use mesh_model::object::{Cause, Certificate, Failure, Resolution};
use mesh_model::text::{MESSAGE_MAX, sanitize_text};
use mesh_model::time::Timestamp;

use super::source::Source;
use crate::store::Store;

/// Maximum delay that a CA can request. The longest rate limit of Let's Encrypt lasts a week.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(7 * 24);

/// An attempt that did not yield a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FailedAttempt {
    pub cause: Cause,
    pub message: String,
    /// The delay in the CA's `Retry-After` header, or zero.
    pub retry_after: Duration,
    pub resolution: Resolution,
}

impl FailedAttempt {
    pub fn new(cause: Cause, message: impl std::fmt::Display) -> Self {
        let mut message = format!("{message}");
        sanitize_text(&mut message, MESSAGE_MAX);
        Self {
            cause,
            message,
            retry_after: Duration::ZERO,
            resolution: Resolution::Missing,
        }
    }
}

/// Records `attempt` and schedules the next one. The current certificate stays in use.
pub fn record_failure(
    certificate: &mut Certificate,
    source: &Source,
    attempt: FailedAttempt,
    now: Timestamp,
) {
    let FailedAttempt {
        cause,
        message,
        retry_after,
        resolution,
    } = attempt;
    let (since, mut rejections, best) = certificate.failure.as_ref().map_or((now, 0, resolution), |it| {
        (it.since, it.rejections, it.resolution)
    });
    let delay = if matches!(cause, Cause::Validation | Cause::Refused | Cause::RateLimit) {
        rejections = rejections.saturating_add(1);
        Duration::from_mins(match rejections {
            1 => 1,
            2 => 10,
            3..=26 => 60,
            27..=146 => 6 * 60,
            _ => 24 * 60,
        })
    } else {
        now.since(since)
            .clamp(Duration::from_secs(5), Duration::from_mins(15))
    };
    certificate
        .order
        .take_if(|_| matches!(cause, Cause::Validation | Cause::Refused));
    certificate.failure = Some(Failure {
        cause,
        message,
        settings: source.digest(cause),
        since,
        rejections,
        retry_at: now + delay.max(retry_after.min(RETRY_AFTER_MAX)),
        resolution: resolution.max(best),
    });
}

/// Ends the back-off after a failed validation, if the host resolves better than at any earlier attempt.
pub fn record_resolution(certificate: &mut Certificate, resolution: Resolution, now: Timestamp) {
    if let Some(failure) = &mut certificate.failure
        && failure.cause == Cause::Validation
        && resolution > failure.resolution
    {
        (failure.resolution, failure.retry_at) = (resolution, now);
    }
}

/// Classifies the `addresses` that a host resolves to.
pub fn resolution(store: &Store, addresses: &[IpAddr]) -> Resolution {
    let mut own = store.nodes().flat_map(|node| {
        node.description
            .addresses
            .iter()
            .copied()
            .chain([node.status.addr])
            .chain(node.status.nat_addr)
    });
    match addresses {
        [] => Resolution::Missing,
        _ if own.any(|address| addresses.contains(&address)) => Resolution::Node,
        _ => Resolution::Elsewhere,
    }
}

/// Returns a time in the CA's renewal `window` (RFC 9773, section 4.2). The same window gives the same time.
///
/// The result avoids the certificate's first and last day, or a tenth of its lifetime if that is shorter.
pub fn renewal_in_window(certificate: &Certificate, window: Range<Timestamp>) -> Timestamp {
    let issued = &certificate.issued;
    let margin = (issued.not_after.since(issued.not_before) / 10).min(Duration::from_hours(24));
    let offset = window.end.since(window.start) / 256 * u32::from(certificate.key().bits().to_be_bytes()[0]);
    (window.start + offset)
        .min(issued.not_after - margin)
        .max(issued.not_before + margin)
}
