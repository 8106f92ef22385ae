//! The types of `/mesh/v1/certificates`, which describes the certificates of HTTPS routes.

use serde::{Deserialize, Serialize};

/// The certificate of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Certificate {
    /// The host, as the routes spell it.
    pub host: String,
    /// `internal`, `secret NAME`, the ACME server's host, or `none`.
    pub issuer: String,
    /// `pending`, `valid`, `failing`, `expiring`, `expired` or `unused`.
    pub state: String,
    /// The expiry time in RFC 3339 format. Empty before the first certificate.
    pub expires_at: String,
    /// The time of the next renewal or retry in RFC 3339 format, if one is scheduled.
    pub next_attempt_at: String,
    /// The last error, if any.
    pub error: String,
    /// The remedy for the error.
    pub remedy: String,
    /// The reason why the internal CA signs for this host, if it does.
    pub note: String,
}

/// The internal certificate authority for HTTPS routes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct InternalAuthority {
    /// The PEM root certificate.
    pub root_certificate: String,
}
