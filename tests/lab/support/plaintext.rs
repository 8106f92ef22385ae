//! Searches files and buffers for data that must not be readable.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::harness::Lab;

/// Returns all regular files under `dir`, recursively.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| {
            let kind = fs::symlink_metadata(&path).unwrap().file_type();
            if kind.is_dir() {
                files(&path)
            } else if kind.is_file() {
                vec![path]
            } else {
                Vec::new()
            }
        })
        .collect()
}

/// Returns the files under `dir` that contain the bytes `wanted`.
pub fn files_containing(dir: &Path, wanted: &[u8]) -> Vec<PathBuf> {
    assert!(wanted.len() >= 8, "{wanted:?} is too short to search for");
    let read = |path: &PathBuf| match fs::read(path) {
        // Treat a file that cannot be read as empty. This is expected for bind-mounted namespaces, pinned BPF objects,
        // and temporary files that were just renamed.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(nix::libc::EINVAL | nix::libc::EIO | nix::libc::ENOENT)
            ) =>
        {
            Vec::new()
        }
        other => other.unwrap(),
    };
    files(dir)
        .into_iter()
        .filter(|path| contains_bytes(&read(path), wanted))
        .collect()
}

pub fn contains_bytes(bytes: &[u8], wanted: &[u8]) -> bool {
    memchr::memmem::find(bytes, wanted).is_some()
}

pub fn assert_not_on_disk(lab: &Lab, secret: &str) {
    for node in lab.running_nodes() {
        let files = files_containing(&lab.disk(node), secret.as_bytes());
        assert!(
            files.is_empty() && !contains_bytes(&lab.log(node), secret.as_bytes()),
            "n{node}: {files:?}"
        );
    }
}
