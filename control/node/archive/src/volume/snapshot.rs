//! Preserves one moment of a tree that tasks are writing. A backup updates the snapshot once while the volume's tasks run,
//! and again while they are frozen.
//!
//! A snapshot consists of a copy of the tree, from which old files can be missing. Such a file stays *in place*: the
//! archive reads it from the source, and fails with [`Changed`] if a task has modified it in the meantime. The snapshot
//! keeps these files open, so that a task may delete them.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::{error, fmt};

use rustix::fs::{Statx, ioctl_ficlone};
use rustix::process::{Resource, getrlimit};

use super::backup::TarWriter;
use super::reader::{Found, Opener, each_block, extents, open_top, status_of, walk};
use super::stamp::{Baseline, Stamp};
use super::survey::{Survey, Surveyed};
use super::writer::Writer;
use super::writes::Writes;
use super::{Entry, EntryKind};
use crate::walk::is_gone;
use crate::with_path;

/// [`Copying::Recent`] copies one part in this many of a tree, and at least this many bytes.
const RECENT_DIVISOR: u64 = 10;
const RECENT_MIN: u64 = 64 << 20;

/// The snapshots of a process keep files open until its descriptors reach this number, or a quarter of its limit.
const OPEN_MAX: u64 = 100_000;

/// The files that a snapshot copies although they have not just changed. The most recently modified ones come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copying {
    /// A tenth of the tree, for a backup that can be repeated after [`Changed`].
    Recent,
    /// The whole tree if it fits, and otherwise as much as fills half of the usable space.
    Most,
}

impl Copying {
    /// Returns the number of bytes to copy of a tree with `total` bytes, if `usable` bytes are free.
    fn budget(self, total: u64, usable: u64) -> u64 {
        match self {
            Self::Recent => (total / RECENT_DIVISOR).max(RECENT_MIN).min(usable / 2),
            Self::Most if total <= usable => total,
            Self::Most => usable / 2,
        }
    }
}

/// The error of an archive whose source has changed before it could be read. It is wrapped in an [`io::Error`].
#[derive(Debug)]
pub struct Changed(pub(super) Option<PathBuf>);

impl Changed {
    /// Returns the error for a change whose file is unknown.
    pub fn anywhere() -> io::Error {
        io::Error::other(Self(None))
    }

    pub fn has_caused(error: &io::Error) -> bool {
        error
            .get_ref()
            .is_some_and(<dyn error::Error + Send + Sync>::is::<Self>)
    }
}

impl fmt::Display for Changed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            None => f.write_str("files changed during the backup; try again"),
            Some(path) => write!(
                f,
                "{:.300} changed during the backup, and the disk had no space for a copy; try again",
                path.to_string_lossy()
            ),
        }
    }
}

impl error::Error for Changed {}

/// A moment of a tree. Its copy is not synced to disk.
#[derive(Debug)]
pub struct Snapshot {
    source: PathBuf,
    copy: PathBuf,
    /// The paths in the copy. A path has the stamp of its source file if that stamp would reveal any change.
    copied: HashMap<PathBuf, Option<Stamp>>,
    in_place: HashMap<PathBuf, InPlace>,
    /// The further hard links of the files that stay in place.
    links: Vec<Entry>,
    /// The writes to the files that are kept open.
    writes: Option<Writes>,
}

/// A file that the copy lacks.
#[derive(Debug)]
struct InPlace {
    surveyed: Surveyed,
    open: Option<File>,
}

impl Snapshot {
    /// Prepares to copy the tree at `source` into the empty directory `copy`.
    pub fn new(source: &Path, copy: &Path) -> Self {
        Self {
            source: source.to_owned(),
            copy: copy.to_owned(),
            copied: HashMap::new(),
            in_place: HashMap::new(),
            links: Vec::new(),
            writes: None,
        }
    }

