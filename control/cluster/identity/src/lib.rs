//! Cluster identity: the certificate authority, node certificates, join tokens, TLS configuration, and the keys that
//! encrypt a manager's state at rest. It also encrypts the cluster's [`backup`] files.
//!
//! The daemon, the managers and the RPC layer use this crate to authenticate nodes with mutual TLS. The crate does no
//! networking and does not access the cluster store. Its only I/O is on the key files in [`files`]. Certificate
//! functions take the current time as an argument.
//!
//! # Invariants
//!
//! - This crate takes a node's role from its certificate and from no other source.
//! - A joining node authenticates the server before sending any secret. The server's certificate must chain to the root
//!   certificate that the join token pins.

mod aead;
mod authority;
mod autolock;
pub mod backup;
mod certificate;
mod data_keys;
mod error;
pub mod files;
pub mod https;
mod peer_rejection;
mod reloadable_tls;
mod renewal;
#[cfg(test)]
mod testing;
pub mod tls;
mod token;
mod trust;
mod user_authority;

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
pub use user_authority::{UserAuthority, UserCertificate, fingerprint};
