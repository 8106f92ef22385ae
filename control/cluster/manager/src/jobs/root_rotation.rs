//! Rotation of the cluster's root certificate: creates the new root, and retires the old one once no node depends on
//! it.
//!
//! Between these two steps, the nodes receive the new root from the leader and renew their certificates through
//! [`crate::rpc_services::certificates`].

use std::time::{Duration, SystemTime};

use mesh_core::command::{NewRoot, RootStage, finish_root_rotation, root_stage};
use mesh_core::store::Change;
use mesh_identity::{CertificateAuthority, IdentityError, RootDigest, TokenSecret, TrustBundle};
use mesh_model::object::Cluster;
use mesh_model::secret::SecretString;
use mesh_raft::{ProposeError, Raft};
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use tokio::time::sleep;

use super::driver::Job;
use crate::rpc_services::certificates::authority;

/// Delay before retrying a failed attempt to complete a rotation.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Creates a new root for `cluster`, cross-signed by the current root, and new join token secrets. Fails if the
/// current root or its key is invalid.
pub fn new_root(cluster: &Cluster, now: SystemTime) -> Result<NewRoot, IdentityError> {
    let old = authority(cluster)?;
    let new = CertificateAuthority::create(cluster.id, now)?;
    let cross = old.cross_sign(&new)?;
    let trust = TrustBundle::rotating(old.root().clone(), new.root().clone(), cross)?;
    Ok(NewRoot {
        trust: trust.to_pem(),
        signer: new.root().digest().0,
        signing_key: SecretString::new(new.key_pem()),
        worker_token: TokenSecret::generate(&mut SystemEntropy),
        manager_token: TokenSecret::generate(&mut SystemEntropy),
    })
}

/// Returns a PEM trust bundle that contains only the cluster's current signing root.
fn signing_root_bundle(cluster: &Cluster) -> Result<String, IdentityError> {
    let trust = TrustBundle::from_pem(&cluster.trust)?;
    let root = trust
        .root(RootDigest(cluster.signer))
        .ok_or(IdentityError::KeyMismatch)?;
    Ok(TrustBundle::single(root.clone()).to_pem())
}

/// The leader's job that completes each root rotation once all nodes have renewed their certificates.
pub(super) struct RotationFinisher {
    pub raft: Raft,
}

impl Job for RotationFinisher {
    const NAME: &'static str = "root rotation";

    async fn run(&self) {
        let mut changes = self.raft.watch_changes(affects_rotation);
        loop {
            let delay = match finish(&self.raft).await {
                Ok(()) => Duration::MAX,
                Err(error) => {
                    tracing::info!(%error, "failed to complete the root certificate rotation; will retry");
                    RETRY_DELAY
                }
            };
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = sleep(delay) => {}
            }
        }
    }
}

fn affects_rotation(change: &Change) -> bool {
    matches!(change, Change::Cluster(_) | Change::Node(_))
}

/// An error from completing a root rotation.
#[derive(Debug, thiserror::Error)]
enum FinishError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

async fn finish(raft: &Raft) -> Result<(), FinishError> {
    let store = raft.store();
    if !matches!(root_stage(&store), Ok(RootStage::Renewed)) {
        return Ok(());
    }
    let Some(cluster) = store.cluster() else {
        return Ok(());
    };
    // `finish_root_rotation` fails while any node may still use a certificate from the old root. In that case there is
    // nothing to do yet.
    let Ok(transaction) = finish_root_rotation(&store, signing_root_bundle(cluster)?, now()) else {
        return Ok(());
    };
    raft.propose(transaction).await?;
    tracing::info!("completed the root certificate rotation; the old root is no longer trusted");
    Ok(())
}
