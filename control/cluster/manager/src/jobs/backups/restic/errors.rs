//! Interprets restic's standard error, because its exit status does not identify a failure in all versions.

use std::io;

use mesh_api::backup::password_in;
use mesh_api::backup::settings::{CA_CERTIFICATES, CLIENT_CERTIFICATE};
use mesh_model::object::Repository;
use serde::Deserialize;

/// The start of the lines that restic relays from ssh.
const SSH_PREFIX: &str = "subprocess ssh: ";
const NO_BUCKET: &str = "bucket does not exist";
/// Errors that newer versions of restic retry in vain for 15 minutes, apart from those of certificates.
const PERMANENT: [&str; 5] = [
    NO_BUCKET,
    "Access Denied",
    "Access Key Id",
    "access key ID",
    "HTTP response to HTTPS client",
];
/// The phrases, in lower case, with which the kinds of storage refuse a deletion.
const REFUSALS: [&str; 8] = [
    "forbidden",
    "denied",
    "not permitted",
    "unauthorized",
    "not authorized",
    "immutab",
    "worm protected",
    "403:",
];
/// The starts of the lines that explain nothing, such as those of a stack trace.
const NOISE: [&str; 6] = [
    "\t",
    "github.com/",
    "golang.org/",
    "main.",
    "runtime.",
    "Is there a repository",
];
/// Maximum number of lines from restic in an error.
const LINES_MAX: usize = 3;

/// The reason why a command has failed. No message contains a credential.
#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    #[error("the password of the repository is wrong")]
    WrongPassword,
    #[error("cannot open the repository: {0}")]
    Unopened(String),
    #[error("the repository is locked by another client: {0}")]
    Locked(String),
    #[error(
        "the storage's certificate is not valid: {0}; for a private CA, set {CA_CERTIFICATES} to its file in \
         --env-file"
    )]
    ServerCertificate(String),
    #[error(
        "the storage demands a valid client certificate: {0}; set {CLIENT_CERTIFICATE} to a file with the \
         certificate and its key in --env-file"
    )]
    ClientCertificate(String),
    #[error("the storage refuses to delete a snapshot: {0}")]
    AppendOnly(String),
    #[error(
        "the storage refuses to delete restic's lock: {0}; even append-only storage must allow deletions in the \
         directory locks"
    )]
    LockKept(String),
    #[error("restic has failed: {0}")]
    Failed(String),
    /// The data to save has not arrived completely.
    #[error("{0}")]
    Input(String),
}

impl From<io::Error> for ResticError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// An error that makes a command fail, whatever its exit status, and that no retry can fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    SnapshotKept,
    LockKept,
    Other,
}

/// The essence of one command's standard error: its first lines and its last one.
#[derive(Debug, Default)]
pub(super) struct Errors {
    lines: Vec<String>,
    obstacle: Option<Obstacle>,
}

fn rejects_server(text: &str) -> bool {
    text.contains("x509: ")
}

fn rejects_client(text: &str) -> bool {
    text.split_once("remote error: tls: ")
        .is_some_and(|(_, alert)| alert.contains("certificate"))
}

/// Returns the obstacle in a `line` such as `Remove(<snapshot/e0a0>) failed: 403 Forbidden`.
///
/// restic 0.14 retries a refused deletion and then fails. 0.18 reports it once and succeeds, and 0.19 fails at once.
fn refused_deletion(line: &str) -> Option<Obstacle> {
    let (kind, rest) = line.strip_prefix("Remove(<")?.split_once('/')?;
    let cause = rest.split_once(": ")?.1.to_lowercase();
    match kind {
        _ if !REFUSALS.iter().any(|it| cause.contains(it)) => None,
        "snapshot" => Some(Obstacle::SnapshotKept),
        "lock" => Some(Obstacle::LockKept),
        _ => None,
    }
}

impl Errors {
    /// Records one line of the standard error. Returns `true` if restic has begun to retry a request in vain.
    pub fn record(&mut self, bytes: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct ExitError {
            message: String,
        }
        // The lines after an obstacle only describe the interruption.
        if self.obstacle.is_some() {
            return false;
        }
        let text = serde_json::from_slice(bytes).map_or_else(
            |_| String::from_utf8_lossy(bytes).into(),
            |it: ExitError| it.message,
        );
        text.lines().for_each(|line| self.keep(line));
        let is_retry = text.contains("retrying after");
        let is_permanent =
            PERMANENT.iter().any(|it| text.contains(it)) || rejects_server(&text) || rejects_client(&text);
        self.obstacle = refused_deletion(&text).or((is_retry && is_permanent).then_some(Obstacle::Other));
        is_retry && self.obstacle.is_some()
    }

