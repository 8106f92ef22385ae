//! Transfers a task's secrets and configs from the daemon to the shim, the helper process that starts the task. The
//! data is sent over a socket, so it never reaches a disk.

use std::io::{self, Read, Write};

use mesh_model::content::Data;
use mesh_model::spec::FileTarget;
use zeroize::Zeroizing;

use crate::task::TaskFile;

/// Sends a task's secret and config files to its shim, the helper process that starts the task. Returns `Ok` even if
/// the shim has already exited, because the shim reports its own error.
pub fn send(files: &[TaskFile], mut to: impl Write) -> io::Result<()> {
    let files: Vec<_> = files.iter().map(|file| (&file.target, &file.data)).collect();
    let bytes = Zeroizing::new(mesh_encoding::encode(&files));
    match to.write_all(&bytes) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Reads a task's secret and config files from `from` until the end of the stream. Fails if the data is incomplete.
pub fn receive(mut from: impl Read) -> io::Result<Vec<TaskFile>> {
    let mut bytes = Zeroizing::new(Vec::new());
    from.read_to_end(&mut bytes)?;
    let files: Vec<(FileTarget, Data)> = mesh_encoding::decode(&bytes).map_err(io::Error::other)?;
    Ok(files
        .into_iter()
        .map(|(target, data)| TaskFile { target, data })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_files_are_unchanged_after_transfer_through_pipe() {
        let target = FileTarget {
            path: "/key".into(),
            uid: "0".into(),
            gid: "web".into(),
            mode: 0o400,
        };
        let files = vec![TaskFile {
            target,
            data: Data::new(vec![0, 255, 10]),
        }];
        for files in [files, Vec::new()] {
            let mut pipe = Vec::new();
            send(&files, &mut pipe).expect("send");
            assert_eq!(receive(&pipe[..]).expect("receive"), files);
        }
        assert!(
            receive(&b""[..]).is_err(),
            "empty input means that the daemon exited before sending"
        );
    }
}
