//! Tests for reloading TLS certificates, and for the errors that the client and the server report when a handshake
//! fails.

use std::time::SystemTime;

use mesh_model::spec::Role;

use super::*;
use crate::authority::CertificateAuthority;
use crate::peer_rejection::PeerRejection;
use crate::renewal::{MAX_CLOCK_SKEW, UnixSeconds};
use crate::testing::{Handshake, authority, node, node_issued_at, run_handshake};

const SECRET: &[u8] = b"secret";
const MANAGER: u128 = 1;
const WORKER: u128 = 2;

fn tls_for(identity: &NodeIdentity, root: &CertificateAuthority) -> ReloadableTls {
    ReloadableTls::new(identity, TrustBundle::single(root.root().clone())).unwrap()
}

fn connect(client: &ReloadableTls, server: &ReloadableTls) -> Handshake {
    let (client, server) = (client.client_config().unwrap(), server.server_config().unwrap());
    run_handshake(Arc::new(client), Arc::new(server), SECRET)
}

#[track_caller]
fn assert_connected(handshake: &Handshake) {
    assert_eq!(handshake.client, Ok(()));
    assert_eq!(handshake.server.as_deref(), Ok(SECRET));
}

fn reason<T>(side: &Result<T, rustls::Error>, own: &NodeIdentity) -> Option<PeerRejection> {
    PeerRejection::of(
        side.as_ref().err()?,
        Some(own.peer()),
        UnixSeconds::from(SystemTime::now()),
    )
}

#[test]
fn renewed_certificate_is_presented_without_restart() {
    let authority = authority();
    let (manager_identity, worker_identity) = (
        node(&authority, MANAGER, Role::Manager),
        node(&authority, WORKER, Role::Worker),
    );
    let (manager, worker) = (
        tls_for(&manager_identity, &authority),
        tls_for(&worker_identity, &authority),
    );
    let client = Arc::new(worker.client_config().unwrap());
    let server = Arc::new(manager.server_config().unwrap());
    let assert_presented = |manager_identity: &NodeIdentity, worker_identity: &NodeIdentity| {
        let outcome = run_handshake(Arc::clone(&client), Arc::clone(&server), SECRET);
        assert_connected(&outcome);
        assert_eq!(
            outcome.presented_certificates,
            [
                Some(manager_identity.certificate().clone()),
                Some(worker_identity.certificate().clone())
            ]
        );
    };
    assert_presented(&manager_identity, &worker_identity);

    let renewed = (
        node(&authority, MANAGER, Role::Manager),
        node(&authority, WORKER, Role::Worker),
    );
    manager.set_identity(&renewed.0);
    assert_presented(&renewed.0, &worker_identity);
    worker.set_identity(&renewed.1);
    assert_presented(&renewed.0, &renewed.1);
}

#[test]
fn client_rejects_server_with_worker_certificate() {
    let authority = authority();
    let (one, two) = (
        node(&authority, WORKER, Role::Worker),
        node(&authority, 3, Role::Worker),
    );
    let outcome = connect(&tls_for(&one, &authority), &tls_for(&two, &authority));
    assert_eq!(reason(&outcome.client, &one), Some(PeerRejection::NotManager));
    assert!(outcome.server.is_err());
}

/// A clock that always returns the same time.
#[derive(Debug)]
struct FixedClock(UnixSeconds);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.0.unix())
    }
}

fn tls_at_time(identity: &NodeIdentity, root: &CertificateAuthority, now: UnixSeconds) -> ReloadableTls {
    let trust = TrustBundle::single(root.root().clone());
    ReloadableTls::with_clock(identity, trust, Arc::new(FixedClock(now))).unwrap()
}

