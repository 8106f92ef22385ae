//! The error type of all commands. Each error has a one-line message and an exit status.

/// An error from a meshctl command.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// The daemon returned an error.
    #[error("Error response from daemon: {message}{}", hint(message))]
    Daemon {
        /// The HTTP status code.
        status: u16,
        /// The message from the response body.
        message: String,
    },
    /// Connecting to the daemon through its Unix socket, SSH or TLS failed.
    #[error("{}", connect_failure(host, reason))]
    Unreachable {
        /// The daemon's address, in the format of `--host`.
        host: String,
        reason: std::io::Error,
    },
    /// The connection closed or timed out before the response was complete.
    #[error(
        "lost the connection to meshd at {host}: {reason}; check whether the command took effect before you repeat it"
    )]
    ConnectionLost {
        /// The daemon's address, in the format of `--host`.
        host: String,
        reason: String,
    },
    /// The response cannot be decoded.
    #[error(
        "cannot decode the response from meshd at {host}: {reason}; check that meshctl and meshd have the \
         same version"
    )]
    InvalidResponse {
        /// The daemon's address, in the format of `--host`.
        host: String,
        reason: String,
    },
    /// An object named on the command line does not exist.
    #[error("no such {kind}: {name}")]
    NoSuch {
        /// The object type, such as `service` or `node`.
        kind: &'static str,
        /// The name or ID as the user typed it.
        name: String,
    },
    /// Any other failure, with a message for the user.
    #[error("{0}")]
    Failed(String),
    /// A task has failed, and the restart policy allows no replacement.
    #[error("task {task_id} failed and will not be restarted: {error}")]
    TaskFailed { task_id: String, error: String },
    /// The command stopped waiting for a change, which continues in the background.
    #[error("{what} after {seconds} s; the operation continues in the background: {hint}")]
    TimedOut {
        /// A description of the unfinished state, such as `node n2 is not yet a manager`.
        what: String,
        /// The time that the command waited.
        seconds: u64,
        /// Advice on how to check progress and find the cause.
        hint: &'static str,
    },
    /// The `--format` template is invalid.
    #[error("template parsing error: {0}")]
    Template(#[from] mesh_template::TemplateError),
    /// A file could not be read.
    #[error("cannot read {path}: {source}")]
    File { path: String, source: std::io::Error },
    /// One or more steps failed, and their errors have already been printed.
    #[error("")]
    AlreadyReported,
    /// An I/O operation on the standard streams or the terminal failed.
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

impl CliError {
    /// Returns the process exit status: 64 (`EX_USAGE`) for usage and template errors, and 1 otherwise.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::Template(_) => 64,
            _ => 1,
        }
    }

    /// Returns whether the daemon responded with HTTP 404.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Daemon { status: 404, .. })
    }

    /// Converts the daemon's "not found" error for `name` to [`CliError::NoSuch`], whose message matches Docker's.
    /// Returns other errors unchanged.
    pub fn or_no_such(self, kind: &'static str, name: &str) -> Self {
        match self {
            Self::Daemon { status: 404, message } if message.ends_with(&format!("{name} not found")) => {
                Self::NoSuch { kind, name: name.to_owned() }
            }
            other => other,
        }
    }
}

/// Hints to append to common daemon errors, as pairs of a message substring and its hint. The first match wins.
const HINTS: [(&str, &str); 22] = [
    ("name conflicts with an existing object", "choose another name, or remove the existing object first"),
    ("update out of sequence", "the object was modified concurrently; try again"),
    (
        "is already in use by service",
        "publish a different port, or remove the port from the other service first",
    ),
    (
        "is in use by the following service",
        "first remove the secret or config from the service with `meshctl service update`",
    ),
    (
        "only updates to Labels are allowed",
        "secrets and configs are immutable; give the changed secret or config a new `name` in the Compose \
         file",
    ),
    (
        "is in use by service",
        "remove the service, or detach it from the network with `meshctl service update --network-rm`",
    ),
    ("is not down and can't be removed", "stop meshd on that node first, or use --force"),
    (
        "could not find an available IP",
        "remove services that are not needed, or use a network with a larger --subnet",
    ),
    ("This node is already part of a swarm", "leave it first: `meshctl swarm leave`"),
    (
        "It must be demoted to worker before removal",
        "run `meshctl node demote` first, or use --force if the manager is permanently lost",
    ),
    ("attempting to demote the last manager", "promote another node first: `meshctl node promote`"),
    ("would result in a loss of quorum", "start the unreachable managers, or promote another node first"),
    (
        "The swarm does not have a leader",
        "check `meshctl info` on each manager; if a majority is permanently lost, run `meshctl swarm init \
         --force-new-cluster --dry-run` on a surviving manager to preview the recovery",
    ),
    ("to connect this node to swarm and try again", "run `meshctl swarm init` or `meshctl swarm join`"),
    ("Worker nodes can't be used", "run the command on a manager; `meshctl info` lists their addresses"),
    (
        "Timeout was reached before node joined",
        "check progress with `meshctl info`, or cancel the join with `meshctl swarm leave`",
    ),
    ("needs to be unlocked before it can be used", "run `meshctl swarm unlock`"),
    ("invalid key provided", "run `meshctl swarm unlock-key` on an unlocked manager to display the key"),
    ("the backup has the nodes", "specify one of these nodes"),
    (" not found", "use the `ls` subcommand to list existing objects"),
    ("is ambiguous", "specify the full ID"),
    (
        "cannot rejoin the cluster",
        "this host also needs a route to the address; without IPv4, specify the manager's IPv6 address",
    ),
];

