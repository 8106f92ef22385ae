//! Tests for token-based join handshakes and for mismatched certificates and keys.

use rustls::ServerConfig;

use super::*;
use crate::authority::CertificateAuthority;
use crate::error::IdentityError;
use crate::reloadable_tls::ReloadableTls;
use crate::testing::{authority, node, try_connect};
use crate::trust::TrustBundle;

/// Returns a TLS server configuration with a certificate issued by the CA `authority`. The server sends the root
/// certificate of the CA `presented` in its chain. The two CAs may differ.
fn server(authority: &CertificateAuthority, role: Role, presented: &CertificateAuthority) -> ServerConfig {
    let trust = TrustBundle::single(presented.root().clone());
    ReloadableTls::new(&node(authority, 7, role), trust)
        .unwrap()
        .server_config()
        .unwrap()
}

#[test]
fn joining_node_accepts_manager_certificate_but_rejects_worker_certificate() {
    let authority = authority();
    let digest = authority.root().digest();
    let manager = server(&authority, Role::Manager, &authority);
    assert_eq!(
        try_connect(joiner_config(digest, None).unwrap(), manager, b"token").unwrap(),
        b"token"
    );
    let worker = server(&authority, Role::Worker, &authority);
    assert!(try_connect(joiner_config(digest, None).unwrap(), worker, b"token").is_err());
}

#[test]
fn joining_node_rejects_root_ca_with_wrong_digest() {
    let (ours, theirs) = (authority(), authority());
    let manager = server(&theirs, Role::Manager, &theirs);
    let error = try_connect(
        joiner_config(ours.root().digest(), None).unwrap(),
        manager,
        b"token",
    )
    .unwrap_err();
    assert!(
        error.to_string().contains("remote CA does not match fingerprint"),
        "{error}"
    );
}

#[test]
fn joining_node_rejects_certificate_not_issued_by_expected_ca() {
    let (ours, theirs) = (authority(), authority());
    let forged = server(&theirs, Role::Manager, &ours);
    assert!(
        try_connect(
            joiner_config(ours.root().digest(), None).unwrap(),
            forged,
            b"token"
        )
        .is_err()
    );
}

#[test]
fn node_identity_rejects_mismatched_key() {
    let authority = authority();
    let (one, other) = (
        node(&authority, 1, Role::Worker),
        node(&authority, 2, Role::Worker),
    );
    let again = NodeIdentity::from_pem(one.to_pem()).unwrap();
    assert_eq!(again.certificate(), one.certificate());
    let key_at = other.to_pem().find("-----BEGIN PRIVATE KEY").unwrap();
    let certificate_end = one.to_pem().find("-----BEGIN PRIVATE KEY").unwrap();
    let mixed = NodeIdentity::new(&one.to_pem()[..certificate_end], &other.to_pem()[key_at..]);
    assert!(matches!(mixed, Err(IdentityError::KeyMismatch)), "{mixed:?}");
}
