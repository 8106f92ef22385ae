//! Tests for TLS handshakes at each stage of a root CA rotation, and for trust bundle validation.

use std::sync::Arc;

use mesh_model::spec::Role;

use super::*;
use crate::authority::CertificateAuthority;
use crate::reloadable_tls::ReloadableTls;
use crate::testing::{Handshake, authority, node, run_handshake};
use crate::tls::{NodeIdentity, joiner_config};

/// The TLS configurations of a manager and a worker, and the two CAs of a root rotation.
struct Cluster {
    old: CertificateAuthority,
    new: CertificateAuthority,
    both: TrustBundle,
    manager: ReloadableTls,
    worker: ReloadableTls,
}

impl Cluster {
    fn new() -> Self {
        let (old, new) = (authority(), authority());
        let cross = old.cross_sign(&new).unwrap();
        let both = TrustBundle::rotating(old.root().clone(), new.root().clone(), cross).unwrap();
        let trust = TrustBundle::single(old.root().clone());
        let manager = ReloadableTls::new(&node(&old, 1, Role::Manager), trust.clone()).unwrap();
        let worker = ReloadableTls::new(&node(&old, 2, Role::Worker), trust).unwrap();
        Self {
            old,
            new,
            both,
            manager,
            worker,
        }
    }

    fn connect(&self) -> Handshake {
        let (client, server) = (
            self.worker.client_config().unwrap(),
            self.manager.server_config().unwrap(),
        );
        run_handshake(Arc::new(client), Arc::new(server), b"secret")
    }

    /// Runs the TLS handshake between the manager and a joining node whose join token contains the digest of `root`.
    fn join(&self, root: &CertificateAuthority) -> Handshake {
        let server = self.manager.server_config().unwrap();
        run_handshake(
            Arc::new(joiner_config(root.root().digest(), None).unwrap()),
            Arc::new(server),
            b"secret",
        )
    }
}

#[track_caller]
fn assert_connected(outcome: &Handshake) {
    assert_eq!(
        (outcome.client.clone(), outcome.server.as_deref()),
        (Ok(()), Ok(b"secret".as_slice()))
    );
}

#[test]
fn handshakes_succeed_throughout_root_rotation() {
    // Rotate the root CA in three steps: trust both roots, switch to a new certificate, and drop the old root.
    // Handshakes must succeed after every change.
    //
    // The manager and the worker perform each step one after the other. If bit 0 of `manager_first` is set, the manager
    // changes its trusted roots first. If bit 1 is set, the manager switches its certificate first.
    for manager_first in [0b00, 0b01, 0b10, 0b11] {
        let cluster = Cluster::new();
        let renewed = [
            node(&cluster.new, 1, Role::Manager),
            node(&cluster.new, 2, Role::Worker),
        ];
        let live = |first: bool| {
            if first {
                (&cluster.manager, 0)
            } else {
                (&cluster.worker, 1)
            }
        };
        let order = |step: u8| {
            let first = manager_first >> step & 1 == 1;
            [live(first), live(!first)]
        };
        for (side, _) in order(0) {
            side.set_trust(cluster.both.clone()).unwrap();
            assert_connected(&cluster.connect());
            assert_connected(&cluster.join(&cluster.old));
        }
        for (side, number) in order(1) {
            side.set_identity(&renewed[number]);
            assert_connected(&cluster.connect());
            assert_connected(&cluster.join(&cluster.old));
        }
        for (side, _) in order(0) {
            side.set_trust(TrustBundle::single(cluster.new.root().clone()))
                .unwrap();
            assert_connected(&cluster.connect());
        }
        assert_connected(&cluster.join(&cluster.new));
        assert!(cluster.join(&cluster.old).client.is_err());
    }
}

#[test]
fn cross_signed_chain_verifies_against_old_root() {
    let cluster = Cluster::new();
    cluster.manager.set_trust(cluster.both.clone()).unwrap();
    cluster
        .manager
        .set_identity(&node(&cluster.new, 1, Role::Manager));
    assert_connected(&cluster.connect());
    assert_connected(&cluster.join(&cluster.old));
    assert_connected(&cluster.join(&cluster.new));
}

#[test]
fn old_root_is_rejected_after_rotation() {
    let cluster = Cluster::new();
    cluster
        .manager
        .set_trust(TrustBundle::single(cluster.new.root().clone()))
        .unwrap();
    cluster
        .manager
        .set_identity(&node(&cluster.new, 1, Role::Manager));
    cluster.worker.set_trust(cluster.both.clone()).unwrap();
    assert!(cluster.connect().server.is_err());
}

#[test]
fn invalid_trust_bundles_are_rejected() {
    let (old, new, other) = (authority(), authority(), authority());
    let root = |authority: &CertificateAuthority| authority.root().clone();
    let cross = old.cross_sign(&new).unwrap();
    let both = TrustBundle::rotating(root(&old), root(&new), cross.clone()).unwrap();
    for wrong in [
        TrustBundle::rotating(root(&other), root(&new), cross.clone()),
        TrustBundle::rotating(root(&old), root(&other), cross),
        TrustBundle::rotating(root(&old), root(&new), root(&new)),
    ] {
        assert!(wrong.unwrap_err().to_string().contains("cross-signed"));
    }
    for bundle in [both.clone(), TrustBundle::single(root(&old))] {
        assert_eq!(TrustBundle::from_pem(&bundle.to_pem()).unwrap(), bundle);
    }
    let two = root(&old).pem().to_owned() + root(&new).pem();
    for text in [
        "",
        two.as_str(),
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    ] {
        assert!(TrustBundle::from_pem(text).is_err(), "{text}");
    }
}

#[test]
fn trust_bundle_identifies_the_root_that_signed_a_certificate() {
    let (old, new, other) = (authority(), authority(), authority());
    let cross = old.cross_sign(&new).unwrap();
    let both = TrustBundle::rotating(old.root().clone(), new.root().clone(), cross).unwrap();
    let issuer = |identity: &NodeIdentity| both.issuer_of(identity.certificate()).unwrap();
    assert_eq!(issuer(&node(&old, 1, Role::Worker)), Some(old.root().digest()));
    assert_eq!(issuer(&node(&new, 1, Role::Worker)), Some(new.root().digest()));
    assert_eq!(issuer(&node(&other, 1, Role::Worker)), None);
}
