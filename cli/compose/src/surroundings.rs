//! The environment variables and files that compose files refer to.

use std::io;
use std::path::{Component, Path, PathBuf};

use crate::error::ComposeError;
use crate::variables::Variables;

/// The environment in which compose files are read.
pub struct Surroundings {
    /// The user's environment.
    pub variables: Variables,
    /// Where relative paths begin.
    pub folder: PathBuf,
    /// Reads a file.
    pub read: fn(&Path) -> io::Result<Vec<u8>>,
}

impl Surroundings {
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        absolute(&self.folder, path)
    }

    pub(crate) fn bytes(&self, path: &Path) -> Result<Vec<u8>, ComposeError> {
        (self.read)(path).map_err(|error| unreadable(path, &error.to_string()))
    }

    pub(crate) fn text(&self, path: &Path) -> Result<String, ComposeError> {
        String::from_utf8(self.bytes(path)?).map_err(|_| unreadable(path, "it is not UTF-8"))
    }
}

fn unreadable(path: &Path, reason: &str) -> ComposeError {
    ComposeError::File { path: path.display().to_string(), reason: reason.to_owned() }
}

/// A path that begins in `folder` unless it is absolute, without `.` and `..`.
fn absolute(folder: &Path, path: &str) -> PathBuf {
    if path.starts_with('/') {
        return path.into();
    }
    let mut whole = PathBuf::new();
    for part in folder.join(path).components() {
        match part {
            Component::ParentDir => {
                whole.pop();
            }
            Component::CurDir => {}
            part => whole.push(part),
        }
    }
    whole
}