    /// Chooses the files that stay in place, given a `survey` of the source and the `usable` bytes of the copy's disk.
    /// Returns the number of bytes that the copy needs. Call this before the first update.
    ///
    /// No file stays if the file system can share blocks between files, or if there is no `baseline`.
    pub fn plan(
        &mut self,
        survey: Survey,
        baseline: Option<&Baseline>,
        copying: Copying,
        usable: u64,
    ) -> io::Result<u64> {
        let top = open_top(&self.source)?;
        let mut opener = Opener::default();
        let mut open = |file: &Surveyed| opener.open_beneath(&top, &file.path).ok().map(|(file, _)| file);
        let sample = survey.files.iter().find(|it| it.usage > 0).and_then(&mut open);
        if sample.is_some_and(|file| self.can_clone(&file)) {
            return Ok(0);
        }
        let budget = copying.budget(survey.usage(), usable);
        let (old, recent): (Vec<_>, Vec<_>) = survey
            .files
            .into_iter()
            .partition(|file| baseline.is_some_and(|it| it.covers(&file.stamp)));
        let mut needed: u64 = recent.iter().map(|it| it.usage).sum();
        let open_max = getrlimit(Resource::Nofile)
            .current
            .map_or(OPEN_MAX, |it| OPEN_MAX.min(it / 4));
        let mut may_open = true;
        for surveyed in old.into_iter().rev() {
            // The file that exceeds the budget is copied too, because it may be a database in a quiet moment.
            if needed <= budget && needed + surveyed.usage <= usable {
                needed += surveyed.usage;
                continue;
            }
            let open = may_open.then(|| open(&surveyed)).flatten();
            // The kernel assigns the lowest free number, so this counts the descriptors of the whole process.
            may_open &= open
                .as_ref()
                .is_none_or(|it| u64::from(it.as_raw_fd().unsigned_abs()) < open_max);
            let open = open.filter(|it| may_open && self.watch(it) && has_stamp(it, surveyed.stamp));
            self.in_place
                .insert(surveyed.path.clone(), InPlace { surveyed, open });
        }
        Ok(needed)
    }

    /// Returns `false` if writes to `file` would go unnoticed.
    fn watch(&mut self, file: &File) -> bool {
        self.writes = self.writes.take().or_else(|| Writes::new().ok());
        self.writes.as_ref().is_some_and(|it| it.watch(file).is_ok())
    }

    fn can_clone(&self, file: &File) -> bool {
        tempfile::tempfile_in(&self.copy).is_ok_and(|clone| ioctl_ficlone(clone, file).is_ok())
    }

    /// Makes the snapshot equal to the source. With a `baseline`, the next update skips the files that have not changed.
    ///
    /// Calls `check` for each entry and block, and stops if `check` fails. Also fails if a file cannot be copied.
    pub fn update(
        mut self,
        baseline: Option<&Baseline>,
        check: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut writer = Writer::open(&self.copy)?;
        let mut earlier = std::mem::take(&mut self.copied);
        let mut candidates = std::mem::take(&mut self.in_place);
        self.links.clear();
        walk(&self.source.clone(), |found| {
            check()?;
            let unchanged = found.has_data().then(|| found.stamp());
            if let Some((path, file)) = candidates.remove_entry(found.path)
                && Some(file.surveyed.stamp) == unchanged
            {
                self.in_place.insert(path, file);
            } else if found.link.is_some_and(|first| self.in_place.contains_key(first)) {
                self.links.extend(found.read()?.map(|(entry, _)| entry));
            } else if unchanged.is_some() && earlier.get(found.path) == Some(&unchanged) {
                self.copied.extend(earlier.remove_entry(found.path));
            } else if self.copy_entry(found, &mut writer, baseline, check)? {
                earlier.remove(found.path);
            }
            Ok(())
        })?;
        earlier.keys().try_for_each(|surplus| writer.remove(surplus))?;
        writer.close()?;
        Ok(self)
    }

    /// Returns `false` if the entry has disappeared.
    fn copy_entry(
        &mut self,
        found: &mut Found<'_>,
        writer: &mut Writer,
        baseline: Option<&Baseline>,
        check: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some((entry, file)) = found.read()? else {
            return Ok(false);
        };
        let (Some(file), &EntryKind::File(size)) = (file, &entry.kind) else {
            self.copied.insert(found.path.to_owned(), None);
            return writer.put(entry, false).map(|()| true);
        };
        let stamp = found.stamp();
        let is_covered = baseline.is_some_and(|it| it.covers_open(&file, &stamp));
        self.copied
            .insert(found.path.to_owned(), is_covered.then_some(stamp));
        let keeps_data = writer.can_update(found.path);
        writer.put(entry, keeps_data)?;
        if !writer.share_blocks_of(&file) {
            copy_data(writer, &file, size, keeps_data, check)?;
        }
        Ok(true)
    }

