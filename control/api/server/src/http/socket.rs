//! Creates the API socket and the discovery socket. A running daemon's socket is never replaced.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use tokio::net::{UnixListener, UnixStream};

/// The API socket's permissions: read and write for the owner and group.
const MODE: u32 = 0o660;

/// Name of the directory that contains only the discovery socket, relative to the run directory.
pub const DISCOVERY_DIR: &str = "discovery";

/// The reason why the API socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another process is listening on the socket.
    #[error(
        "{path}: another daemon is listening on this socket; stop it, or choose another path with --host"
    )]
    InUse { path: PathBuf },
    /// The path exists but is not a socket.
    #[error("{path} is not a socket: remove it, or choose another path with --host")]
    NotASocket { path: PathBuf },
    /// A system call failed.
    #[error("cannot open the socket {path}: {source}")]
    System { path: PathBuf, source: io::Error },
}

/// Binds the API socket at `path`, replacing a stale socket. Fails if the socket is in use, the path is not a socket,
/// or a system call fails.
///
/// The socket is bound under a temporary name and renamed after its mode is set, so `path` never has looser
/// permissions.
pub async fn bind(path: &Path) -> Result<UnixListener, SocketError> {
    let system = |source| SocketError::System {
        path: path.to_owned(),
        source,
    };
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(system)?;
    }
    check_free(path).await?;
    bind_and_rename(
        &path.with_added_extension(std::process::id().to_string()),
        path,
        MODE,
    )
    .map_err(system)
}

/// Binds the discovery socket, `meshd.sock` in [`DISCOVERY_DIR`]. Replaces any file or directory at that path.
///
/// Tasks mount the directory, so they see the new socket after a daemon restart. Any user in such a task may connect.
/// On the host, the mode of `run_dir` restricts access to root.
///
/// A task with a writable mount can tamper with the directory's entries. The socket is therefore bound outside the
/// directory and then renamed into it.
pub fn bind_discovery(run_dir: &Path) -> Result<UnixListener, SocketError> {
    let dir = run_dir.join(DISCOVERY_DIR);
    let path = dir.join("meshd.sock");
    let system = |source| SocketError::System {
        path: path.clone(),
        source,
    };
    fs::create_dir_all(&dir).map_err(system)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).map_err(system)?;
    if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
        fs::remove_dir_all(&path).map_err(system)?;
    }
    bind_and_rename(&dir.with_added_extension("new"), &path, 0o666).map_err(system)
}

fn bind_and_rename(temporary: &Path, path: &Path, mode: u32) -> io::Result<UnixListener> {
    remove(temporary)?;
    let listener = UnixListener::bind(temporary)?;
    fs::set_permissions(temporary, fs::Permissions::from_mode(mode))?;
    fs::rename(temporary, path)?;
    Ok(listener)
}

async fn check_free(path: &Path) -> Result<(), SocketError> {
    use std::os::unix::fs::FileTypeExt;
    match fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => Err(SocketError::NotASocket {
            path: path.to_owned(),
        }),
        Ok(_) => match UnixStream::connect(path).await {
            Ok(_) => Err(SocketError::InUse {
                path: path.to_owned(),
            }),
            Err(_) => Ok(()),
        },
        Err(_) => Ok(()),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn discovery_socket_replaces_existing_file_or_directory() {
        let plants: [fn(&Path) -> io::Result<()>; 2] = [
            |path| fs::write(path, ""),
            |path| fs::create_dir_all(path.join("child")),
        ];
        for plant in plants {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("discovery/meshd.sock");
            fs::create_dir(dir.path().join(DISCOVERY_DIR)).unwrap();
            plant(&path).unwrap();
            let _listener = bind_discovery(dir.path()).unwrap();
            UnixStream::connect(path).await.unwrap();
        }
    }

    #[tokio::test]
    async fn bind_replaces_stale_socket_but_not_one_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/meshd.sock");
        drop(bind(&path).await.unwrap());
        let live = bind(&path).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, MODE);
        assert!(matches!(bind(&path).await, Err(SocketError::InUse { .. })));
        drop(live);
        let names: Vec<_> = fs::read_dir(path.parent().unwrap()).unwrap().flatten().collect();
        assert_eq!(names.len(), 1, "the temporary socket should be gone");
    }

    #[tokio::test]
    async fn binding_api_socket_fails_if_path_is_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meshd.sock");
        fs::write(&path, "precious").unwrap();
        assert!(matches!(bind(&path).await, Err(SocketError::NotASocket { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