#[test]
fn server_reports_different_errors_for_clock_skew_and_unknown_ca() {
    let (ours, theirs) = (authority(), authority());
    let manager_identity = node(&ours, MANAGER, Role::Manager);
    let worker_identity = node(&ours, WORKER, Role::Worker);
    let foreign_identity = node(&theirs, WORKER, Role::Worker);
    let (valid_from, expires_at) = (
        UnixSeconds(worker_identity.peer().not_before),
        worker_identity.peer().expires_at(),
    );
    let hour = i64::try_from(MAX_CLOCK_SKEW.as_secs()).unwrap();
    // Connect the worker to the manager several times. Each time, set the manager's clock to a different point before,
    // during or after the validity period of the worker's certificate. The worker's clock stays correct.
    let correct_time = UnixSeconds::from(SystemTime::now());
    for now in [
        valid_from.0 - hour - 1,
        valid_from.0 - hour,
        correct_time.0,
        expires_at.0 + hour,
        expires_at.0 + hour + 1,
    ] {
        let now = UnixSeconds(now);
        let manager = tls_at_time(&manager_identity, &ours, now);
        let outcome = connect(&tls_at_time(&worker_identity, &ours, correct_time), &manager);
        let expected = worker_identity.peer().check_validity(now);
        match expected {
            // The TLS handshake must accept an expired client certificate, so that the client's node can rejoin the
            // cluster. The manager authorizes each request after the handshake.
            Ok(()) | Err(PeerRejection::Expired { .. }) => assert_connected(&outcome),
            Err(refusal) => {
                assert_eq!(reason(&outcome.server, &manager_identity), Some(refusal));
                assert!(matches!(
                    reason(&outcome.client, &worker_identity),
                    Some(PeerRejection::OwnNotValid { .. })
                ));
                let (message, issued_at) = (
                    refusal.to_string(),
                    worker_identity.peer().issued_at().to_string(),
                );
                assert!(
                    message.contains(&now.to_string()) && message.contains(&issued_at),
                    "{message}"
                );
            }
        }
        let outcome = connect(&tls_at_time(&foreign_identity, &ours, correct_time), &manager);
        assert_eq!(
            reason(&outcome.server, &manager_identity),
            Some(PeerRejection::OtherCluster)
        );
        assert_eq!(
            reason(&outcome.client, &foreign_identity),
            Some(PeerRejection::OwnOtherCluster)
        );
    }
}

#[test]
fn client_whose_clock_is_ahead_reports_expired_server_certificate() {
    let authority = authority();
    let (manager_identity, worker_identity) = (
        node(&authority, MANAGER, Role::Manager),
        node(&authority, WORKER, Role::Worker),
    );
    let late = UnixSeconds(manager_identity.peer().not_after + 7200);
    let outcome = connect(
        &tls_at_time(&worker_identity, &authority, late),
        &tls_for(&manager_identity, &authority),
    );
    assert_eq!(
        reason(&outcome.client, &worker_identity),
        Some(PeerRejection::Expired {
            expires_at: manager_identity.peer().expires_at(),
            now: late
        })
    );
    // The manager receives a `certificate_expired` alert and reports it as a rejection of its own certificate.
    assert!(matches!(
        reason(&outcome.server, &manager_identity),
        Some(PeerRejection::OwnNotValid { .. })
    ));
}

#[test]
fn expired_certificate_is_accepted_from_client_but_not_from_server() {
    let authority = authority();
    let issued_at = SystemTime::now() - crate::NODE_CERTIFICATE_VALIDITY - MAX_CLOCK_SKEW * 2;
    let manager_identity = node(&authority, MANAGER, Role::Manager);
    let (worker_identity, late) = (
        node_issued_at(&authority, WORKER, Role::Worker, issued_at),
        node_issued_at(&authority, 3, Role::Manager, issued_at),
    );
    let outcome = connect(
        &tls_for(&worker_identity, &authority),
        &tls_for(&manager_identity, &authority),
    );
    assert_connected(&outcome);
    assert_eq!(
        outcome.presented_certificates[1].as_ref(),
        Some(worker_identity.certificate())
    );
    let outcome = connect(
        &tls_for(&manager_identity, &authority),
        &tls_for(&late, &authority),
    );
    assert!(
        matches!(reason(&outcome.client, &manager_identity), Some(PeerRejection::Expired { expires_at, .. }) if expires_at == late.peer().expires_at())
    );
}
