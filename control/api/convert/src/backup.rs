//! Converts the backups' settings, progress and snapshots.

use std::collections::BTreeMap;

use mesh_api::backup::settings::{CLIENT_CERTIFICATE, GOOGLE_KEY, Passing, Refused};
use mesh_api::backup::{
    BackupContent, BackupRun, BackupSnapshot, BackupStatus, HOST_PREFIX, PendingRestore, RepositoryAccess,
    password_in,
};
use mesh_core::features::backups::{Snapshot, snapshot_days};
use mesh_core::features::data::{Piece, Saving};
use mesh_core::store::Store;
use mesh_model::object::{self, BackupSettings, Backups, PendingItem, Repository};
use mesh_model::secret::SecretString;
use mesh_model::time::Timestamp;
use mesh_status::backup::obstacle;
use serde_json::Value;

use crate::{ConvertError, time_text};

/// Maximum total size of a repository's location and credentials, in bytes.
const ACCESS_MAX: usize = 100 << 10;

const SCHEMES: [&str; 7] = ["s3", "sftp", "b2", "azure", "gs", "swift", "rest"];

/// Validates the location and the credentials of a repository. No error quotes them.
pub fn repository(access: &RepositoryAccess) -> Result<Repository, ConvertError> {
    let RepositoryAccess {
        location,
        password,
        variables,
        files,
        options,
        ssh_key,
        ssh_known_hosts,
    } = access;
    let refuse = |reason: &str| Err(ConvertError::field("Repository", reason));
    let scheme = location.split_once(':').map_or("", |(scheme, _)| scheme);
    let texts = || {
        [location, password, ssh_key, ssh_known_hosts].into_iter().chain(
            variables
                .iter()
                .chain(files)
                .chain(options)
                .flat_map(<[_; 2]>::from),
        )
    };
    let is_sftp = scheme == "sftp";
    if !SCHEMES.contains(&scheme) && !location.starts_with('/') {
        return refuse(&format!(
            "expected an absolute path, or one of the prefixes {}:",
            SCHEMES.join(":, ")
        ));
    } else if is_sftp
        && location["sftp:".len()..]
            .trim_start_matches('/')
            .split('@')
            .any(|it| it.starts_with('-'))
    {
        return refuse("the user or the host starts with a hyphen");
    } else if password.is_empty() {
        return refuse("the password is empty");
    } else if texts().map(String::len).sum::<usize>() > ACCESS_MAX || texts().any(|it| it.contains('\0')) {
        return refuse(&format!(
            "the credentials contain a null byte or are larger than {ACCESS_MAX} bytes"
        ));
    } else if [ssh_key, ssh_known_hosts]
        .iter()
        .any(|it| it.is_empty() == is_sftp)
    {
        return refuse("SFTP needs a private key and known hosts, and other kinds of storage accept neither");
    }
    check_settings(access)?;
    Ok(Repository {
        location: SecretString::new(location),
        password: SecretString::new(password),
        variables: secrets(variables),
        files: secrets(files),
        options: options.clone(),
        ssh_key: SecretString::new(ssh_key),
        ssh_known_hosts: SecretString::new(ssh_known_hosts),
    })
}

fn secrets(values: &BTreeMap<String, String>) -> BTreeMap<String, SecretString> {
    values
        .iter()
        .map(|(name, value)| (name.clone(), SecretString::new(value)))
        .collect()
}

/// Fails if a variable, a file or an option must not reach restic.
fn check_settings(access: &RepositoryAccess) -> Result<(), ConvertError> {
    let refuse = |name: &str, reason: &dyn std::fmt::Display| {
        let name = name.split('=').next().unwrap_or_default();
        ConvertError::field("Repository", format!("cannot use {name:?}: {reason}"))
    };
    for name in access.variables.keys() {
        if access.passing(name).map_err(|reason| refuse(name, &reason))? == Passing::File {
            return Err(refuse(
                name,
                &"meshd reads no path from a client; send the file's contents in Files",
            ));
        }
    }
    for (name, contents) in &access.files {
        if access.passing(name) != Ok(Passing::File) {
            return Err(refuse(name, &Refused::Unrelated));
        }
        check_file(name, contents).map_err(|reason| refuse(name, &reason))?;
    }
    for (name, value) in &access.options {
        access
            .check_option(name, value)
            .map_err(|reason| refuse(name, &reason))?;
    }
    Ok(())
}

/// Fails with the reason if `contents` are not the kind of file that the variable `name` stands for.
fn check_file(name: &str, contents: &str) -> Result<(), &'static str> {
    if name == GOOGLE_KEY {
        // Google's other types of credentials name files and programs that supply a token.
        let key: Value = serde_json::from_str(contents).unwrap_or_default();
        return match key["type"].as_str() {
            Some("service_account" | "authorized_user") => Ok(()),
            _ => Err("the file must be a JSON key of the type service_account or authorized_user"),
        };
    }
    if !contents.contains("-----BEGIN CERTIFICATE-----") {
        return Err("the file has no certificate in PEM format");
    }
    if name == CLIENT_CERTIFICATE && !contents.contains("PRIVATE KEY-----") {
        return Err("the file must have the certificate and its private key in PEM format");
    }
    Ok(())
}

