//! Errors from init, join, leave and other operations on the local node. Where Docker Swarm has the same error, the
//! message uses Swarm's wording.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::http::StatusCode;
use mesh_api::engine::ErrorCode;
use mesh_api::preflight::PreflightFinding;
use mesh_api_server::error::{ApiError, refusal_code};
use mesh_core::command::Refusal;
use mesh_dataplane::DataplaneError;
use mesh_identity::files::FileError;
use mesh_identity::{IdentityError, LockError};
use mesh_node_service::ServiceError;
use mesh_rpc::error::chain;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::sockets::PortHolder;
use nix::libc::{EAGAIN, EMFILE, ENFILE, ENOMEM};

/// An error from init, join, leave or another operation on the local node.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The node is not part of a cluster.
    #[error("{}", ApiError::NoCluster)]
    NoCluster,
    /// The request needs a manager, but the node is a worker.
    #[error("{}", ApiError::NotManager)]
    NotManager,
    /// The node is already in a cluster.
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another \
         one."
    )]
    AlreadyMember,
    /// The operation requires cluster membership, but the node is not in a cluster.
    #[error("This node is not part of a swarm")]
    NotMember,
    /// The last manager tried to leave without `--force`. Leaving would erase the cluster's state.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last \
         manager erases all current state of the swarm. Use `--force` to ignore this message."
    )]
    LastManager,
    /// A manager tried to leave without `--force`, and the remaining managers would have no quorum.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing this node \
         leaves {left} managers out of {total}. Without a Raft quorum your swarm will be inaccessible. The only \
         way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use \
         `--force` to suppress this message."
    )]
    LeaveLosesQuorum {
        /// Number of reachable managers, excluding this node.
        left: usize,
        /// Total number of managers, including this node.
        total: usize,
    },
    /// A manager tried to leave without `--force`. The remaining managers would still have a quorum, or the effect on
    /// the quorum is unknown.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. {warning}The only \
         way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use \
         `--force` to suppress this message."
    )]
    LeavesAsManager {
        /// A sentence that warns that the cluster may lose its quorum, with a trailing space. Empty if the cluster is
        /// known to keep its quorum.
        warning: &'static str,
    },
    /// `--force-new-cluster` was requested although the cluster still has a quorum.
    #[error(
        "the cluster still has a quorum, so --force-new-cluster would split it; demote or remove the \
         other managers instead (`meshctl node demote`, `meshctl node rm`)"
    )]
    HasQuorum,
    /// A restore was requested although a manager of the backup's cluster is running.
    #[error(
        "a manager of this cluster is still running at {addr}, so a restore would split the cluster; run `meshctl \
         swarm init --force-new-cluster` on that manager to keep its newer state, or stop its meshd first"
    )]
    ManagerStillRunning { addr: SocketAddr },
    /// A restore would orphan a local volume, which the backup assigns to an old node with the same host name.
    #[error(
        "the backup assigns local volume {volume} to node {hostname}; add `--replace-node {hostname}` to keep \
         using that node's volumes, or `--remove-node {hostname}` to abandon them"
    )]
    VolumeOfOldNode { volume: String, hostname: String },
    /// The backup directory cannot be read or written.
    #[error(
        "cannot save a backup in {path}: {source}; fix the directory, or restart meshd with another --backup-dir"
    )]
    BackupDir { path: PathBuf, source: io::Error },
    /// The join request timed out. The attempt continues in the background.
    #[error(
        "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. \
         Use the \"docker info\" command to see the current swarm status of your node."
    )]
    JoinTimeout,
    /// This node tried to rejoin its cluster, but no manager admitted it before the timeout.
    #[error(
        "cannot rejoin the cluster: no manager responded within 20 s; check that a manager is running and \
         try again"
    )]
    RejoinTimeout,
    /// Another membership change or a conflicting operation is in progress, or the manager's supervisor has stopped.
    #[error(
        "another operation, such as an init, join or leave, is in progress; try again when it has finished"
    )]
    Busy,
    /// A field of the request is invalid.
    #[error("invalid {field} {value:?}: {reason}")]
    InvalidField {
        /// Name of the invalid field, as it is spelled in the API request.
        field: &'static str,
        value: String,
        reason: String,
    },
    /// No advertise address was specified, and the host has no usable address.
    #[error(
        "could not find the system's IP address - specify one with --advertise-addr or --uplink (no \
         usable address was found on an interface that is up)"
    )]
    NoAddress,
    /// No advertise address was specified, and the host has more than one usable address.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses ({}) - specify \
         one with --advertise-addr", .addresses.join(", ")
    )]
    ManyAddresses {
        /// The usable addresses, each with its interface name.
        addresses: Vec<String>,
    },
    /// The manager is locked by autolock and needs the unlock key, or an unlock request failed.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The manager cannot run, for example because its Raft state is unusable or its port is in use.
    #[error("the manager on this node is not running: {error}")]
    ManagerFailed { error: String },
    /// The requested change to the cluster's state failed validation.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A token, certificate or key is invalid, or its file cannot be accessed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A join failed with an error that retrying cannot fix.
    #[error("{remote} refused this node: {message}")]
    JoinRefused {
        /// Address of the manager that was contacted.
        remote: String,
        /// The manager's error message, or the TLS error.
        message: String,
    },
    /// The listen address is already in use.
    #[error("{addr} is in use by {holder}: {}", port_conflict_hint(holder))]
    PortTaken { addr: String, holder: PortHolder },
    /// The listening socket could not be opened.
    #[error(
        "cannot listen on {addr} for other nodes: {source}; check --listen-addr and that no other meshd \
         is running"
    )]
    Listen { addr: String, source: io::Error },
    /// A file in the data directory is inaccessible or corrupt.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file that the node needs in order to take part in the cluster is corrupt, and meshd cannot rebuild it.
    #[error("{problem}. The file was not modified. {advice}")]
    CorruptState {
        /// The file's path and the kind of damage.
        problem: String,
        /// The commands that recover the node.
        advice: String,
    },
    /// The machine does not meet the requirements of a node. Nothing has been changed.
    #[error(
        "this machine cannot be a node: {}",
        failures.iter().map(|it| format!("{}: {}", it.problem, it.remedy)).collect::<Vec<_>>().join(". Also, ")
    )]
    Preflight { failures: Vec<PreflightFinding> },
    /// The host lacks something that only the operator can provide, such as a kernel feature or an OCI runtime.
    #[error("{part}: {message}")]
    UnsupportedHost {
        /// Name of the daemon component that cannot run.
        part: &'static str,
        /// The error's message, followed by its causes.
        message: String,
    },
    /// A component of the daemon, such as Raft or the dataplane, failed.
    #[error("{part}: {message}")]
    Part {
        /// Name of the daemon component or operation that failed.
        part: &'static str,
        /// The error's message, followed by its causes.
        message: String,
    },
}

