//! The error type of lab commands.

use std::io;
use std::path::PathBuf;

use crate::layout::{LabName, NameError, NodeName};
use crate::node_state::NodeState;

/// An error from a lab command.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The caller is not root, which namespaces, BPF and cgroups require.
    #[error("lab commands need root privileges; run the command with sudo")]
    NotRoot,
    /// The caller is root but lacks a capability, as in an unprivileged container.
    #[error("a lab needs {name}, which this process lacks; use a virtual machine or a privileged container")]
    MissingCapability { name: &'static str },
    /// `lab up` found an existing lab with this name.
    #[error(
        "lab {name} already exists; remove it with `meshctl lab down --name {name}` or choose another --name"
    )]
    AlreadyUp { name: LabName },
    /// No lab with this name exists.
    #[error("lab {name} is not running; create it with `meshctl lab up --name {name}`")]
    NotUp { name: LabName },
    /// A command-line option has an invalid value.
    #[error("invalid --{flag} {value}: expected {rule}")]
    Option {
        /// Name of the flag, without the leading dashes.
        flag: &'static str,
        value: String,
        /// Description of the accepted values.
        rule: &'static str,
    },
    #[error(transparent)]
    Name(#[from] NameError),
    /// The command names a node that is not part of the lab.
    #[error("lab {name} has no node {node}; its nodes are {nodes_list}")]
    NoSuchNode {
        name: LabName,
        node: NodeName,
        /// Comma-separated names of the lab's nodes.
        nodes_list: String,
    },
    /// The command needs a running node, but the node is in another state.
    #[error("{node} is {state}; start it first with `meshctl lab fault start {node}`")]
    NotRunning { node: NodeName, state: NodeState },
    /// `fault wipe` was used on a node that has not crashed.
    #[error("cannot wipe {node} while it is {state}; crash it first with `meshctl lab fault crash {node}`")]
    NotCrashed { node: NodeName, state: NodeState },
    /// `lab add` would exceed the maximum number of nodes.
    #[error("cannot add a node: lab {name} already has the maximum of {max} nodes")]
    Full { name: LabName, max: u8 },
    /// The host lacks a required kernel feature.
    #[error("{fault} needs {needs}, which this host does not have")]
    Unsupported {
        /// The operation that needs the feature.
        fault: &'static str,
        /// The missing kernel feature.
        needs: &'static str,
    },
    /// A program that configures sites could not be started.
    #[error("cannot run `{program}`, which a lab with sites needs: {source}; install the package {package}")]
    SiteProgram {
        program: &'static str,
        package: &'static str,
        source: io::Error,
    },
    /// `fault readdress` was used on a node whose address must stay the same.
    #[error(
        "cannot change the address of {node}, which is not a worker at a site; add one with `meshctl lab add --site home`"
    )]
    FixedAddress { node: NodeName },
    /// The meshd binary was not found.
    #[error("cannot find meshd at {tried} or in PATH; build it, or set MESH_MESHD to its path")]
    NoDaemon {
        /// The path at which meshd was expected, in the directory of the meshctl binary.
        tried: PathBuf,
    },
    /// A meshd failed to start or did not exit.
    #[error("meshd on {node} {what}: {last} (see {log})")]
    Daemon {
        node: NodeName,
        /// Description of the failure, such as "exited during startup".
        what: &'static str,
        /// The last line of the daemon's log, or another detail about the failure.
        last: String,
        log: PathBuf,
    },
    /// A program that the lab runs (meshctl, meshd or dockerd) failed.
    #[error("{step}: {message}")]
    Step { step: String, message: String },
    /// A system call failed.
    #[error("cannot {what}: {source}")]
    System {
        /// The failed operation, as a verb phrase that follows "cannot".
        what: String,
        source: nix::Error,
    },
    /// A file operation failed.
    #[error("cannot {what} {path}: {source}")]
    File {
        /// The failed operation, as a verb such as "read".
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Configuring the Linux bridge that connects the lab's simulated machines failed.
    #[error("lab network: cannot {what}: {reason}")]
    Fabric {
        /// The failed operation, as a verb phrase.
        what: String,
        reason: String,
    },
    /// The state file or a PID file is invalid. The file is left unchanged.
    #[error("invalid lab state file {path}: {reason}; remove the lab with `meshctl lab down`")]
    CorruptState { path: PathBuf, reason: String },
    /// A helper thread panicked.
    #[error("internal error: a helper thread panicked while using {path}")]
    Thread {
        /// The path that the thread was working on: a directory of namespace files, or a node's API socket.
        path: PathBuf,
    },
    /// Cleanup was incomplete. Each message describes a resource that remains.
    #[error("cannot remove some of the lab's resources: {}", .0.join("; "))]
    Leftovers(Vec<String>),
}

impl LabError {
    /// Returns a `map_err` function that adds the operation and the path to an I/O error.
    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }

    /// Returns a `map_err` function that adds the operation to a system call error.
    pub(crate) fn system(what: impl Into<String>) -> impl FnOnce(nix::Error) -> Self {
        let what = what.into();
        move |source| Self::System { what, source }
    }

    /// Returns whether the error was caused by invalid command-line arguments.
    pub fn is_usage(&self) -> bool {
        matches!(
            self,
            Self::Option { .. } | Self::Name(_) | Self::NoSuchNode { .. }
        )
    }
}
