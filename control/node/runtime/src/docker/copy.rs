//! Copies files into and out of containers through the Docker Engine's API. Paths and symlinks are therefore resolved
//! as in `docker cp`.

use std::path::PathBuf;
use std::pin::pin;

use bollard::container::PathStatResponse;
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, DownloadFromContainerOptions, UploadToContainerOptions,
};
use bollard::{Docker, body_try_stream};

use super::engine::Engine;
use super::images::body;
use super::task_dir::TaskRecord;
use crate::copy::{CopyFailure, CopyTarget, FileInfo};
use crate::error::RuntimeError;
use crate::images::transfer::{self, Receiver};

/// File types as pairs of Go's `io/fs.FileMode` flag and the stat(2) mode bits.
const KINDS: [(u32, u32); 6] = [
    (1 << 31, 0o040_000),
    (1 << 27, 0o120_000),
    (1 << 25, 0o010_000),
    (1 << 24, 0o140_000),
    // List character devices before block devices in this table. Go also sets the generic device bit (26) for a
    // character device, so a character device matches both entries.
    (1 << 21, 0o020_000),
    (1 << 26, 0o060_000),
];

/// The setuid, setgid and sticky bits. Each pair holds the bit's value in Go's `io/fs.FileMode`, followed by its value
/// in stat(2).
const SPECIAL: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];

/// Returns the metadata of a path in the container. Fails with `CopyFailure::NotFound` if the path does not exist.
pub async fn stat(engine: &Engine, task: &TaskRecord, path: &str) -> Result<FileInfo, RuntimeError> {
    let container = &task.prepared.container_id;
    let options = ContainerArchiveInfoOptions {
        path: path.to_owned(),
    };
    let response = engine
        .call(async |docker| docker.get_container_archive_info(container, Some(options)).await)
        .await;
    response.map(info).map_err(|error| match error {
        // Build the "not found" message locally. The request was a HEAD request, so the Docker Engine's response has no
        // body with an error text.
        RuntimeError::Engine { status: 404, .. } => RuntimeError::Copy {
            failure: CopyFailure::NotFound,
            reason: format!("Could not find the file {path} in container {}", task.launch.name),
        },
        other => other,
    })
}

/// Returns the metadata of a path in the container, and a tar archive of the path.
pub async fn read(
    engine: &Engine,
    task: &TaskRecord,
    path: &str,
) -> Result<(FileInfo, Receiver), RuntimeError> {
    let found = stat(engine, task, path).await?;
    let (sender, archive) = transfer::channel();
    let (engine, container) = (engine.clone(), task.prepared.container_id.clone());
    let options = DownloadFromContainerOptions {
        path: path.to_owned(),
    };
    tokio::spawn(async move {
        let request = async |docker: Docker| {
            let mut parts = pin!(docker.download_from_container(&container, Some(options)));
            Ok(sender.forward(&mut parts).await.is_ok())
        };
        // If the download of the archive fails, just log the failure. The code that reads the archive still gets an
        // error, because its channel closes without an end-of-stream marker.
        if !engine.transfer(request).await.unwrap_or(false) {
            tracing::debug!("copying files from a container was interrupted");
        }
    });
    Ok((found, archive))
}

/// Extracts a tar archive into a directory of the container.
pub async fn write(
    engine: &Engine,
    container: &str,
    target: &CopyTarget,
    archive: Receiver,
) -> Result<(), RuntimeError> {
    let options = UploadToContainerOptions {
        path: target.directory.clone(),
        no_overwrite_dir_non_dir: Some("true".to_owned()),
        copy_uidgid: Some(target.as_user.to_string()),
    };
    let files = body_try_stream(body(archive));
    engine
        .transfer(async |docker: Docker| docker.upload_to_container(container, Some(options), files).await)
        .await
}

fn info(found: PathStatResponse) -> FileInfo {
    let modified = found
        .modification_time
        .and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let modified = modified.unwrap_or_default();
    FileInfo {
        name: found.name,
        size: u64::try_from(found.size).unwrap_or(0),
        mode: unix_mode(found.file_mode),
        modified: (
            modified.as_second(),
            u32::try_from(modified.subsec_nanosecond()).unwrap_or(0),
        ),
        target: (!found.link_target.is_empty()).then(|| PathBuf::from(found.link_target)),
    }
}

fn unix_mode(go: u32) -> u32 {
    let kind = KINDS
        .iter()
        .find(|(flag, _)| go & flag != 0)
        .map_or(0o100_000, |(_, kind)| *kind);
    let special: u32 = SPECIAL
        .iter()
        .filter(|(flag, _)| go & flag != 0)
        .map(|(_, bit)| bit)
        .sum();
    kind | special | go & 0o777
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_file_modes_convert_to_unix_modes() {
        for (go, mode) in [
            (0o644, 0o100_644),
            (0o755 | 1 << 23, 0o104_755),
            (0o777 | 1 << 31 | 1 << 20, 0o041_777),
            (0o777 | 1 << 27, 0o120_777),
            (0o666 | 1 << 26 | 1 << 21, 0o020_666),
        ] {
            assert_eq!(unix_mode(go), mode, "{go:o}");
        }
    }
}
