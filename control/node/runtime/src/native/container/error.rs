//! Errors from setting up a container's process.

use std::io;

use crate::error::Origin;

/// Why a process did not become a container's. The text follows Docker's words where it has some.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A step failed that is the same for every task.
    #[error("cannot {doing}: {source}")]
    Step {
        /// The step, as a verb.
        doing: String,
        /// Why it failed.
        source: io::Error,
    },
    /// A step failed that depends on the task's spec or image.
    #[error("cannot {doing}: {source}")]
    TaskStep {
        /// The step, as a verb.
        doing: String,
        /// Why it failed.
        source: io::Error,
    },
    /// The image or the launch names no program.
    #[error("no command specified")]
    NoCommand,
    /// The program is not in the root file system.
    #[error("exec: {program:?}: {}", if program.contains('/') { "no such file or directory" } else { "executable file not found in $PATH" })]
    NotFound {
        /// As given.
        program: String,
    },
    /// The program is there and cannot be run.
    #[error("exec: {program:?}: {source}")]
    NotRunnable {
        /// As given.
        program: String,
        /// Why.
        source: io::Error,
    },
    /// The image has no such user or group.
    #[error("unable to find {kind} {name}: no matching entries in {file} file")]
    NoUser {
        /// `user` or `group`.
        kind: &'static str,
        /// As given.
        name: String,
        /// Where it was looked for.
        file: &'static str,
    },
    /// The kernel has no such capability.
    #[error("invalid capability: {name:?}")]
    NoCapability {
        /// As given.
        name: String,
    },
    /// A string holds a byte 0.
    #[error("{field} contains a byte 0")]
    Nul {
        /// Which string.
        field: &'static str,
    },
    /// The image cannot be a root file system.
    #[error("the image's {path} is no directory")]
    NoDirectory {
        /// Path inside the image.
        path: String,
    },
}

impl SetupError {
    /// Exit status of a shell for it: 127 for what is not found, 126 for what cannot be run.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::NotFound { .. }) { 127 } else { 126 }
    }

    /// Whose trouble it is.
    pub fn origin(&self) -> Origin {
        match self {
            Self::Step { .. } => Origin::Node,
            // EAGAIN: execve(2) knows no other reason than the task's own limit of processes.
            Self::NotRunnable { source, .. } if source.kind() == io::ErrorKind::WouldBlock => Origin::Task,
            Self::TaskStep { source, .. } | Self::NotRunnable { source, .. } => Origin::of_io(source),
            Self::NoCommand
            | Self::NotFound { .. }
            | Self::NoUser { .. }
            | Self::NoCapability { .. }
            | Self::Nul { .. }
            | Self::NoDirectory { .. } => Origin::Task,
        }
    }
}

/// Names the step that an error comes from, one that is the same for every task.
pub fn step<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> SetupError {
    |error| SetupError::Step { doing: doing.into(), source: error.into() }
}

/// Names the step that an error comes from, one that depends on the task's spec or image.
pub fn task_step<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> SetupError {
    |error| SetupError::TaskStep { doing: doing.into(), source: error.into() }
}
