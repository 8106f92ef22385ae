//! Classifies the [places](mesh_model::spec::MountSource::place) that mesh cannot move, by the file system behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use mesh_model::data::Backing;
use mesh_model::object::Finding;
use parking_lot::Mutex;

use super::{Volume, VolumeSpec, Volumes, disk_usage};
use crate::blocking::blocking;
use crate::error::RuntimeError;

/// The statfs(2) types of the file systems that are shared between nodes. Every type that is neither here nor in
/// [`VOLATILE`] counts as a local disk.
const SHARED: [u32; 12] = [
    0x0000_6969, // NFS
    0x0000_517b, // SMB
    0xfe53_4d42, // SMB2
    0xff53_4d42, // CIFS
    0x00c3_6400, // CephFS
    0x6573_5546, // FUSE, such as GlusterFS and virtiofs
    0x0102_1997, // 9P
    0x6b41_4653, // AFS
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x0bd0_0bd0, // Lustre
    0x4750_4653, // GPFS
];

/// The statfs(2) types of the file systems that hold no lasting data.
const VOLATILE: [u32; 8] = [
    0x0102_1994, // tmpfs and devtmpfs
    0x0000_9fa0, // proc
    0x6265_6572, // sysfs
    0x0000_1cd1, // devpts
    0x6367_7270, // cgroup2
    0x6462_6720, // debugfs
    0x7472_6163, // tracefs
    0xcafe_4a11, // bpf
];

/// The directory in which a restore extracts its archive, inside the directory that it restores.
pub(super) const STAGING: &str = ".mesh-restore";

/// The entries that do not count as contents of a directory.
pub(super) const NOT_CONTENTS: [&str; 2] = ["lost+found", STAGING];

/// Time after which a file system counts as silent.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of paths that are being inspected. A dead server can block an inspection for ever.
const INSPECTIONS_MAX: usize = 1024;

/// The paths whose inspection has not returned.
static INSPECTING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

impl VolumeSpec {
    pub fn backing(&self) -> Backing<'_> {
        Backing::of(&self.driver, &self.driver_options)
    }
}

/// Returns whether `path` is a directory on a local disk. Blocking.
pub(crate) fn is_local_directory(path: &Path) -> bool {
    path.is_dir() && off_disk(path).is_none()
}

/// Returns the finding for the existing `path` if its file system is not a local disk. Blocking.
fn off_disk(path: &Path) -> Option<Finding> {
    let kind = rustix::fs::statfs(path).ok()?.f_type;
    let is_in = |kinds: &[u32]| kinds.iter().any(|other| i64::from(*other) == kind);
    is_in(&SHARED)
        .then_some(Finding::Other)
        .or(is_in(&VOLATILE).then_some(Finding::Volatile))
}