    /// Writes the snapshot as a tar archive, like [`write_tar`](super::write_tar).
    ///
    /// Fails with [`Changed`] if a file that stays in place has been modified since the last update.
    pub fn write_tar(self, to: impl Write) -> io::Result<()> {
        let copy = open_top(&self.copy)?;
        let source = open_top(&self.source)?;
        let mut in_place: Vec<_> = self.in_place.into_values().collect();
        in_place.sort_unstable_by(|a, b| a.surveyed.position().cmp(&b.surveyed.position()));
        let mut in_place = in_place.into_iter().peekable();
        let mut archive = TarWriter::start(to)?;
        let mut opener = Opener::default();
        let mut writes = self.writes;
        let mut append = |file: InPlace, archive: &mut TarWriter<_>| {
            file.append_to(archive, writes.as_mut(), |path| {
                opener.open_beneath(&source, path)
            })
        };
        for copied in Survey::of(&self.copy)?.files {
            while let Some(file) = in_place.next_if(|it| it.surveyed.position() < copied.position()) {
                append(file, &mut archive)?;
            }
            archive.append_beneath(&copy, &copied.path)?;
        }
        for file in in_place {
            append(file, &mut archive)?;
        }
        for link in &self.links {
            archive.append(link, None)?;
        }
        archive.append_others(&self.copy)?;
        archive.finish()
    }
}

fn has_stamp(file: &File, stamp: Stamp) -> bool {
    status_of(file).is_ok_and(|status| Stamp::of(&status) == stamp)
}

impl InPlace {
    fn append_to(
        self,
        archive: &mut TarWriter<impl Write>,
        writes: Option<&mut Writes>,
        open: impl FnOnce(&Path) -> io::Result<(File, Statx)>,
    ) -> io::Result<()> {
        let Self { surveyed, open: kept } = self;
        let mut writes = writes.filter(|_| kept.is_some());
        let changed = || io::Error::other(Changed(Some(surveyed.path.clone())));
        let file = match kept.map_or_else(|| open(&surveyed.path).map(|(file, _)| file), Ok) {
            Err(error) if is_gone(&error) => return Err(changed()),
            opened => opened.map_err(|error| with_path(&surveyed.path, &error))?,
        };
        let mut verify = || {
            let status = status_of(&file)?;
            let stamp = Stamp::of(&status);
            // Deleting a file changes its stamp, so other evidence must show that it was not written. A store through
            // mmap(2) causes no event, but changes the modification time.
            let is_only_deleted = status.stx_nlink == 0
                && (stamp.inode, stamp.size) == (surveyed.stamp.inode, surveyed.stamp.size)
                && (status.stx_mtime.tv_sec, status.stx_mtime.tv_nsec) == surveyed.modified
                && writes.as_mut().is_some_and(|it| it.is_unwritten(stamp.inode));
            let is_intact = stamp == surveyed.stamp || is_only_deleted;
            is_intact.then_some(status).ok_or_else(changed)
        };
        archive.append_open(&surveyed.path, &file, &verify()?)?;
        verify().map(drop)
    }
}

fn copy_data(
    writer: &Writer,
    file: &File,
    size: u64,
    keeps_data: bool,
    check: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    let mut end = 0;
    for extent in extents(file, size)?
        .into_iter()
        .chain(std::iter::once(size..size))
    {
        if keeps_data && extent.start > end {
            writer.punch_hole(end, extent.start - end)?;
        }
        end = extent.end;
        each_block(file, extent, |offset, data| {
            check()?;
            // Comparing is faster than writing, because the kernel throttles writers to the speed of the disk.
            if keeps_data && writer.contains(offset, &data)? {
                Ok(())
            } else {
                writer.write(offset, &data)
            }
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_leaves_space_unless_the_whole_tree_fits() {
        const GB: u64 = 1 << 30;
        for (copying, total, usable, expected) in [
            (Copying::Recent, GB / 100, 50 * GB, RECENT_MIN),
            (Copying::Recent, 20 * GB, 50 * GB, 2 * GB),
            (Copying::Recent, 90 * GB, 4 * GB, 2 * GB),
            (Copying::Most, 40 * GB, 50 * GB, 40 * GB),
            (Copying::Most, 70 * GB, 24 * GB, 12 * GB),
        ] {
            assert_eq!(copying.budget(total, usable), expected, "{copying:?} {total}");
        }
    }
}
