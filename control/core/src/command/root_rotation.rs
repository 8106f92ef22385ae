//! Rotation of the cluster's root CA certificate.
//!
//! The new root signs certificates immediately. Both roots stay trusted until every node has renewed its certificate.
//! `control/cluster/manager/src/jobs/root_rotation.rs` drives the steps.

use mesh_model::id::NodeId;
use mesh_model::object::{Cluster, NodeState};
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;

use super::find;
use crate::command::refusal::Refusal;
use crate::store::{Store, Transaction, Write};

/// The root CA that replaces the current one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewRoot {
    /// PEM bundle of the certificates that nodes trust during the rotation. It contains the old root, the new root, and
    /// a copy of the new root that is cross-signed by the old root.
    pub trust: String,
    /// SHA-256 of the DER-encoded new root certificate.
    pub signer: [u8; 32],
    /// The new root's private key, PEM-encoded.
    pub signing_key: SecretString,
    /// The secret part of the new worker join token.
    pub worker_token: SecretString,
    /// The secret part of the new manager join token.
    pub manager_token: SecretString,
}

/// The progress of a root CA rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RootStage {
    /// No rotation is in progress.
    Steady,
    /// The listed nodes, sorted by ID, do not yet have a certificate signed by the new root.
    Waiting(Vec<NodeId>),
    /// Every node has a certificate signed by the new root, so the old root can be removed.
    Renewed,
}

/// Returns the progress of the root CA rotation. Fails if the cluster has not been initialised.
///
/// Nodes that have left are ignored, because they need a new certificate to rejoin anyway.
pub fn root_stage(store: &Store) -> Result<RootStage, Refusal> {
    let cluster = find::cluster(store)?;
    if !is_rotating(cluster) {
        return Ok(RootStage::Steady);
    }
    let members = store
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected);
    let waiting: Vec<_> = members
        .filter(|node| node.issuer != cluster.signer)
        .map(|node| node.id)
        .collect();
    Ok(if waiting.is_empty() {
        RootStage::Renewed
    } else {
        RootStage::Waiting(waiting)
    })
}

/// Builds the transaction that makes `root` the signing CA and replaces both join tokens. Fails if a rotation is in
/// progress or `root` is already the signing CA.
pub fn begin_root_rotation(store: &Store, root: NewRoot, now: Timestamp) -> Result<Transaction, Refusal> {
    let cluster = find::cluster(store)?;
    if is_rotating(cluster) {
        return Err(Refusal::RootRotating);
    }
    if root.signer == cluster.signer {
        return Err(Refusal::RootUnchanged);
    }
    let NewRoot {
        trust,
        signer,
        signing_key,
        worker_token,
        manager_token,
    } = root;
    let cluster = Cluster {
        trust,
        signer,
        signing_key,
        worker_token,
        manager_token,
        ..Cluster::clone(cluster)
    };
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(cluster.into())],
    })
}

/// Builds the transaction that ends a rotation by replacing the trust bundle with `trust`, the PEM-encoded new root.
///
/// The transaction is empty if no rotation is in progress. Fails while a node still has a certificate from the old
/// root.
pub fn finish_root_rotation(store: &Store, trust: String, now: Timestamp) -> Result<Transaction, Refusal> {
    match root_stage(store)? {
        RootStage::Steady => Ok(Transaction {
            at: now,
            writes: Vec::new(),
        }),
        RootStage::Waiting(nodes) => Err(Refusal::RootNeeded { nodes }),
        RootStage::Renewed => {
            let cluster = Cluster {
                trust,
                ..Cluster::clone(find::cluster(store)?)
            };
            Ok(Transaction {
                at: now,
                writes: vec![Write::update(cluster.into())],
            })
        }
    }
}

/// Returns whether a rotation is in progress, which is the case if the PEM trust bundle (RFC 7468) has more than one
/// certificate.
fn is_rotating(cluster: &Cluster) -> bool {
    cluster.trust.matches("-----BEGIN CERTIFICATE-----").count() > 1
}
