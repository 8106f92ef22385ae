//! Converts the backups' settings, progress and snapshots.

use mesh_api::backup::{
    BackupRun, BackupSnapshot, BackupStatus, PendingRestore, RepositoryAccess, password_in,
};
use mesh_core::backups::{Snapshot, restore};
use mesh_core::object::{self, Backups, PendingItem, Repository};
use mesh_core::secret::SecretString;
use mesh_core::store::Store;

use crate::{ConvertError, time_text};

/// Maximum total size of a repository's location and credentials, in bytes.
const ACCESS_MAX: usize = 100 << 10;

const SCHEMES: [&str; 7] = ["s3", "sftp", "b2", "azure", "gs", "swift", "rest"];

/// Validates the location and the credentials of a repository. No error quotes them.
pub fn repository(access: &RepositoryAccess) -> Result<Repository, ConvertError> {
    let RepositoryAccess { location, password, variables, ssh_key, ssh_known_hosts } = access;
    let refuse = |reason: &str| Err(ConvertError::field("Repository", reason));
    let scheme = location.split_once(':').map_or("", |(scheme, _)| scheme);
    let texts = || {
        [location, password, ssh_key, ssh_known_hosts]
            .into_iter()
            .chain(variables.iter().flat_map(<[_; 2]>::from))
    };
    let is_sftp = scheme == "sftp";
    if !SCHEMES.contains(&scheme) && !location.starts_with('/') {
        return refuse(&format!(
            "expected an absolute path, or one of the prefixes {}:",
            SCHEMES.join(":, ")
        ));
    } else if is_sftp
        && location["sftp:".len()..].trim_start_matches('/').split('@').any(|it| it.starts_with('-'))
    {
        return refuse("the user or the host starts with a hyphen");
    } else if password.is_empty() {
        return refuse("the password is empty");
    } else if texts().map(String::len).sum::<usize>() > ACCESS_MAX || texts().any(|it| it.contains('\0')) {
        return refuse(&format!("the credentials contain a null byte or are larger than {ACCESS_MAX} bytes"));
    } else if variables.keys().any(|name| !access.reads_variable(name) || name.contains('=')) {
        return refuse("a variable does not belong to this kind of storage");
    } else if [ssh_key, ssh_known_hosts].iter().any(|it| it.is_empty() == is_sftp) {
        return refuse("SFTP needs a private key and known hosts, and other kinds of storage accept neither");
    }
    Ok(Repository {
        location: SecretString::new(location),
        password: SecretString::new(password),
        variables: variables.iter().map(|(name, value)| (name.clone(), SecretString::new(value))).collect(),
        ssh_key: SecretString::new(ssh_key),
        ssh_known_hosts: SecretString::new(ssh_known_hosts),
    })
}

/// Returns the repository's location without any password.
pub fn location(repository: &Repository) -> String {
    let location = repository.location.expose();
    password_in(location).map_or(location.to_owned(), |it| location.replace(&format!("{it}@"), "***@"))
}

pub fn status(store: &Store, backups: &Backups) -> BackupStatus {
    let settings = &backups.settings;
    let next_run =
        backups.next_run.into_iter().chain(backups.retry_at).min().filter(|_| !store.is_rehearsal());
    let pending = |it| PendingRestore { obstacle: obstacle(store, it).unwrap_or_default(), ..pending(it) };
    BackupStatus {
        repository: location(&backups.repository),
        schedule: settings.schedule.clone(),
        time_zone: settings.time_zone.clone(),
        keep_daily: settings.keep_daily,
        keep_weekly: settings.keep_weekly,
        keep_monthly: settings.keep_monthly,
        next_run: next_run.map(time_text).unwrap_or_default(),
        running: backups.running.as_ref().map(run),
        last_run: backups.last_run.as_ref().map(run),
        is_rehearsal: store.is_rehearsal(),
        is_holding_node: !backups.held_nodes.is_empty(),
        pending: backups.pending.iter().map(pending).collect(),
        warnings: Vec::new(),
    }
}

fn run(run: &object::BackupRun) -> BackupRun {
    let object::BackupRun { number, started_at, volumes, images, added, .. } = *run;
    BackupRun {
        number,
        started_at: time_text(started_at),
        volumes,
        images,
        added,
        errors: run.errors.iter().map(ToString::to_string).collect(),
    }
}

/// Describes an item without its obstacle.
pub fn pending(it: &PendingItem) -> PendingRestore {
    PendingRestore {
        item: it.item.to_string(),
        saved_at: time_text(it.saved_at),
        obstacle: String::new(),
        has_failed: it.failure.is_some(),
    }
}

/// Returns the reason why the restore of an item has failed, or cannot start without a user's help.
pub fn obstacle(store: &Store, pending: &PendingItem) -> Option<String> {
    let has_no_node =
        restore::target(store, None).is_some() && restore::destination(store, pending).is_none();
    let waits = if pending.needs_namesake {
        "it is restored when a node with its hostname joins, or by `meshctl backup restore --node NODE`"
    } else {
        "no active node meets the constraints of its services; it is restored when such a node joins"
    };
    pending.failure.as_ref().map(|(_, error)| error.clone()).or(has_no_node.then(|| waits.to_owned()))
}

pub fn snapshot(it: Snapshot) -> BackupSnapshot {
    BackupSnapshot {
        id: it.id,
        cluster_id: it.cluster,
        time: time_text(it.at),
        kind: it.item.kind().to_owned(),
        name: it.item.name(),
        ends_complete_run: it.ends_complete_run,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(location: &str, variable: &str) -> RepositoryAccess {
        let variables = [(variable.to_owned(), "hunter2".to_owned())].into();
        RepositoryAccess {
            location: location.to_owned(),
            password: "hunter2".to_owned(),
            variables,
            ..Default::default()
        }
    }

    #[test]
    fn repository_cannot_select_programs() {
        assert!(repository(&access("s3:host/bucket", "AWS_SECRET_ACCESS_KEY")).is_ok());
        for (location, variable) in [
            ("s3:host/bucket", "LD_PRELOAD"),
            ("s3:host/bucket", "RESTIC_PASSWORD_COMMAND"),
            ("rclone:hunter2", "AWS_X"),
            ("relative/hunter2", "AWS_X"),
        ] {
            let error = repository(&access(location, variable)).unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn shown_location_has_no_password() {
        let stored =
            repository(&access("rest:https://me:hun/ter@2@host:8000/a", "RESTIC_REST_USERNAME")).unwrap();
        assert_eq!(location(&stored), "rest:https://me:***@host:8000/a");
    }
}