/// Returns advice for the user when `holder` is already using the listen port.
fn port_conflict_hint(holder: &PortHolder) -> &'static str {
    match holder {
        PortHolder::Process { name, .. } if name == "dockerd" => {
            "leave Docker's swarm with `docker swarm leave`, or choose another port with --listen-addr"
        }
        _ => "stop that process, or choose another port with --listen-addr",
    }
}

impl From<DaemonError> for ServiceError {
    fn from(error: DaemonError) -> Self {
        ApiError::from(error).into()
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
            | DaemonError::ManagerStillRunning { .. }
            | DaemonError::JoinTimeout
            | DaemonError::RejoinTimeout
            | DaemonError::ManagerFailed { .. }
            | DaemonError::Busy => StatusCode::SERVICE_UNAVAILABLE,
            DaemonError::InvalidField { .. }
            | DaemonError::VolumeOfOldNode { .. }
            | DaemonError::NoAddress
            | DaemonError::ManyAddresses { .. }
            | DaemonError::Refused(_)
            | DaemonError::Identity(_)
            | DaemonError::JoinRefused { .. } => StatusCode::BAD_REQUEST,
            DaemonError::Listen { .. }
            | DaemonError::PortTaken { .. }
            | DaemonError::File(_)
            | DaemonError::BackupDir { .. }
            | DaemonError::CorruptState { .. }
            | DaemonError::Preflight { .. }
            | DaemonError::UnsupportedHost { .. }
            | DaemonError::Part { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let code = match &error {
            DaemonError::AlreadyMember => Some(ErrorCode::AlreadyMember),
            DaemonError::JoinTimeout => Some(ErrorCode::JoinTimeout),
            DaemonError::RejoinTimeout => Some(ErrorCode::RejoinTimeout),
            DaemonError::Refused(refusal) => refusal_code(refusal),
            _ => None,
        };
        Self::new(status, code, error.to_string())
    }
}

impl DaemonError {
    /// Wraps `error` and its causes with the name of the component that failed.
    pub fn part(part: &'static str, error: &dyn Error) -> Self {
        Self::Part {
            part,
            message: chain(error),
        }
    }

    /// Wraps an error from opening the dataplane.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "this function is passed to `map_err`"
    )]
    pub fn dataplane(error: DataplaneError) -> Self {
        let (part, message) = ("dataplane", chain(&error));
        // Do not report the host as unsupported if loading the eBPF programs failed only for lack of memory or file
        // descriptors.
        let mut causes = std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
        let is_shortage = causes.any(|cause| {
            let code = cause
                .downcast_ref::<io::Error>()
                .and_then(io::Error::raw_os_error);
            matches!(code, Some(ENOMEM | EAGAIN | EMFILE | ENFILE))
        });
        match error {
            DataplaneError::Load(_) if !is_shortage => Self::UnsupportedHost { part, message },
            _ => Self::Part { part, message },
        }
    }

    /// Wraps an error from opening the container runtime.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "this function is passed to `map_err`"
    )]
    pub fn runtime(error: RuntimeError) -> Self {
        let (part, message) = ("runtime", chain(&error));
        match error {
            RuntimeError::NoCgroup { .. } | RuntimeError::NoOciRuntime { .. } => {
                Self::UnsupportedHost { part, message }
            }
            _ => Self::Part { part, message },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifecycle_errors_match_swarm_status_and_message() {
        for (error, status, message) in [
            (
                DaemonError::NoCluster,
                503,
                "This node is not a swarm manager. Use",
            ),
            (
                DaemonError::NotManager,
                503,
                "This node is not a swarm manager. Worker nodes",
            ),
            (
                DaemonError::AlreadyMember,
                503,
                "This node is already part of a swarm.",
            ),
            (
                DaemonError::LastManager,
                503,
                "You are attempting to leave the swarm",
            ),
            (
                DaemonError::JoinTimeout,
                503,
                "Timeout was reached before node joined.",
            ),
            (
                DaemonError::NoAddress,
                400,
                "could not find the system's IP address",
            ),
            (LockError::NotLocked.into(), 409, ""),
        ] {
            let error = ApiError::from(error);
            assert_eq!(error.status(), status, "{error}");
            assert!(error.to_string().starts_with(message), "{error}");
        }
    }
}
