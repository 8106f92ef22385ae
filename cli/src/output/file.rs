//! An output file that appears only when it is complete.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{self, Path, PathBuf};

use crate::error::CliError;

/// A temporary file that replaces its destination in [`Self::finish`], and is removed if it is dropped earlier.
pub struct OutputFile {
    file: File,
    destination: PathBuf,
    /// The path of the temporary file, or `None` if the destination is a device or pipe, which is written directly.
    temporary: Option<PathBuf>,
}

impl OutputFile {
    /// Creates a temporary file with the permissions `mode` next to the destination `path`. If `path` is a device or
    /// pipe, opens it directly instead. Follows symbolic links to existing files unless the kernel forbids it (see
    /// `protected_symlinks` in `proc_sys_fs(5)`).
    pub fn create(path: &Path, mode: u32) -> Result<Self, CliError> {
        let create = || {
            let destination = match fs::metadata(path) {
                Ok(found) if found.is_file() => resolve(path, &found)?,
                Ok(_) => {
                    return Ok(Self {
                        file: File::create(path)?,
                        destination: path.to_owned(),
                        temporary: None,
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => path::absolute(path)?,
                Err(error) => return Err(error),
            };
            let temporary = destination.with_added_extension(format!("{}.part", std::process::id()));
            let file = File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(&temporary)?;
            Ok(Self {
                file,
                destination,
                temporary: Some(temporary),
            })
        };
        create().map_err(|error| CliError::Failed(describe(path, &error)))
    }

    /// Appends `bytes` to the file. On failure, the error message includes the destination path.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file
            .write_all(bytes)
            .map_err(|error| io::Error::other(describe(&self.destination, &error)))
    }

    /// Syncs the file to disk and moves it to its destination.
    pub fn finish(self) -> Result<(), CliError> {
        let Some(temporary) = &self.temporary else {
            return Ok(());
        };
        let replace = || {
            self.file.sync_all()?;
            fs::rename(temporary, &self.destination)?;
            self.destination
                .parent()
                .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
        };
        replace().map_err(|error| CliError::Failed(describe(&self.destination, &error)))
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        // Ignore errors, because `finish` may already have renamed the temporary file.
        drop(self.temporary.as_ref().map(fs::remove_file));
    }
}

/// Resolves the symbolic links in `path`. Fails unless the result is the file that `found` describes.
fn resolve(path: &Path, found: &fs::Metadata) -> io::Result<PathBuf> {
    // `canonicalize` follows links in user space, which bypasses `protected_symlinks`. Therefore, check that it reaches
    // the same inode as the kernel's lookup did.
    let resolved = fs::canonicalize(path)?;
    let actual = fs::symlink_metadata(&resolved)?;
    let is_same = (actual.dev(), actual.ino()) == (found.dev(), found.ino());
    is_same
        .then_some(resolved)
        .ok_or_else(|| io::Error::other("the file was replaced in the meantime"))
}

fn describe(path: &Path, error: &io::Error) -> String {
    format!("cannot write {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlink_is_followed_only_if_kernel_follows_it() {
        let dir = tempfile::tempdir().unwrap();
        let [target, link, looping] = ["target", "link", "loop"].map(|name| dir.path().join(name));
        fs::write(&target, "old").unwrap();
        symlink(&target, &link).unwrap();
        OutputFile::create(&link, 0o600).unwrap().finish().unwrap();
        assert!(link.is_symlink() && fs::read(&target).unwrap().is_empty());
        // Use a symlink loop to simulate a link that the kernel refuses to follow because of `protected_symlinks`.
        symlink(&looping, &looping).unwrap();
        assert!(OutputFile::create(&looping, 0o600).is_err());
    }
}
