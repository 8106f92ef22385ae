//! Chooses between the certificate of a host and that of its wildcard.

use minicbor::{Decode, Encode};

/// The properties that decide whether clients accept a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Validity {
    /// The expiry, in nanoseconds since the Unix epoch.
    #[n(0)]
    pub not_after: u64,
    /// Whether the cluster's internal CA has signed the certificate. Clients do not trust that CA by default.
    #[n(1)]
    pub is_internal: bool,
}

impl Validity {
    /// Returns whether to serve this certificate of a wildcard instead of the host's `own`. An unexpired certificate wins,
    /// then one from outside the cluster, and then the host's own. `now` is in nanoseconds since the Unix epoch.
    pub fn replaces(self, own: Option<Self>, now: u64) -> bool {
        let rank = |it: Self| (now < it.not_after, !it.is_internal);
        Some(rank(self)) > own.map(rank)
    }
}
