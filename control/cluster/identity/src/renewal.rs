//! Renewal scheduling and validity checks for node certificates.

use std::fmt;
use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

use crate::authority::BACKDATE;
use crate::certificate::PeerIdentity;
use crate::error::IdentityError;
use crate::peer_rejection::PeerRejection;

/// Maximum tolerated difference between the clocks of two nodes.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_hours(1);

/// Start of the renewal window, as a percentage of the certificate's lifetime.
const RENEWAL_START_PERCENT: i64 = 50;
/// End of the renewal window, as a percentage of the certificate's lifetime.
const RENEWAL_END_PERCENT: i64 = 80;

/// A wall-clock time in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixSeconds(pub i64);

impl UnixSeconds {
    /// Returns the time from `self` to `later`, or zero if `later` is earlier.
    pub fn until(self, later: Self) -> Duration {
        Duration::from_secs(u64::try_from(later.0.saturating_sub(self.0)).unwrap_or(0))
    }

    /// Converts to the rustls time type. Times before the epoch are clamped to the epoch.
    pub(crate) fn unix(self) -> UnixTime {
        UnixTime::since_unix_epoch(Self(0).until(self))
    }
}

impl From<SystemTime> for UnixSeconds {
    fn from(time: SystemTime) -> Self {
        Self(OffsetDateTime::from(time).unix_timestamp())
    }
}

impl From<UnixTime> for UnixSeconds {
    fn from(time: UnixTime) -> Self {
        Self(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
    }
}

impl fmt::Display for UnixSeconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(at) = OffsetDateTime::from_unix_timestamp(self.0) else {
            return write!(f, "{} s since the Unix epoch", self.0);
        };
        let (date, (hour, minute, second)) = (at.date(), at.to_hms());
        write!(f, "{date} {hour:02}:{minute:02}:{second:02} UTC")
    }
}

/// The renewal time and expiry time of one certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalSchedule {
    due: UnixSeconds,
    expires_at: UnixSeconds,
}

/// The renewal status of a certificate at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalState {
    /// Renewal is due after this duration.
    Later(Duration),
    /// Renewal is due now, and the certificate has not expired yet.
    Due,
    /// The certificate has expired.
    Expired,
}

impl RenewalSchedule {
    /// Schedules the renewal of `certificate` between 50% and 80% of its lifetime. Fails if the certificate cannot be
    /// parsed.
    ///
    /// The time is derived from a hash of the certificate and `salt`. It is therefore stable across restarts but
    /// differs between nodes, which spreads the load on the managers.
    pub fn plan(certificate: &CertificateDer<'_>, salt: u128) -> Result<Self, IdentityError> {
        let identity = PeerIdentity::from_der(certificate)?;
        let digest = Sha256::new()
            .chain_update(certificate)
            .chain_update(salt.to_be_bytes())
            .finalize();
        let jitter = digest
            .iter()
            .take(4)
            .fold(0u32, |number, byte| (number << 8) | u32::from(*byte));
        Ok(Self::between(identity.issued_at(), identity.expires_at(), jitter))
    }

    /// Schedules the renewal of a certificate that was issued at `issued_at` and expires at `expires_at`. `jitter`
    /// selects the renewal time linearly: 0 is 50% of the lifetime and `u32::MAX` is 80%.
    fn between(issued_at: UnixSeconds, expires_at: UnixSeconds, jitter: u32) -> Self {
        let lifetime = i128::from(expires_at.0.saturating_sub(issued_at.0).max(0));
        // Calculate in millionths of the lifetime. With whole percentages there would be only about 30 possible renewal
        // times, so many nodes would renew at once.
        let early = i128::from(RENEWAL_START_PERCENT) * 10_000;
        let more = i128::from(RENEWAL_END_PERCENT - RENEWAL_START_PERCENT) * 10_000 * i128::from(jitter)
            / i128::from(u32::MAX);
        let after = lifetime * (early + more) / 1_000_000;
        Self {
            due: UnixSeconds(
                issued_at
                    .0
                    .saturating_add(i64::try_from(after).unwrap_or(i64::MAX)),
            ),
            expires_at,
        }
    }

    /// Returns the renewal status at `now`.
    pub fn state(&self, now: UnixSeconds) -> RenewalState {
        if now > self.expires_at {
            RenewalState::Expired
        } else if now >= self.due {
            RenewalState::Due
        } else {
            RenewalState::Later(now.until(self.due))
        }
    }
}

impl PeerIdentity {
    /// Returns the time at which the certificate was issued, according to the issuer's clock. This is later than
    /// `notBefore`, which the issuer backdates to tolerate clock skew.
    pub fn issued_at(&self) -> UnixSeconds {
        let backdate = i64::try_from(BACKDATE.as_secs()).unwrap_or(i64::MAX);
        UnixSeconds(self.not_before.saturating_add(backdate).min(self.not_after))
    }

    /// Returns the end of the validity period.
    pub fn expires_at(&self) -> UnixSeconds {
        UnixSeconds(self.not_after)
    }

    /// Checks that the certificate is valid at `now`, with a tolerance of [`MAX_CLOCK_SKEW`].
    pub fn check_validity(&self, now: UnixSeconds) -> Result<(), PeerRejection> {
        let (valid_from, expires_at) = (UnixSeconds(self.not_before), self.expires_at());
        if expires_at.until(now) > MAX_CLOCK_SKEW {
            return Err(PeerRejection::Expired { expires_at, now });
        }
        if now.until(valid_from) > MAX_CLOCK_SKEW {
            return Err(PeerRejection::NotYetValid {
                issued_at: self.issued_at(),
                now,
            });
        }
        Ok(())
    }

    /// Returns the time within the certificate's validity period that is closest to `now`. Callers verify the
    /// certificate chain at this time, so that the signatures can be checked even if the certificate has expired or the
    /// local clock is wrong.
    pub(crate) fn clamp_to_validity(&self, now: UnixSeconds) -> UnixSeconds {
        UnixSeconds(now.0.min(self.not_after).max(self.not_before))
    }
}

/// Checks that the local time `ours` and the peer's reported time `theirs` differ by at most [`MAX_CLOCK_SKEW`].
pub fn check_clock_skew(ours: UnixSeconds, theirs: UnixSeconds) -> Result<(), PeerRejection> {
    if ours.until(theirs).max(theirs.until(ours)) > MAX_CLOCK_SKEW {
        return Err(PeerRejection::ClockSkew { ours, theirs });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
