//! The `shim copy` helper process, which reads or writes files in the mount namespace of a running task.
//!
//! The helper counts towards the task's resource limits and has only the default capabilities. The task cannot see it.
//! The helper first prints a [`CopyReport`] as one line of JSON. When it reads files, an archive of those files
//! follows.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use mesh_archive::{FileInfo, Ownership, Root, Unpack, pack};
use nix::sched::{CloneFlags, setns};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::exec::{running_task, task_root};
use crate::copy::CopyFailure;
use crate::error::{RuntimeError, StartFailure};
use crate::native::bundle::capabilities::DEFAULT;
use crate::native::task_dir::{TaskDir, TaskRecord};
use crate::native::user;

/// The result of a copy operation: the metadata of the path, or the kind of failure and a message.
pub type CopyReport = Result<FileInfo, (CopyFailure, String)>;

/// The `shim copy` operation that reports only the metadata of the given path.
pub const STAT: &str = "look";
/// The `shim copy` operation that writes an archive of the given path to standard output.
pub const READ: &str = "read";
/// The `shim copy` operation that extracts an archive from standard input into the given path.
pub const WRITE: &str = "write";
/// The `shim copy` operation that works like [`WRITE`], but makes the task's user the owner of the files.
pub const WRITE_AS_USER: &str = "write-as-user";

/// Runs the copy operation `verb` on `path` inside a running task. `dir` is the task's state directory.
pub fn copy(dir: &TaskDir, verb: &str, path: &Path) -> ExitCode {
    let entered = enter(dir, verb == WRITE_AS_USER);
    let entered = entered.map_err(|error| (CopyFailure::Failed, StartFailure::from(error).reason));
    let done = entered.and_then(|(record, root, ownership)| {
        let found = match verb {
            WRITE | WRITE_AS_USER => write(&root, path, ownership),
            _ => root.stat(path),
        };
        Ok((
            root,
            found.map_err(|error| classify_error(&record, path, &error))?,
        ))
    });
    let sent = match done {
        Ok((root, found)) => send(&Ok(found)).and_then(|()| match verb {
            READ => pack(&root, path, None, io::stdout().lock()),
            _ => Ok(()),
        }),
        Err(failure) => send(&Err(failure)),
    };
    if sent.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn send(report: &CopyReport) -> io::Result<()> {
    let mut line = serde_json::to_vec(report)?;
    line.push(b'\n');
    io::stdout().write_all(&line)
}

fn write(root: &Root, path: &Path, ownership: Ownership) -> io::Result<FileInfo> {
    Unpack {
        root,
        directory: path,
        name: None,
        ownership,
    }
    .run(io::stdin().lock())?;
    root.stat(path)
}

/// Moves this process into the task's cgroup and mount namespace. Then drops every capability that tasks do not get by
/// default.
fn enter(dir: &TaskDir, as_user: bool) -> Result<(TaskRecord, Root, Ownership), RuntimeError> {
    let (record, pidfd) = running_task(dir)?;
    record.cgroup.join(std::process::id())?;
    // Look up the task's user before entering the task's mount namespace, because the lookup needs the node's `/proc`.
    let user = as_user
        .then(|| user::resolve(&task_root(&pidfd)?, &record, None))
        .transpose()?;
    setns(&pidfd, CloneFlags::CLONE_NEWNS).map_err(RuntimeError::of_task("enter the task's file system"))?;
    let drop_capabilities = capabilities(None).and_then(|held| {
        let kept = held.permitted & DEFAULT;
        set_capabilities(
            None,
            CapabilitySets {
                effective: kept,
                permitted: kept,
                inheritable: CapabilitySet::empty(),
            },
        )
    });
    drop_capabilities.map_err(RuntimeError::of_task("drop capabilities"))?;
    let root = Root::open(Path::new("/")).map_err(RuntimeError::of_task("open the task's root directory"))?;
    Ok((
        record,
        root,
        user.map_or(Ownership::Archive, |user| Ownership::User(user.uid, user.gid)),
    ))
}

fn classify_error(record: &TaskRecord, path: &Path, error: &io::Error) -> (CopyFailure, String) {
    let (path, container) = (path.display(), &record.launch.name);
    match error.kind() {
        io::ErrorKind::NotFound => (
            CopyFailure::NotFound,
            format!("Could not find the file {path} in container {container}"),
        ),
        io::ErrorKind::NotADirectory
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::Unsupported
        | io::ErrorKind::ReadOnlyFilesystem => (
            CopyFailure::Refused,
            format!("{path} in container {container}: {error}"),
        ),
        _ => (
            CopyFailure::Failed,
            format!("{path} in container {container}: {error}"),
        ),
    }
}
