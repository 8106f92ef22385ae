//! The state file, which holds the latest DNS table so that a restarted server can answer immediately.
//!
//! The file consists of a line with the format version, the SHA-256 hash of the body, and the encoded table.
//! It is replaced atomically. The server renames a corrupt file instead of overwriting it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use crate::table::Table;

const FORMAT: &[u8] = b"mesh-dns table 4\n";
const DIGEST_LENGTH: usize = 32;

/// An error in loading or saving the file that stores the DNS table.
#[derive(Debug, thiserror::Error)]
pub enum TableFileError {
    /// A file operation failed.
    #[error("cannot {action} {}: {error}", .path.display())]
    Io {
        /// The failed operation, as a verb for the error message.
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    /// The file is damaged or has a different format version.
    #[error("{} is corrupt: {problem}", .path.display())]
    Corrupt { path: PathBuf, problem: &'static str },
}

fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> TableFileError + 'a {
    move |error| TableFileError::Io { action, path: path.to_owned(), error }
}

/// Loads the table from `path`. Returns `None` if the file does not exist. Fails if it is unreadable or corrupt.
pub fn load(path: &Path) -> Result<Option<Table>, TableFileError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io("read", path)(error)),
    };
    decode(&bytes).map(Some).map_err(|problem| TableFileError::Corrupt { path: path.to_owned(), problem })
}

fn decode(bytes: &[u8]) -> Result<Table, &'static str> {
    let rest = bytes.strip_prefix(FORMAT).ok_or("unknown header or format version")?;
    let (digest, body) = rest.split_at_checked(DIGEST_LENGTH).ok_or("the file is truncated")?;
    if Sha256::digest(body).as_slice() != digest {
        return Err("checksum mismatch");
    }
    mesh_encoding::decode(body).map_err(|_| "cannot decode the DNS table")
}

/// Writes `table` to a temporary file, syncs it and renames it to `path`.
pub fn save(path: &Path, table: &Table) -> Result<(), TableFileError> {
    let body = mesh_encoding::encode(table);
    let new = path.with_added_extension(format!("new-{}", std::process::id()));
    let mut file = File::create(&new).map_err(io("create", &new))?;
    for part in [FORMAT, Sha256::digest(&body).as_slice(), &body] {
        file.write_all(part).map_err(io("write", &new))?;
    }
    file.sync_all().map_err(io("sync", &new))?;
    fs::rename(&new, path).map_err(io("replace", path))
}
