//! Who is who in a cluster: its certificate authority, the nodes' certificates, the join tokens, the TLS settings
//! made of them, and the keys that seal a manager's state on disk. It knows no network, no store and no clock
//! (`now` is an argument); it reads and writes only the key files it is pointed at.
//!
//! Invariants: a node's role is read from its certificate and from nowhere else; a joiner sends nothing
//! secret before the other side has shown the root certificate that the token names.

mod authority;
mod autolock;
mod certificate;
mod data_keys;
mod error;
pub mod files;
mod peer_rejection;
mod reloadable_tls;
mod renewal;
mod seal;
#[cfg(test)]
mod testing;
pub mod tls;
mod token;
mod trust;

pub use authority::{CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY};
pub use autolock::{KeyFile, LockError, ManagerKeys, UnlockKey};
pub use certificate::{
    Issuer, PeerIdentity, RootCertificate, certificate_from_pem, certificate_to_pem, organizational_unit,
};
pub use data_keys::DataKeys;
pub use error::IdentityError;
pub use peer_rejection::PeerRejection;
pub use reloadable_tls::ReloadableTls;
pub use renewal::{MAX_CLOCK_SKEW, RenewalSchedule, RenewalState, UnixSeconds, check_clock_skew};
pub use token::{JoinToken, RootDigest, TokenSecret};
pub use trust::TrustBundle;
