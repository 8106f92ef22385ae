//! Loads the node's membership and identity at startup, and handles corrupt files.
//!
//! `node.json` and `ca.crt` each have a second copy, from which a corrupt file is restored. Private keys are stored
//! only once, so a node with a corrupt key file must join the cluster again. The error messages include the necessary
//! commands. `docs/operations/state-files.md` covers all state files.

use std::fmt::Display;

use mesh_agent::host::node_description::hostname;
use mesh_identity::IdentityError;
use mesh_identity::files::FileError;
use mesh_model::spec::Role;

use crate::error::DaemonError;
use crate::keys::{Keys, Stored};
use crate::state::{Membership, StateDir};

/// Returns the node's membership, or `None` if the node is not in a cluster. Fails if both copies of the membership are
/// unusable, or if this meshd does not support the cluster's version.
pub fn load_membership(state: &StateDir) -> Result<Option<Membership>, DaemonError> {
    let loaded = match state.load() {
        Ok(None) => return Ok(None),
        Ok(Some(membership)) => Ok(membership),
        Err(error @ FileError::Corrupt { .. }) => Err(error),
        Err(error) => return Err(error.into()),
    };
    let repaired = repair(loaded, state.load_copy().ok().flatten(), |membership| {
        state.save(membership)
    });
    repaired
        .map(Some)
        .map_err(|error| unusable_identity(state, None, &error))
}

/// Returns the keys of a cluster member, after checking that its trusted roots can be loaded. Fails if the keys or both
/// copies of the roots are unusable.
pub fn load_keys(state: &StateDir, membership: &Membership) -> Result<Stored, DaemonError> {
    let files = state.identity();
    let trust = repair(files.load_trust(), files.load_trust_copy().ok(), |trust| {
        files.save_trust(trust)
    });
    trust
        .and_then(|_| Keys::load(files))
        .map_err(|error| key_error(state, membership, error))
}

/// Returns the value of a file that is stored twice, and calls `save` to rewrite both copies if they differ. The `copy`
/// is used only if the main `file` is unusable. Fails with the main file's error if both are unusable.
fn repair<T: PartialEq, E: Display>(
    file: Result<T, E>,
    copy: Option<T>,
    save: impl FnOnce(&T) -> Result<(), E>,
) -> Result<T, E> {
    let value = match (file, copy) {
        (Ok(value), Some(copy)) if value == copy => return Ok(value),
        (Ok(value), _) => value,
        (Err(error), Some(copy)) => {
            tracing::error!(%error, "restoring a corrupt state file from its copy");
            copy
        }
        (Err(error), None) => return Err(error),
    };
    // Only log a failed write, because the node must start even if its disk is full.
    if let Err(error) = save(&value) {
        tracing::warn!(%error, "failed to rewrite a state file and its copy");
    }
    Ok(value)
}

/// Converts an error from loading or unlocking the node's keys. Adds recovery advice if a file is corrupt.
pub fn key_error(state: &StateDir, membership: &Membership, error: IdentityError) -> DaemonError {
    match error {
        IdentityError::Corrupt { .. } => unusable_identity(state, Some(membership), &error),
        error => error.into(),
    }
}

/// Returns the error for a node that cannot use its identity because of `problem`. `membership` is `None` if the node's
/// ID and role are unknown.
fn unusable_identity(
    state: &StateDir,
    membership: Option<&Membership>,
    problem: &dyn Display,
) -> DaemonError {
    let host = hostname();
    let node = membership.map_or_else(|| host.clone(), |membership| membership.node.to_string());
    let role = membership.map(|membership| membership.role);
    let last_manager = if role == Some(Role::Worker) {
        String::new()
    } else {
        format!(
            " If the other managers have no quorum, first run `meshctl swarm init --force-new-cluster` on one \
             of them. If this node was the only manager, {RECREATE_CLUSTER} instead of joining."
        )
    };
    let advice = format!(
        "To recover, {reset}. Then, on a manager, run `meshctl service update --detach --constraint-add \
         node.hostname=={host} SERVICE` for each service that must stay with its volume on this node, `meshctl \
         node rm --force {node}` and `meshctl swarm join-token {role}`. Run the printed join command on this \
         node.{last_manager}",
        reset = reset_advice(state),
        role = role.unwrap_or(Role::Worker).as_str(),
    );
    DaemonError::CorruptState {
        problem: problem.to_string(),
        advice,
    }
}

/// Returns the message for a manager whose Raft state is corrupt and cannot be copied from other managers yet.
pub fn corrupt_raft_message(state: &StateDir, problem: &dyn Display) -> String {
    format!(
        "{problem}. meshd replaces it as soon as the other managers have a quorum, so start them. If they \
         cannot form a quorum, run `meshctl swarm init --force-new-cluster` on a manager whose state is intact. \
         If this is the only manager, run that command here to return to the last readable commit. If that \
         fails, {reset}. Then {RECREATE_CLUSTER}.",
        reset = reset_advice(state),
    )
}

/// The final instruction in the recovery advice for a cluster that has lost its only manager.
const RECREATE_CLUSTER: &str = "restore a backup with `meshctl swarm restore --replace-node NODE FILE` or create an \
     empty cluster with `meshctl swarm init`";

/// Returns instructions for taking a node out of its cluster by renaming its membership file. `Daemon::open` cleans up
/// the remaining cluster state when the daemon restarts.
fn reset_advice(state: &StateDir) -> String {
    format!(
        "take this node out of the cluster with `systemctl stop meshd`, `mv '{file}' '{file}.old'` and `systemctl \
         start meshd`, which stops its tasks but keeps its volumes, its images and the old cluster state",
        file = state.membership_file().display(),
    )
}
