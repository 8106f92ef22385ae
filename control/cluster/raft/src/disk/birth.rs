//! The record of a state file's creation time, with which the daemon detects a file that was restored from a copy.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::redb_disk::sync_directory;

/// Returns the path of the file that records the state file's creation time.
pub fn record_path(state: &Path) -> PathBuf {
    state.with_extension("born")
}

/// Returns a file's creation time in nanoseconds since the Unix epoch, if the file system provides it.
pub fn creation_time(file: &Path) -> Option<u128> {
    let creation_time = fs::metadata(file).and_then(|file| file.created()).ok()?;
    creation_time
        .duration_since(UNIX_EPOCH)
        .ok()
        .map(|since| since.as_nanos())
}

/// Durably renames `new` to `state`, and records the new creation time. The record is absent during the rename, so
/// that neither file is mistaken for a copy after a crash. After an error, either file can be at `state`.
pub(super) fn replace_state_file(new: &Path, state: &Path) -> io::Result<()> {
    let record = record_path(state);
    if record.try_exists()? {
        fs::remove_file(&record)?;
        sync_directory(state)?;
    }
    fs::rename(new, state)?;
    sync_directory(state)?;
    let Some(time) = creation_time(state) else {
        return Ok(());
    };
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(record);
    if let Err(error) = file.and_then(|mut file| file.write_all(time.to_string().as_bytes())) {
        tracing::warn!(%error, "failed to record when the Raft state was created");
    }
    Ok(())
}
