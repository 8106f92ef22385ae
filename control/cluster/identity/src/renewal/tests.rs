//! Tests for renewal scheduling and for validity checks under clock skew.

use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role;
use rustls::pki_types::pem::PemObject;

use super::*;
use crate::authority::{CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

fn identity(not_before: i64, not_after: i64) -> PeerIdentity {
    let (node, cluster) = (NodeId::from_bits(1), ClusterId::from_bits(2));
    PeerIdentity {
        node,
        role: Role::Worker,
        cluster,
        not_before,
        not_after,
    }
}

#[test]
fn renewal_is_due_between_50_and_80_percent_of_lifetime() {
    for (issued_at, expires_at, jitter, due) in [
        (0, 1000, 0, 500),
        (0, 1000, u32::MAX, 800),
        (0, 1000, u32::MAX / 2, 649),
        (700, 700 + 90 * DAY, u32::MAX, 700 + 72 * DAY),
        (5, 5, 77, 5),
        (9, 5, 77, 9),
    ] {
        let plan = RenewalSchedule::between(UnixSeconds(issued_at), UnixSeconds(expires_at), jitter);
        assert_eq!(plan.due, UnixSeconds(due), "{issued_at} {expires_at} {jitter}");
    }
}

#[test]
fn certificate_becomes_due_for_renewal_and_then_expires() {
    let plan = RenewalSchedule::between(UnixSeconds(0), UnixSeconds(1000), 0);
    for (now, state) in [
        (-5, RenewalState::Later(Duration::from_secs(505))),
        (499, RenewalState::Later(Duration::from_secs(1))),
        (500, RenewalState::Due),
        (1000, RenewalState::Due),
        (1001, RenewalState::Expired),
    ] {
        assert_eq!(plan.state(UnixSeconds(now)), state, "{now}");
    }
}

#[test]
fn renewal_time_is_derived_from_hash_of_certificate_and_salt() {
    let now = SystemTime::UNIX_EPOCH + Duration::from_hours(400_000);
    let cluster = ClusterId::from_bits(2);
    let authority = CertificateAuthority::create(cluster, now).unwrap();
    let certificate = |life| {
        let request = CertificateRequest::create().unwrap();
        let subject = (NodeId::from_bits(1), Role::Worker, cluster);
        let pem = authority.issue(&request.request_pem, subject, now, life).unwrap();
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    };
    let one = certificate(NODE_CERTIFICATE_VALIDITY);
    let plan = RenewalSchedule::plan(&one, 7).unwrap();
    assert_eq!(plan, RenewalSchedule::plan(&one, 7).unwrap());
    assert_ne!(plan, RenewalSchedule::plan(&one, 8).unwrap());
    assert_ne!(
        plan,
        RenewalSchedule::plan(&certificate(NODE_CERTIFICATE_VALIDITY), 7).unwrap()
    );
    // `notBefore` is backdated by an hour, but renewal is scheduled from the real issue time. So even a one-hour
    // certificate must not be due for renewal as soon as it is issued.
    let short = RenewalSchedule::plan(&certificate(Duration::from_hours(1)), 7).unwrap();
    let issued_at = UnixSeconds::from(now);
    assert!(
        (issued_at.0 + HOUR / 2..=issued_at.0 + HOUR * 4 / 5).contains(&short.due.0),
        "{short:?}"
    );
}

#[test]
fn certificate_validation_tolerates_one_hour_of_clock_skew() {
    let peer = identity(10 * DAY, 100 * DAY);
    for now in [10 * DAY - HOUR, 50 * DAY, 100 * DAY + HOUR] {
        assert_eq!(peer.check_validity(UnixSeconds(now)), Ok(()), "{now}");
    }
    let late = UnixSeconds(100 * DAY + HOUR + 1);
    assert_eq!(
        peer.check_validity(late),
        Err(PeerRejection::Expired {
            expires_at: peer.expires_at(),
            now: late
        })
    );
    let early = UnixSeconds(10 * DAY - HOUR - 1);
    assert_eq!(
        peer.check_validity(early),
        Err(PeerRejection::NotYetValid {
            issued_at: peer.issued_at(),
            now: early
        })
    );
    assert_eq!(peer.issued_at(), UnixSeconds(10 * DAY + HOUR));
}

#[test]
fn error_for_clock_skew_contains_local_and_remote_time() {
    let ours = UnixSeconds(1_792_000_000);
    for theirs in [ours.0 - HOUR, ours.0, ours.0 + HOUR] {
        assert_eq!(check_clock_skew(ours, UnixSeconds(theirs)), Ok(()));
    }
    for theirs in [ours.0 - HOUR - 1, ours.0 + HOUR + 1] {
        let message = check_clock_skew(ours, UnixSeconds(theirs))
            .unwrap_err()
            .to_string();
        for clock in [ours, UnixSeconds(theirs)] {
            assert!(message.contains(&clock.to_string()), "{message}");
        }
    }
    assert_eq!(ours.to_string(), "2026-10-14 17:46:40 UTC");
}
