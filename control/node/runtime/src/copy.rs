//! Files that are copied into a running task and out of it, for every runtime.

use serde::{Deserialize, Serialize};

pub use mesh_archive::FileInfo;

/// Why a copy was not made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyFailure {
    /// There is nothing at the path.
    NotFound,
    /// The path or the archive asks for what cannot be.
    Refused,
    /// The file system of the task is read-only, or full, or broken.
    Failed,
}

/// Where files go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyTarget {
    /// A directory of the task, which has to exist.
    pub directory: String,
    /// Whether the files belong to the task's user, whatever the archive says.
    pub as_user: bool,
}
