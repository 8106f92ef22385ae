//! What can go wrong between a request and the node's life cycle, in the words that Swarm uses.

use std::io;

use axum::http::StatusCode;
use mesh_api_server::error::ApiError;
use mesh_core::command::Refusal;
use mesh_identity::files::FileError;
use mesh_identity::{IdentityError, LockError};
use mesh_rpc::error::chain;
use mesh_runtime::sockets::PortHolder;

/// A request to the life cycle that was not done.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The node is not part of a cluster.
    #[error("{}", ApiError::NoCluster)]
    NoCluster,
    /// The request needs a manager, but the node is a worker.
    #[error("{}", ApiError::NotManager)]
    NotManager,
    /// The node is in a cluster already.
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another \
         one."
    )]
    AlreadyMember,
    /// Asked to leave, but the node is in no cluster.
    #[error("This node is not part of a swarm")]
    NotMember,
    /// The last manager would take the cluster's state with it.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last \
         manager erases all current state of the swarm. Use `--force` to ignore this message."
    )]
    LastManager,
    /// The other managers would have no quorum.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing this node \
         leaves {left} managers out of {total}. Without a Raft quorum your swarm will be inaccessible. The only \
         way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use \
         `--force` to suppress this message."
    )]
    LeaveLosesQuorum {
        /// Managers that answer, without this one.
        left: usize,
        /// All managers, this one among them.
        total: usize,
    },
    /// A manager leaves only when it is told so with force.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. {warning}The only \
         way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use \
         `--force` to suppress this message."
    )]
    LeavesAsManager {
        /// What may come of it; a sentence and a space, or nothing.
        warning: &'static str,
    },
    /// The managers can decide without going on alone.
    #[error(
        "this cluster has a quorum: to go on alone would split it. Demote or remove the other managers instead \
         (`node demote`, `node rm`)"
    )]
    HasQuorum,
    /// A join goes on in the background.
    #[error(
        "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. \
         Use the \"docker info\" command to see the current swarm status of your node."
    )]
    JoinTimeout,
    /// No manager let a node come back.
    #[error(
        "no manager answered within 20 s: this node is not back in its cluster; see that one is up, and try again"
    )]
    NotBack,
    /// Another init, join or leave is under way.
    #[error("another init, join or leave of this node is under way: wait until it is over")]
    Busy,
    /// A field of the request is not usable.
    #[error("invalid {field} {value:?}: {reason}")]
    InvalidField {
        /// The field's name.
        field: &'static str,
        /// What was given.
        value: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The node has no address that others could reach it at.
    #[error(
        "could not find the system's IP address - specify one with --advertise-addr or --uplink (no interface \
         that is up has an IPv4 address that others could reach)"
    )]
    NoAddress,
    /// The node has several addresses and none was chosen.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses ({}) - specify \
         one with --advertise-addr", .addresses.join(", ")
    )]
    ManyAddresses {
        /// The candidates.
        addresses: Vec<String>,
    },
    /// The manager's keys are sealed, or were to be unsealed and could not.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// This daemon cannot do it.
    #[error("{what} is not available")]
    NotAvailable {
        /// What was asked for.
        what: &'static str,
    },
    /// The manager's state cannot be used; the error says what to do.
    #[error("this node's manager does not run: {error}")]
    ManagerFailed {
        /// What is wrong with it.
        error: String,
    },
    /// The cluster cannot be made as it was asked for.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The token or a certificate was refused on this side.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No manager of those named could be joined for good.
    #[error("{remote} refused this node: {message}")]
    JoinRefused {
        /// Manager that was asked.
        remote: String,
        /// Its words.
        message: String,
    },
    /// Somebody else listens there.
    #[error("{addr} is in use by {holder}: {}", way_out(holder))]
    PortTaken {
        /// Address that was tried.
        addr: String,
        /// Who has its port.
        holder: PortHolder,
    },
    /// The listening socket could not be opened.
    #[error(
        "cannot listen on {addr} for other nodes: {source}; is another meshd running, or --listen-addr wrong?"
    )]
    Listen {
        /// Address that was tried.
        addr: String,
        /// The system's answer.
        source: io::Error,
    },
    /// A file of the data directory.
    #[error(transparent)]
    File(#[from] FileError),
    /// A part of the daemon could not do its work.
    #[error("{part}: {message}")]
    Part {
        /// Which part.
        part: &'static str,
        /// What it said.
        message: String,
    },
}

/// What to do about who has the port for other nodes.
fn way_out(holder: &PortHolder) -> &'static str {
    match holder {
        PortHolder::Process { name, .. } if name == "dockerd" => {
            "end this node's part in its swarm with `docker swarm leave`, or choose another port with --listen-addr"
        }
        _ => "stop it, or choose another port with --listen-addr",
    }
}

impl From<DaemonError> for ApiError {
    fn from(error: DaemonError) -> Self {
        let status = match error {
            DaemonError::NoCluster => return Self::NoCluster,
            DaemonError::NotManager => return Self::NotManager,
            DaemonError::Lock(error) => return error.into(),
            // Swarm responds with 503 when the node is in the wrong state for a request.
            DaemonError::AlreadyMember
            | DaemonError::NotMember
            | DaemonError::LastManager
            | DaemonError::LeaveLosesQuorum { .. }
            | DaemonError::LeavesAsManager { .. }
            | DaemonError::HasQuorum
            | DaemonError::JoinTimeout
            | DaemonError::NotBack
            | DaemonError::ManagerFailed { .. }
            | DaemonError::Busy => StatusCode::SERVICE_UNAVAILABLE,
            DaemonError::InvalidField { .. }
            | DaemonError::NoAddress
            | DaemonError::ManyAddresses { .. }
            | DaemonError::NotAvailable { .. }
            | DaemonError::Refused(_)
            | DaemonError::Identity(_)
            | DaemonError::JoinRefused { .. } => StatusCode::BAD_REQUEST,
            DaemonError::Listen { .. }
            | DaemonError::PortTaken { .. }
            | DaemonError::File(_)
            | DaemonError::Part { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::Refused { status, message: error.to_string() }
    }
}

impl DaemonError {
    /// An error of `part`, with its words.
    pub fn part(part: &'static str, error: &dyn std::error::Error) -> Self {
        Self::Part { part, message: chain(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifecycle_errors_have_swarms_status_and_message() {
        for (error, status, message) in [
            (DaemonError::NoCluster, 503, "This node is not a swarm manager. Use"),
            (DaemonError::NotManager, 503, "This node is not a swarm manager. Worker nodes"),
            (DaemonError::AlreadyMember, 503, "This node is already part of a swarm."),
            (DaemonError::LastManager, 503, "You are attempting to leave the swarm"),
            (DaemonError::JoinTimeout, 503, "Timeout was reached before node joined."),
            (DaemonError::NoAddress, 400, "could not find the system's IP address"),
            (LockError::NotLocked.into(), 409, ""),
        ] {
            let error = ApiError::from(error);
            assert_eq!(error.status(), status, "{error}");
            assert!(error.to_string().starts_with(message), "{error}");
        }
    }
}