/// Returns the command with which another machine deletes the cluster's old backups from append-only storage.
///
/// Unlike `--keep-daily`, this policy gives an intruder's snapshots no way to displace recent backups.
pub fn prune_command(store: &Store, settings: &BackupSettings) -> String {
    let cluster = store.cluster().map_or_default(|it| it.id.to_string());
    let days = snapshot_days(settings);
    format!("restic forget --host {HOST_PREFIX}{cluster} --group-by host --keep-within {days}d --prune")
}

/// Returns the repository's location without any password.
pub fn location(repository: &Repository) -> String {
    let location = repository.location.expose();
    password_in(location).map_or(location.to_owned(), |it| {
        location.replace(&format!("{it}@"), "***@")
    })
}

pub fn status(store: &Store, backups: &Backups) -> BackupStatus {
    let settings = &backups.settings;
    let next_run = backups
        .next_run
        .into_iter()
        .chain(backups.retry_at)
        .min()
        .filter(|_| !store.is_rehearsal());
    let pending = |it| PendingRestore {
        obstacle: obstacle(store, it).unwrap_or_default(),
        ..pending(it)
    };
    BackupStatus {
        repository: location(&backups.repository),
        schedule: settings.schedule.clone(),
        time_zone: settings.time_zone.clone(),
        keep_daily: settings.keep_daily,
        keep_weekly: settings.keep_weekly,
        keep_monthly: settings.keep_monthly,
        prune_command: if backups.is_append_only {
            prune_command(store, settings)
        } else {
            String::new()
        },
        next_run: next_run.map_or_default(time_text),
        running: backups.running.as_ref().map(run),
        last_run: backups.last_run.as_ref().map(run),
        is_rehearsal: store.is_rehearsal(),
        is_holding_node: !backups.held_nodes.is_empty(),
        pending: backups.pending.iter().map(pending).collect(),
        ..BackupStatus::default()
    }
}

/// Describes a piece of the inventory, which has `size` bytes.
pub fn content(store: &Store, piece: &Piece, size: Option<u64>) -> BackupContent {
    let (omission, next) = match &piece.saving {
        Saving::From { .. } => Default::default(),
        Saving::Excluded => ("it has the label mesh.backup=off".to_owned(), String::new()),
        Saving::Omitted(omission) => (omission.to_string(), piece.next_step(store, *omission)),
        Saving::Fails(reason) => (reason.clone(), String::new()),
    };
    BackupContent {
        item: piece.to_string(),
        size,
        omission,
        next,
    }
}

fn run(run: &object::BackupRun) -> BackupRun {
    let object::BackupRun {
        number,
        started_at,
        volumes,
        images,
        added,
        ..
    } = *run;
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

pub fn snapshot(it: Snapshot, now: Timestamp) -> BackupSnapshot {
    BackupSnapshot {
        is_in_future: it.is_in_future(now),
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

    #[test]
    fn pruning_keeps_snapshots_that_backups_reuse() {
        let store = Store::default();
        let settings = BackupSettings {
            keep_daily: 3,
            keep_weekly: 0,
            keep_monthly: 0,
            ..BackupSettings::default()
        };
        assert!(prune_command(&store, &settings).contains("--keep-within 10d"));
    }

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
    fn daemon_takes_contents_of_files_and_never_paths() {
        let error = repository(&access("gs:a:/", GOOGLE_KEY)).unwrap_err().to_string();
        assert!(error.contains("reads no path"), "{error}");
        let with_file = |name: &str, contents: &str| {
            let files = [(name.to_owned(), contents.to_owned())].into();
            repository(&RepositoryAccess {
                files,
                ..access("gs:a:/", "GOOGLE_PROJECT_ID")
            })
        };
        let key = r#"{"type": "service_account"}"#;
        assert_eq!(
            with_file(GOOGLE_KEY, key).unwrap().files[GOOGLE_KEY].expose(),
            key
        );
        for (name, contents) in [
            (
                GOOGLE_KEY,
                r#"{"type": "external_account", "credential_source": {"file": "/hunter2"}}"#,
            ),
            ("RESTIC_CACERT", "hunter2"),
            (CLIENT_CERTIFICATE, "-----BEGIN CERTIFICATE-----hunter2"),
            ("../passwd", "-----BEGIN CERTIFICATE-----hunter2"),
        ] {
            assert!(
                !with_file(name, contents)
                    .unwrap_err()
                    .to_string()
                    .contains("hunter2"),
                "{name}"
            );
        }
    }

    #[test]
    fn shown_location_has_no_password() {
        let stored = repository(&access(
            "rest:https://me:hun/ter@2@host:8000/a",
            "RESTIC_REST_USERNAME",
        ))
        .unwrap();
        assert_eq!(location(&stored), "rest:https://me:***@host:8000/a");
    }
}
