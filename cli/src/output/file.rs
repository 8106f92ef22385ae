//! An output file that appears only when it is complete.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{self, Path, PathBuf};

use crate::error::CliError;

/// A temporary file that replaces its destination in [`Self::finish`], and is removed if it is dropped earlier.
pub struct OutputFile {
    file: File,
    destination: PathBuf,
    /// `None` if the destination is a device or pipe, which is written directly.
    temporary: Option<PathBuf>,
}

impl OutputFile {
    /// Creates a file with the permissions `mode` next to `path`. Follows symbolic links.
    pub fn create(path: &Path, mode: u32) -> Result<Self, CliError> {
        let create = || {
            if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
                return Ok(Self { file: File::create(path)?, destination: path.to_owned(), temporary: None });
            }
            let destination = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
            let temporary = destination.with_added_extension(format!("{}.part", std::process::id()));
            let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
            Ok(Self { file, destination, temporary: Some(temporary) })
        };
        create().map_err(|error| CliError::Failed(describe(path, &error)))
    }

    /// Appends `bytes`. The error names the destination.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes).map_err(|error| io::Error::other(describe(&self.destination, &error)))
    }

    /// Syncs the file to disk and moves it to its destination.
    pub fn finish(self) -> Result<(), CliError> {
        let Some(temporary) = &self.temporary else { return Ok(()) };
        let replace = || {
            self.file.sync_all()?;
            fs::rename(temporary, &self.destination)?;
            self.destination.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
        };
        replace().map_err(|error| CliError::Failed(describe(&self.destination, &error)))
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        // After `finish`, the temporary file no longer exists.
        drop(self.temporary.as_ref().map(fs::remove_file));
    }
}

fn describe(path: &Path, error: &io::Error) -> String {
    format!("cannot write {}: {error}", path.display())
}
