//! `shim copy`: reads or writes files of a running task, as one of its processes would see them. It counts to the task's
//! limits, has no more rights than the task's root, and is not seen by the task.
//!
//! Its output begins with a line that says how it went ([`CopyReport`]); an archive that is read follows.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;

use mesh_archive::{FileInfo, Ownership, Root, Unpack, pack};
use mesh_core::spec::ContainerOptions;

use super::exec::{ExecError, join};
use crate::copy::CopyFailure;
use crate::native::container;
use crate::native::task_dir::{TaskDir, TaskRecord};

/// What became of a copy: what is at the path, or why not.
pub type CopyReport = Result<FileInfo, (CopyFailure, String)>;

/// What is done, by the first word of the command; the second is the path.
pub const LOOK: &str = "look";
/// The archive goes to the standard output.
pub const READ: &str = "read";
/// The archive comes from the standard input.
pub const WRITE: &str = "write";
/// As [`WRITE`]; the files belong to the task's user.
pub const WRITE_AS_USER: &str = "write-as-user";

/// Does what `command` says in the task of this directory.
pub fn copy(dir: &TaskDir, command: &[String]) -> ExitCode {
    let [verb, path] = command else { return ExitCode::from(super::USAGE) };
    let path = Path::new(path);
    let done =
        enter(dir).map_err(|error| (CopyFailure::Failed, error.to_string())).and_then(|(record, root)| {
            let told = |error| explain(&record, path, &error);
            match verb.as_str() {
                WRITE => write(&root, path, Ownership::Archive).map_err(told),
                WRITE_AS_USER => {
                    let user = container::resolve_user(&record)
                        .map_err(|error| (CopyFailure::Refused, error.to_string()))?;
                    write(&root, path, Ownership::User(user.uid, user.gid)).map_err(told)
                }
                _ => root.look(path).map_err(told),
            }
            .map(|found| (root, found))
        });
    let sent = match done {
        Ok((root, found)) => send(&Ok(found)).and_then(|()| match verb.as_str() {
            READ => pack(&root, path, None, io::stdout().lock()),
            _ => Ok(()),
        }),
        Err(failure) => send(&Err(failure)),
    };
    if sent.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn send(report: &CopyReport) -> io::Result<()> {
    let mut line = serde_json::to_vec(report)?;
    line.push(b'\n');
    io::stdout().write_all(&line)
}

fn write(root: &Root, path: &Path, ownership: Ownership) -> io::Result<FileInfo> {
    Unpack { root, directory: path, name: None, ownership }.run(io::stdin().lock())?;
    root.look(path)
}

/// Enters the task's file system, with the rights that its root has.
fn enter(dir: &TaskDir) -> Result<(TaskRecord, Root), ExecError> {
    let (record, pidfd): (TaskRecord, OwnedFd) = join(dir)?;
    container::enter_namespaces(&pidfd)?;
    container::keep_rights_of(&ContainerOptions::default())?;
    let root = Root::open(Path::new("/")).map_err(container::step("open the task's root"))?;
    Ok((record, root))
}

fn explain(record: &TaskRecord, path: &Path, error: &io::Error) -> (CopyFailure, String) {
    let (path, container) = (path.display(), &record.launch.name);
    match error.kind() {
        io::ErrorKind::NotFound => {
            (CopyFailure::NotFound, format!("Could not find the file {path} in container {container}"))
        }
        io::ErrorKind::NotADirectory
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::Unsupported
        | io::ErrorKind::ReadOnlyFilesystem => {
            (CopyFailure::Refused, format!("{path} in container {container}: {error}"))
        }
        _ => (CopyFailure::Failed, format!("{path} in container {container}: {error}")),
    }
}
