//! Keeps a local copy of a tree up to date. A backup updates the copy once while the volume's tasks run, and again
//! while they are frozen.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::reader::{each_block, extents, walk};
use super::stamp::{Baseline, Stamp};
use super::writer::Writer;
use super::{EntryKind, as_path};

/// A copy of a tree in another directory. The copy is not synced to disk.
#[derive(Debug)]
pub struct Snapshot {
    source: PathBuf,
    copy: PathBuf,
    /// The paths in the copy. A path has the stamp of its source file if that stamp would reveal any change.
    copied: HashMap<PathBuf, Option<Stamp>>,
}

impl Snapshot {
    /// Prepares to copy the tree at `source` into the empty directory `copy`.
    pub fn new(source: &Path, copy: &Path) -> Self {
        Self {
            source: source.to_owned(),
            copy: copy.to_owned(),
            copied: HashMap::new(),
        }
    }

    /// Makes the copy equal to the source. With a `baseline`, the next update skips the files that have not changed.
    ///
    /// Calls `check` for each entry and block, and stops if `check` fails. Also fails if a file cannot be copied.
    pub fn update(
        mut self,
        baseline: Option<&Baseline>,
        check: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Self> {
        let (mut writer, mut earlier) = (Writer::open(&self.copy)?, std::mem::take(&mut self.copied));
        walk(&self.source, &mut |entry, file| {
            check()?;
            let path = as_path(&entry.path).to_owned();
            let before = earlier.remove(&path).flatten();
            let (Some(file), &EntryKind::File(size)) = (file, &entry.kind) else {
                self.copied.insert(path, None);
                return writer.put(entry, false);
            };
            let stamp = Stamp::of(file)?;
            if before == Some(stamp) {
                self.copied.insert(path, before);
                return Ok(());
            }
            let is_covered = stamp.size == size && baseline.is_some_and(|it| it.covers(file, &stamp));
            let keeps_data = writer.can_update(&path);
            self.copied.insert(path, is_covered.then_some(stamp));
            writer.put(entry, keeps_data)?;
            copy_data(&writer, file, size, keeps_data, check)
        })?;
        earlier.keys().try_for_each(|surplus| writer.remove(surplus))?;
        writer.close()?;
        Ok(self)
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