/// Returns the state of `path`, from its first entries alone. A missing path has the file system on which it would be
/// created. Blocking.
pub(super) fn inspect(path: &Path) -> Finding {
    match path.try_exists() {
        Ok(false) => path
            .ancestors()
            .find(|it| it.exists())
            .and_then(off_disk)
            .unwrap_or(Finding::Missing),
        Ok(true) if !path.is_dir() => Finding::Other,
        Ok(true) if let Some(finding) = off_disk(path) => finding,
        Ok(true) => fs::read_dir(path).map_or(Finding::Silent, |entries| {
            let mut names = entries.flatten().map(|entry| entry.file_name());
            let has_contents = names.any(|name| NOT_CONTENTS.iter().all(|other| name != *other));
            if has_contents {
                Finding::Contents
            } else {
                Finding::Empty
            }
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Finding::Missing,
        Err(_) => Finding::Silent,
    }
}

/// Inspects each of `paths` on its own thread, and blocks for at most [`INSPECTION_TIMEOUT`]. A path that has not
/// responded by then is missing from the result.
pub(crate) fn inspect_all(paths: impl IntoIterator<Item = PathBuf>) -> BTreeMap<PathBuf, Finding> {
    let (sender, receiver) = mpsc::channel();
    for path in paths {
        let mut inspecting = INSPECTING.lock();
        if inspecting.len() >= INSPECTIONS_MAX || !inspecting.insert(path.clone()) {
            continue;
        }
        let sender = sender.clone();
        let own = path.clone();
        let spawned = thread::Builder::new().spawn(move || {
            let finding = inspect(&own);
            INSPECTING.lock().remove(&own);
            drop(sender.send((own, finding)));
        });
        if spawned.is_err() {
            inspecting.remove(&path);
        }
    }
    drop(sender);
    let deadline = Instant::now() + INSPECTION_TIMEOUT;
    std::iter::from_fn(|| {
        receiver
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            .ok()
    })
    .collect()
}

/// Returns the directory with the files of each of `places`, or else the finding that follows from its volume.
async fn resolve(
    volumes: &dyn Volumes,
    places: Vec<String>,
) -> Result<BTreeMap<String, Result<PathBuf, Finding>>, RuntimeError> {
    let names_volumes = places.iter().any(|place| !place.starts_with('/'));
    let listed = if names_volumes {
        volumes.list().await?
    } else {
        Vec::new()
    };
    let of_volume = |volume: &Volume| match volume.spec.backing() {
        Backing::Plain => Ok(volume.mountpoint.clone()),
        Backing::Directory(path) => Ok(path.into()),
        Backing::Device => Err(Finding::Contents),
        Backing::Elsewhere => Err(Finding::Other),
    };
    let directory = |place: &String| match listed.iter().find(|volume| volume.spec.name == *place) {
        Some(volume) => of_volume(volume),
        None if place.starts_with('/') => Ok(place.into()),
        None => Err(Finding::Missing),
    };
    Ok(places
        .iter()
        .map(|place| (place.clone(), directory(place)))
        .collect())
}

/// Returns the state of each of `places` on this node.
pub async fn find(
    volumes: &dyn Volumes,
    places: Vec<String>,
) -> Result<BTreeMap<String, Finding>, RuntimeError> {
    let resolved = resolve(volumes, places).await?;
    blocking(move || {
        let found = inspect_all(resolved.values().flatten().cloned().collect::<BTreeSet<_>>());
        let finding = |directory: Result<PathBuf, Finding>| match directory {
            Ok(path) => found.get(&path).copied().unwrap_or(Finding::Silent),
            Err(finding) => finding,
        };
        Ok(resolved
            .into_iter()
            .map(|(place, directory)| (place, finding(directory)))
            .collect())
    })
    .await
}

/// Returns the disk usage in bytes of those `places` that are directories of this node. Walks each of them.
pub async fn measure(
    volumes: &dyn Volumes,
    places: Vec<String>,
) -> Result<BTreeMap<String, u64>, RuntimeError> {
    let resolved = resolve(volumes, places).await?;
    let size = |(place, directory): (String, Result<PathBuf, Finding>)| {
        Some((place, disk_usage(&directory.ok()?.canonicalize().ok()?)))
    };
    blocking(move || Ok(resolved.into_iter().filter_map(size).collect())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fresh_file_system_has_no_contents() {
        let top = tempfile::tempdir_in("/var/tmp").unwrap();
        let [empty, used, file, missing] = ["empty", "used", "file", "missing"].map(|it| top.path().join(it));
        fs::create_dir_all(empty.join("lost+found")).unwrap();
        fs::create_dir_all(used.join("base")).unwrap();
        fs::write(&file, "").unwrap();
        let expected = BTreeMap::from([
            (file.join("below"), Finding::Missing),
            (empty, Finding::Empty),
            (used, Finding::Contents),
            (file, Finding::Other),
            (missing, Finding::Missing),
            ("/proc".into(), Finding::Volatile),
            ("/proc/missing/below".into(), Finding::Volatile),
        ]);
        assert_eq!(inspect_all(expected.keys().cloned()), expected);
    }
}
