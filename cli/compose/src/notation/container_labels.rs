//! Converts `--device`, `--privileged`, `--shm-size` and `--security-opt` into `mesh.*` container labels.
//!
//! meshd validates the values.

use mesh_api::engine::Map;
use mesh_api::label::{DEVICES, NO_NEW_PRIVILEGES, PRIVILEGED, SECURITY_OPT_PREFIX, SHM_SIZE};

use crate::context::ReadError;

/// The reason why a `--security-opt` option is invalid.
#[derive(Debug, thiserror::Error)]
pub enum SecurityOptError {
    #[error(
        "security option {option:?} is not supported: expected no-new-privileges, seccomp, apparmor or label=disable"
    )]
    Unsupported { option: String },
    #[error("security option {option:?} needs a value")]
    NoValue { option: String },
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("seccomp profile {path} is not valid JSON: {error}")]
    Profile { path: String, error: serde_json::Error },
}

/// Turns privileged mode on or off by editing the container's `labels`.
pub fn set_privileged(labels: &mut Map, privileged: bool) {
    set(labels, PRIVILEGED, privileged.then(|| "on".to_owned()));
}

/// Sets the size of `/dev/shm` in bytes. Zero selects the default.
pub fn set_shm_size(labels: &mut Map, bytes: i64) {
    set(labels, SHM_SIZE, (bytes != 0).then(|| bytes.to_string()));
}

/// Adds a device, given as `HOST_PATH[:CONTAINER_PATH][:PERMISSIONS]`. It replaces a device with the same container path.
pub fn add_device(labels: &mut Map, device: &str) {
    remove_device(labels, device);
    let list = labels
        .get(DEVICES)
        .map_or_else(|| device.to_owned(), |others| format!("{others},{device}"));
    set(labels, DEVICES, Some(list));
}

/// Removes the device that has the same container path as `device`.
pub fn remove_device(labels: &mut Map, device: &str) {
    let Some(list) = labels.get(DEVICES) else { return };
    let kept: Vec<_> = list
        .split(',')
        .filter(|known| container_path(known) != container_path(device))
        .collect();
    let list = (!kept.is_empty()).then(|| kept.join(","));
    set(labels, DEVICES, list);
}

fn container_path(device: &str) -> Option<&str> {
    device
        .trim()
        .split(':')
        .take(2)
        .filter(|part| part.starts_with('/'))
        .last()
}

/// Returns the name of the container label that stores a `--security-opt` option. `option` is `NAME`, `NAME=VALUE` or
/// `NAME:VALUE`. Fails if `NAME` is unknown.
pub fn security_opt_label(option: &str) -> Result<String, SecurityOptError> {
    match option.split(['=', ':']).next() {
        Some(name @ ("apparmor" | "label" | "no-new-privileges" | "seccomp")) => {
            Ok(format!("{SECURITY_OPT_PREFIX}{name}"))
        }
        _ => Err(SecurityOptError::Unsupported {
            option: option.to_owned(),
        }),
    }
}

/// Converts a `--security-opt` option into the name and value of a container label. For `seccomp=FILE`, calls `read` to
/// load the profile.
///
/// Fails if the option is unknown or lacks its value, or if the profile cannot be read as JSON.
pub fn security_opt(
    option: &str,
    read: impl FnOnce(&str) -> Result<String, ReadError>,
) -> Result<(String, String), SecurityOptError> {
    let label = security_opt_label(option)?;
    let value = match option.split_once(['=', ':']) {
        None if label == NO_NEW_PRIVILEGES => "on".to_owned(),
        None | Some((_, "")) => {
            return Err(SecurityOptError::NoValue {
                option: option.to_owned(),
            });
        }
        Some(("seccomp", path)) if !matches!(path, "builtin" | "unconfined") => {
            let profile = serde_json::from_str::<serde_json::Value>(&read(path)?);
            profile
                .map_err(|error| SecurityOptError::Profile {
                    path: path.to_owned(),
                    error,
                })?
                .to_string()
        }
        Some((_, value)) => value.to_owned(),
    };
    Ok((label, value))
}

fn set(labels: &mut Map, label: &str, value: Option<String>) {
    match value {
        Some(value) => labels.insert(label.to_owned(), value),
        None => labels.remove(label),
    };
}
