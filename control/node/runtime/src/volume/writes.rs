//! Notices the first write to an anonymous volume, after which its task must wait for this node.
//!
//! A volume is written if it has entries, and one of them has changed since the image's files were copied into it. The
//! managers must learn of that before the node can fail, so inotify(7) watches the volumes that are not written yet.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::syscalls;

/// Number of entries from which a volume counts as written without a further look.
const ENTRIES_MAX: usize = 1000;

/// Delay before another look at a volume that is being filled or moved.
const BUSY_RETRY: Duration = Duration::from_millis(200);

/// Returns the file whose modification time is the end of the copy from the image into `mountpoint`.
fn fill_marker(mountpoint: &Path) -> PathBuf {
    mountpoint.with_file_name("mesh-filled")
}

/// Records that the present contents of `mountpoint` come from the image. Without the record, they count as written.
pub(crate) fn record_fill(mountpoint: &Path) {
    drop(fs::write(fill_marker(mountpoint), "\n"));
}

/// Works like [`record_fill`], but keeps an earlier record. The contents may have been written since then.
pub(crate) fn record_first_fill(mountpoint: &Path) {
    if !fill_marker(mountpoint).exists() {
        record_fill(mountpoint);
    }
}

/// The knowledge of the anonymous volumes' writes. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct WriteWatch(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The mount points of the volumes that are known to be written.
    written: BTreeSet<PathBuf>,
    /// The instance that watches the other volumes, if there are any.
    inotify: Option<Inotify>,
    /// Whether a volume was locked during the last check.
    is_incomplete: bool,
}

impl WriteWatch {
    /// Returns those of `mountpoints` that are written, and watches the others. Blocking.
    pub(super) fn check(&self, mountpoints: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut state = std::mem::take(&mut *self.0.lock());
        state.written.retain(|it| mountpoints.contains(it));
        state.is_incomplete = false;
        while state.inotify.as_ref().is_some_and(|it| it.read_events().is_ok()) {}
        for mountpoint in &(mountpoints - &state.written) {
            if state.inotify.is_none() {
                state.inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
            }
            match is_written(mountpoint, state.inotify.as_ref()) {
                Ok(false) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => state.is_incomplete = true,
                Ok(true) | Err(_) => drop(state.written.insert(mountpoint.clone())),
            }
        }
        state.inotify.take_if(|_| state.written == *mountpoints);
        let written = state.written.clone();
        *self.0.lock() = state;
        written
    }

    /// Waits until another check may have another result.
    pub async fn changed(&self) {
        let (events, is_incomplete) = {
            let state = self.0.lock();
            (
                state.inotify.as_ref().map(|it| it.as_fd().try_clone_to_owned()),
                state.is_incomplete,
            )
        };
        match events.and_then(|events| events.and_then(syscalls::readable).ok()) {
            _ if is_incomplete => sleep(BUSY_RETRY).await,
            Some(events) => drop(events.readable().await),
            None => std::future::pending().await,
        }
    }
}

/// Returns whether the volume at `mountpoint` is written, and lets `inotify` watch the directories that it reads. Fails
/// with `WouldBlock` while the volume is locked.
fn is_written(mountpoint: &Path, inotify: Option<&Inotify>) -> io::Result<bool> {
    let lock = File::open(mountpoint.with_file_name(""))?;
    lock.try_lock_shared()?;
    let filled = fill_marker(mountpoint)
        .metadata()
        .map(|it| (it.mtime(), it.mtime_nsec()))
        .ok();
    let is_new = |entry: &Metadata| Some((entry.ctime(), entry.ctime_nsec())) > filled;
    let events = AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_MODIFY
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_DELETE
        | AddWatchFlags::IN_DONT_FOLLOW
        | AddWatchFlags::IN_ONESHOT;
    let mut open = vec![mountpoint.to_owned()];
    let mut entries = 0;
    while let Some(directory) = open.pop() {
        // Without a watch, the next periodic check notices the write.
        let _unwatched = inotify.map(|it| it.add_watch(&directory, events));
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            entries += 1;
            if entries > ENTRIES_MAX || is_new(&metadata) {
                return Ok(true);
            }
            open.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    Ok(entries > 0 && is_new(&mountpoint.metadata()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_from_the_image_are_not_a_write() {
        let top = tempfile::tempdir().unwrap();
        let [empty, filled, unknown] =
            ["empty", "filled", "unknown"].map(|it| top.path().join(it).join("_data"));
        for directory in [&empty, &filled.join("conf"), &unknown.join("base")] {
            fs::create_dir_all(directory).unwrap();
        }
        record_fill(&filled);
        let all = BTreeSet::from([empty, filled.clone(), unknown.clone()]);
        let watch = WriteWatch::default();
        assert_eq!(watch.check(&all), [unknown.clone()].into());

        // File times advance only with the kernel's tick.
        sleep(Duration::from_millis(20)).await;
        fs::write(filled.join("conf/marker"), "").unwrap();
        watch.changed().await;
        assert_eq!(watch.check(&all), [filled, unknown].into());
    }
}
