//! Translates TLS certificate errors into reasons that an operator can act on.

use rustls::{AlertDescription, CertificateError};

use crate::certificate::PeerIdentity;
use crate::renewal::UnixSeconds;

/// The reason why a connection between two nodes was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerRejection {
    /// The peer's certificate has expired.
    #[error(
        "the other node's certificate expired at {expires_at} (local time: {now}); either that node was offline \
         for too long and must join again, or one of the clocks is wrong"
    )]
    Expired {
        /// Expiry time of the certificate.
        expires_at: UnixSeconds,
        /// Current time on this machine.
        now: UnixSeconds,
    },
    /// The peer's certificate is not valid yet.
    #[error(
        "the other node's certificate is not valid yet: it was issued at {issued_at} (local time: {now}); \
         check the clocks of this node and the managers"
    )]
    NotYetValid {
        /// Issue time of the certificate, according to the issuer's clock.
        issued_at: UnixSeconds,
        /// Current time on this machine.
        now: UnixSeconds,
    },
    /// The peer rejected this node's certificate as expired or not yet valid.
    #[error(
        "the other node rejected this node's certificate as expired or not valid yet (issued: {issued_at}, \
         expires: {expires_at}, local time: {now}); if the certificate has expired, this node must join again; \
         otherwise check the other node's clock"
    )]
    OwnNotValid {
        /// Issue time of this node's certificate, according to the issuer's clock.
        issued_at: UnixSeconds,
        /// Expiry time of this node's certificate.
        expires_at: UnixSeconds,
        /// Current time on this machine.
        now: UnixSeconds,
    },
    /// The clocks of the two nodes differ by more than [`crate::MAX_CLOCK_SKEW`].
    #[error(
        "the clocks differ by more than an hour (this node: {ours}, other node: {theirs}); synchronize \
         them, for example with NTP"
    )]
    ClockSkew {
        /// Current time on this machine.
        ours: UnixSeconds,
        /// Current time on the peer.
        theirs: UnixSeconds,
    },
    /// The peer's certificate belongs to this cluster but does not have the manager role.
    #[error("the other node is not a manager")]
    NotManager,
    /// The peer's certificate was not issued by a trusted root of this cluster.
    #[error("the other node's certificate was not issued by this cluster's CA")]
    OtherCluster,
    /// The peer does not trust the issuer of this node's certificate.
    #[error(
        "the other node does not trust the CA that issued this node's certificate; the two nodes may \
         belong to different clusters"
    )]
    OwnOtherCluster,
}

impl PeerRejection {
    /// Converts a TLS error into a rejection reason. Returns `None` if `error` is not a recognized certificate error.
    /// `own` is this node's identity, which is needed to explain why the peer rejected this node's certificate. `now`
    /// is the local time.
    pub fn of(error: &rustls::Error, own: Option<&PeerIdentity>, now: UnixSeconds) -> Option<Self> {
        match error {
            rustls::Error::InvalidCertificate(error) => Self::from_certificate_error(error),
            rustls::Error::AlertReceived(alert) => Self::from_alert(*alert, own?, now),
            _ => None,
        }
    }

    fn from_certificate_error(error: &CertificateError) -> Option<Self> {
        match error {
            CertificateError::ExpiredContext { time, not_after } => Some(Self::Expired {
                expires_at: (*not_after).into(),
                now: (*time).into(),
            }),
            CertificateError::NotValidYetContext { time, not_before } => Some(Self::NotYetValid {
                issued_at: (*not_before).into(),
                now: (*time).into(),
            }),
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Some(Self::NotManager)
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Some(Self::OtherCluster),
            _ => None,
        }
    }

    fn from_alert(alert: AlertDescription, own: &PeerIdentity, now: UnixSeconds) -> Option<Self> {
        match alert {
            AlertDescription::CertificateExpired => Some(Self::OwnNotValid {
                issued_at: own.issued_at(),
                expires_at: own.expires_at(),
                now,
            }),
            AlertDescription::UnknownCA => Some(Self::OwnOtherCluster),
            _ => None,
        }
    }

    /// Converts the rejection to a rustls error, which also determines the alert sent to the peer.
    pub(crate) fn into_tls(self) -> rustls::Error {
        let error = match self {
            Self::Expired { expires_at, now } => CertificateError::ExpiredContext {
                time: now.unix(),
                not_after: expires_at.unix(),
            },
            Self::NotYetValid { issued_at, now } => CertificateError::NotValidYetContext {
                time: now.unix(),
                not_before: issued_at.unix(),
            },
            Self::NotManager => CertificateError::NotValidForName,
            Self::OtherCluster => CertificateError::UnknownIssuer,
            Self::OwnNotValid { .. } | Self::ClockSkew { .. } | Self::OwnOtherCluster => {
                CertificateError::ApplicationVerificationFailure
            }
        };
        rustls::Error::InvalidCertificate(error)
    }
}