    fn keep(&mut self, line: &str) {
        if line.is_empty() || NOISE.iter().any(|it| line.starts_with(it)) {
            return;
        }
        // Only the cause of a retry is of interest.
        let cause = line
            .split_once("returned error, retrying after ")
            .and_then(|it| it.1.split_once(": "));
        let line = cause
            .map_or(line, |it| it.1)
            .trim_start_matches("Fatal: ")
            .to_owned();
        // ssh states its reason in its last line.
        if line.starts_with(SSH_PREFIX) {
            self.lines.retain(|it| !it.starts_with(SSH_PREFIX));
        }
        if !self.lines.contains(&line) {
            self.lines.truncate(LINES_MAX - 1);
            self.lines.push(line);
        }
    }

    /// Returns whether the command has failed even if its exit status is 0.
    pub fn has_obstacle(&self) -> bool {
        self.obstacle.is_some()
    }

    /// Returns the error of the failed command. `cause` is the failure that meshd has observed itself.
    pub fn classify(self, cause: Option<io::Error>, repository: &Repository) -> ResticError {
        let cause = cause.filter(|_| self.obstacle.is_none()).map(|it| it.to_string());
        let mut lines: Vec<_> = cause.into_iter().chain(self.lines).collect();
        lines.retain(|line| line != repository.location.expose());
        match redact(lines.join("; "), repository) {
            text if self.obstacle == Some(Obstacle::SnapshotKept) => ResticError::AppendOnly(text),
            text if self.obstacle == Some(Obstacle::LockKept) => ResticError::LockKept(text),
            text if rejects_server(&text) => ResticError::ServerCertificate(text),
            text if rejects_client(&text) => ResticError::ClientCertificate(text),
            text if text.contains("wrong password or no key found") => ResticError::WrongPassword,
            text if text.contains("unable to open config file") || text.contains(NO_BUCKET) => {
                ResticError::Unopened(text)
            }
            text if text.contains("repository is already locked") => ResticError::Locked(text),
            // restic can exit before it has passed on ssh's reason.
            text if text.contains("unable to start the sftp session") && !text.contains(SSH_PREFIX) => {
                ResticError::Failed(
                    text + "; check the server's address, its key in --ssh-known-hosts, and --ssh-key",
                )
            }
            text => ResticError::Failed(text),
        }
    }
}

fn redact(text: String, repository: &Repository) -> String {
    let Repository {
        location,
        password,
        variables,
        ..
    } = repository;
    let is_secret = |name: &str| {
        ["KEY", "SECRET", "PASSWORD", "TOKEN", "SAS"]
            .iter()
            .any(|it| name.contains(it))
    };
    let secrets = variables
        .iter()
        .filter(|(name, _)| is_secret(name))
        .map(|(_, value)| value.expose());
    let secrets = secrets
        .chain([password.expose()])
        .chain(password_in(location.expose()));
    // A short value would also match ordinary words.
    secrets
        .filter(|it| it.len() >= 8)
        .fold(text, |text, secret| text.replace(secret, "***"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: &str = "returned error, retrying after 552.4033ms";

    /// Returns whether `line` interrupts restic, and the resulting error.
    fn judge(line: &str) -> (bool, ResticError) {
        let mut errors = Errors::default();
        let interrupts = errors.record(line.as_bytes());
        (interrupts, errors.classify(None, &Repository::default()))
    }

    #[test]
    fn refused_deletion_of_a_snapshot_means_append_only() {
        for cause in [
            "blob not removed, server response: 403 Forbidden (403)",
            "Access Denied.",
        ] {
            let line = format!("Remove(<snapshot/e0a04a375d>) {RETRY}: {cause}");
            assert!(
                matches!(judge(&line), (true, ResticError::AppendOnly(_))),
                "{line}"
            );
        }
        let once = "Remove(<snapshot/bc3cb23eef>) failed: unexpected HTTP response (403): 403 Forbidden";
        assert!(matches!(judge(once), (false, ResticError::AppendOnly(_))));
        assert!(matches!(
            judge(&once.replace("snapshot", "lock")),
            (false, ResticError::LockKept(_))
        ));
    }

    #[test]
    fn outage_during_a_deletion_is_retried() {
        for cause in [
            "server response: 503 Service Unavailable (503)",
            "Delete \"http://a/403\": EOF",
        ] {
            let line = format!("Remove(<snapshot/403a04a375>) {RETRY}: {cause}");
            assert!(matches!(judge(&line), (false, ResticError::Failed(_))), "{line}");
        }
    }

    #[test]
    fn certificate_error_is_neither_retried_nor_a_missing_repository() {
        let unknown = "Head \"https://a/config\": x509: certificate signed by unknown authority";
        let retried = judge(&format!("Stat(<config/>) {RETRY}: {unknown}"));
        assert!(matches!(retried, (true, ResticError::ServerCertificate(_))));
        let fatal = judge(&format!("Fatal: unable to open config file: {unknown}"));
        assert!(matches!(fatal, (false, ResticError::ServerCertificate(_))));
        let demanded = judge(&format!(
            "Stat(<config/>) {RETRY}: remote error: tls: certificate required"
        ));
        assert!(matches!(demanded, (true, ResticError::ClientCertificate(_))));
    }
}
