//! Reads and writes the runtimes' JSON state files.

use std::fs::{self, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;

/// Reads a JSON state file. Returns `None` if it does not exist, and fails with `Corrupt` if it cannot be parsed.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, RuntimeError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(RuntimeError::io("read", path)(error)),
    };
    let damaged = |error: serde_json::Error| RuntimeError::Corrupt {
        path: path.to_owned(),
        reason: error.to_string(),
    };
    serde_json::from_slice(&bytes).map(Some).map_err(damaged)
}

/// Reads a JSON file like [`read`]. Fails with `RuntimeError::Format` if the file's `format` field differs from
/// `expected`.
pub fn read_versioned<T: DeserializeOwned>(path: &Path, expected: u32) -> Result<Option<T>, RuntimeError> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    match read(path)? {
        Some(Version { format: found }) if found != expected => Err(RuntimeError::Format {
            path: path.to_owned(),
            found,
            expected,
        }),
        _ => read(path),
    }
}

/// Converts a `Corrupt` error in `read` into `Ok(None)` and logs it. `consequence` is added to the log message, and
/// describes what happens without the file.
pub fn missing_if_corrupt<T>(
    read: Result<Option<T>, RuntimeError>,
    consequence: &str,
) -> Result<Option<T>, RuntimeError> {
    match read {
        Err(RuntimeError::Corrupt { path, reason }) => {
            tracing::error!(path = %path.display(), reason, "a task's state file is corrupt; {consequence}");
            Ok(None)
        }
        read => read,
    }
}

/// Writes a JSON state file atomically, without syncing it to disk.
pub fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), RuntimeError> {
    write_via(
        &path.with_extension(format!("{}.new", std::process::id())),
        path,
        value,
    )
}

/// Writes a JSON state file atomically and syncs it, so that it survives a power failure.
pub fn write_durable<T: Serialize>(path: &Path, value: &T) -> Result<(), RuntimeError> {
    let temp_path = path.with_extension("whole");
    write(&temp_path, value)?;
    let sync = |path: &Path| fs::File::open(path)?.sync_all();
    let kept = sync(&temp_path)
        .and_then(|()| fs::rename(&temp_path, path))
        .and_then(|()| path.parent().map_or(Ok(()), sync));
    kept.map_err(RuntimeError::io("write", path))
}

/// Writes `value` as JSON to `temp_path`, which may already exist, and renames `temp_path` to `path`.
pub fn write_via<T: Serialize>(temp_path: &Path, path: &Path, value: &T) -> Result<(), RuntimeError> {
    let written = serde_json::to_vec(value)
        .map_err(io::Error::from)
        .and_then(|bytes| overwrite(temp_path, &bytes))
        .and_then(|()| fs::rename(temp_path, path));
    written.map_err(RuntimeError::io("write", path))
}

/// Overwrites a file in place, so that its existing blocks are reused on a full file system.
pub fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    let end = file.stream_position()?;
    file.set_len(end)
}