/// Formats the message for a failed connection to `host`, with advice that depends on the cause.
fn connect_failure(host: &str, reason: &std::io::Error) -> String {
    let advice = match host.split_once("://") {
        Some(("ssh", _)) => Some("you can log in with ssh, and run meshctl there without sudo"),
        Some(("tcp", _)) => {
            Some("the node is a manager with --tls-addr, and that your user exists in its cluster")
        }
        _ => None,
    };
    if let Some(advice) = advice {
        return format!("Cannot connect to the mesh daemon at {host}: {reason}. Check that {advice}.");
    }
    if reason.kind() == std::io::ErrorKind::PermissionDenied {
        return format!(
            "permission denied while trying to connect to the mesh daemon at {host}; run meshctl as root (for \
             example with sudo), or as a member of the group that owns the socket"
        );
    }
    format!(
        "Cannot connect to the mesh daemon at {host}. Is meshd running? The error was: {reason}. To use another \
         socket, pass --host or set MESH_HOST. In a lab, select a node with --node."
    )
}

/// Returns the hint for a daemon error, formatted as `" (HINT)"`, or an empty string if there is no hint.
fn hint(message: &str) -> String {
    // Show no hint for "executable file not found", which refers to a program in the container. The message would
    // otherwise match the "not found" hint, which suggests listing objects with `ls`.
    let found = HINTS
        .iter()
        .find(|(fragment, _)| message.contains(fragment) && !message.contains("executable file not found"));
    found.map(|(_, hint)| format!(" ({hint})")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect_error(kind: std::io::ErrorKind) -> CliError {
        CliError::Unreachable { host: "unix:///x".to_owned(), reason: kind.into() }
    }

    fn daemon_error(status: u16, message: &str) -> CliError {
        CliError::Daemon { status, message: message.to_owned() }
    }

    #[test]
    fn error_from_daemon_is_shown_with_docker_prefix_and_hint() {
        for (message, line) in [
            (
                "network nope not found",
                "Error response from daemon: network nope not found (use the `ls` subcommand to list existing objects)",
            ),
            ("no hint for this", "Error response from daemon: no hint for this"),
        ] {
            assert_eq!(daemon_error(404, message).to_string(), line);
        }
    }

    #[test]
    fn http_404_for_requested_object_is_reported_as_no_such_object() {
        let error = daemon_error(404, "service web not found").or_no_such("service", "web");
        assert_eq!(error.to_string(), "no such service: web");
        let other = daemon_error(404, "network back not found").or_no_such("service", "web");
        assert!(other.is_not_found(), "a missing network must not be reported as a missing service");
    }

    #[test]
    fn exit_status_is_64_only_for_usage_and_template_errors() {
        assert_eq!(CliError::Usage(String::new()).exit_status(), 64);
        assert_eq!(CliError::Template(mesh_template::TemplateError::TooExpensive).exit_status(), 64);
        assert_eq!(daemon_error(400, "x").exit_status(), 1);
        let absent = connect_error(std::io::ErrorKind::NotFound);
        assert!(
            absent
                .to_string()
                .starts_with("Cannot connect to the mesh daemon at unix:///x. Is meshd running? ")
        );
        assert_eq!(absent.exit_status(), 1);
    }

    #[test]
    fn socket_permission_error_suggests_sudo() {
        let message = connect_error(std::io::ErrorKind::PermissionDenied).to_string();
        assert!(message.starts_with("permission denied") && message.contains("sudo"), "{message}");
        assert!(!message.contains("Is meshd running?"), "{message}");
    }
}
