//! The state file, which holds the latest DNS table so that a restarted server can answer immediately.
//!
//! The file consists of a line with the format version, the SHA-256 hash of the body, and the body. The body is the
//! encoded table, or is empty if there is none. The confined server cannot create files, so it overwrites the file in
//! place, and the hash detects an interrupted write. meshd never reads the file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mesh_process::quarantine;
use sha2::{Digest as _, Sha256};

use crate::table::Table;

const FORMAT: &[u8] = b"mesh-dns table 4\n";
const DIGEST_LENGTH: usize = 32;

/// Opens or creates the file for writing, and returns it with its body. A corrupt file is moved aside first.
pub fn open(path: &Path) -> io::Result<(File, Vec<u8>)> {
    match fs::read(path) {
        Ok(bytes) => match body(&bytes) {
            Ok(body) => return Ok((File::options().write(true).open(path)?, body.to_vec())),
            Err(problem) => {
                // Replace the previous copy, because a compromised server could otherwise fill the file system.
                let _usually_missing = fs::remove_file(path.with_added_extension("corrupt-1"));
                quarantine::move_aside(path, &format_args!("{problem}; starting without a DNS table"))?;
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let file = File::create(path)?;
    // A full file system must not keep the server from starting. Saving the first table reports the error.
    drop(write(&file, &[]));
    Ok((file, Vec::new()))
}

fn body(bytes: &[u8]) -> Result<&[u8], &'static str> {
    let rest = bytes
        .strip_prefix(FORMAT)
        .ok_or("unknown header or format version")?;
    let (digest, body) = rest
        .split_at_checked(DIGEST_LENGTH)
        .ok_or("the file is truncated")?;
    if Sha256::digest(body).as_slice() == digest {
        Ok(body)
    } else {
        Err("checksum mismatch")
    }
}

/// Decodes the body that [`open`] returned. Returns `None` if it is empty or invalid.
pub fn decode(body: &[u8]) -> Option<Table> {
    let table = (!body.is_empty()).then(|| mesh_encoding::decode(body))?;
    table
        .inspect_err(|error| tracing::error!(%error, "cannot decode the saved DNS table"))
        .ok()
}

/// Replaces the file's table. After a failure, the file holds no table.
pub fn save(file: &File, table: &Table) -> io::Result<()> {
    write(file, &mesh_encoding::encode(table)).inspect_err(|_| drop(write(file, &[])))
}

fn write(file: &File, body: &[u8]) -> io::Result<()> {
    let bytes = [FORMAT, Sha256::digest(body).as_slice(), body].concat();
    file.write_all_at(&bytes, 0)?;
    file.set_len(bytes.len() as u64)
}
