//! Extracts tar archives.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, RawMode, Timespec, Timestamps, Uid, chownat, fchmod, fchown,
    futimens, linkat, mkdirat, openat, renameat, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

use crate::walk::{Identity, identity};
use crate::{Root, check_length, with_path};

/// The owner to assign to extracted files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// Preserve the owners and all permission bits from the archive.
    Archive,
    /// Assign all files to this user ID and group ID.
    User(u32, u32),
    /// Leave all files owned by the calling user, and clear the setuid, setgid and sticky bits. Use this for untrusted
    /// archives.
    Caller,
}

/// The destination and options for extracting an archive.
#[derive(Debug)]
pub struct Unpack<'a> {
    /// The root directory of the extraction. No path or symlink can lead outside this directory.
    pub root: &'a Root,
    /// The destination directory inside `root`. It must exist.
    pub directory: &'a Path,
    /// A replacement for the first component of each path in the archive.
    pub name: Option<&'a OsStr>,
    pub ownership: Ownership,
}

impl Unpack<'_> {
    /// Extracts `archive`. Existing files and symlinks are replaced. Existing directories keep their attributes and
    /// other contents.
    ///
    /// Fails on I/O errors, if a path contains `..`, or if a directory would replace a non-directory or vice versa.
    pub fn run(&self, archive: impl Read) -> io::Result<()> {
        let directory = self.root.directory(self.directory)?;
        let mut unpacker = Unpacker {
            settings: self,
            path: PathBuf::new(),
            parent: directory,
            levels: Vec::new(),
        };
        for entry in Archive::new(archive).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            unpacker
                .entry(&mut entry, &path)
                .map_err(|error| with_path(&path, &error))?;
        }
        unpacker.enter(Path::new(""))
    }

    /// Splits the path of a tar entry into its parent directory and file name. If `self.name` is set, it replaces the
    /// first path component. Returns `None` for the destination directory itself. Fails if the path contains `..`.
    fn split_path(&self, path: &Path) -> io::Result<Option<(PathBuf, OsString)>> {
        let mut clean = PathBuf::new();
        for part in path.components() {
            match part {
                Component::Normal(_) if clean.as_os_str().is_empty() && self.name.is_some() => {
                    clean.extend(self.name);
                }
                Component::Normal(name) => clean.push(name),
                Component::ParentDir => return Err(invalid_input("archive paths must not contain `..`")),
                _ => {}
            }
        }
        check_length(&clean)?;
        let name = clean.file_name().map(OsStr::to_owned);
        clean.pop();
        Ok(name.map(|name| (clean, name)))
    }

    /// Opens the directory `path` below the destination directory.
    fn open(&self, path: &Path) -> io::Result<OwnedFd> {
        self.root.directory(&self.directory.join(path))
    }
}

struct Unpacker<'a> {
    settings: &'a Unpack<'a>,
    /// The path of the current directory below the destination directory.
    path: PathBuf,
    /// The current directory, which receives the next entry.
    parent: OwnedFd,
    /// One element for each component of `path`. A directory that an entry has created gets its attributes after its
    /// contents are written, because its mode may be read-only.
    levels: Vec<Option<(Identity, Attributes)>>,
}

impl Unpacker<'_> {
    fn entry(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let Some((parent, name)) = self.settings.split_path(path)? else {
            return Ok(());
        };
        let kind = entry.header().entry_type();
        self.enter(&parent)?;
        let attributes = Attributes::read(entry.header(), self.settings.ownership)?;
        match kind {
            EntryType::Directory => self.directory(&name, attributes),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.file(entry, &name, &attributes)
            }
            EntryType::Symlink => {
                self.remove_existing(&name)?;
                symlinkat(link_target(entry)?.as_os_str(), &self.parent, &name)?;
                match attributes.owner {
                    Some((uid, gid)) => {
                        let flags = AtFlags::SYMLINK_NOFOLLOW;
                        Ok(chownat(&self.parent, &name, Some(uid), Some(gid), flags)?)
                    }
                    None => Ok(()),
                }
            }
            EntryType::Link => self.hard_link(&link_target(entry)?, &name),
            _ => Ok(()),
        }
    }

    /// Makes `path` the current directory, and creates it and its parents if they are missing. Sets the owner, mode and
    /// modification time of the new directories that it leaves.
    fn enter(&mut self, path: &Path) -> io::Result<()> {
        let common = self
            .path
            .components()
            .zip(path.components())
            .take_while(|(a, b)| a == b)
            .count();
        while self.levels.len() > common {
            // A task may have replaced the new directory with a symlink to a directory that must keep its attributes.
            if let Some((created, attributes)) = self.levels.pop().flatten()
                && identity(&self.parent)? == created
            {
                attributes.apply(&self.parent)?;
            }
            self.path.pop();
            self.parent = self.settings.open(&self.path)?;
        }
        for part in path.components().skip(common) {
            self.path.push(part);
            self.parent = match self.settings.open(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    mkdirat(&self.parent, part.as_os_str(), Mode::from_raw_mode(0o755))?;
                    open_new(&self.parent, part.as_os_str())?
                }
                other => other?,
            };
            self.levels.push(None);
        }
        Ok(())
    }

    /// Returns the file type of `name` in the current directory, or `None` if it does not exist.
    fn found(&self, name: &OsStr) -> io::Result<Option<FileType>> {
        match statat(&self.parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(FileType::from_raw_mode(found.st_mode))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether a new file would replace `name`. Fails if `name` is a directory.
    fn would_replace(&self, name: &OsStr) -> io::Result<bool> {
        match self.found(name)? {
            Some(FileType::Directory) => Err(invalid_input("cannot overwrite directory with non-directory")),
            found => Ok(found.is_some()),
        }
    }

    fn remove_existing(&self, name: &OsStr) -> io::Result<()> {
        if self.would_replace(name)? {
            unlinkat(&self.parent, name, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Creates the file `name`. A failure leaves no partial file, and keeps the file that would have been replaced.
    fn file(
        &self,
        entry: &mut Entry<'_, impl Read>,
        name: &OsStr,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let draft = if self.would_replace(name)? {
            format!(".meshctl-cp-{:x}", RandomState::new().hash_one(name)).into()
        } else {
            name.to_owned()
        };
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut file = File::from(openat(&self.parent, &draft, flags, Mode::RUSR | Mode::WUSR)?);
        let mut complete = || {
            if io::copy(entry, &mut file)? < entry.size() {
                let reason = "the archive is truncated, so this file was not copied";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
            }
            attributes.apply(&file)?;
            if draft != name {
                renameat(&self.parent, &draft, &self.parent, name)?;
            }
            Ok(())
        };
        complete().inspect_err(|_| {
            let _ = unlinkat(&self.parent, &draft, AtFlags::empty());
        })
    }

    fn directory(&mut self, name: &OsStr, attributes: Attributes) -> io::Result<()> {
        match self.found(name)? {
            None => {
                mkdirat(&self.parent, name, Mode::RWXU)?;
                self.parent = open_new(&self.parent, name)?;
                self.path.push(name);
                self.levels.push(Some((identity(&self.parent)?, attributes)));
                Ok(())
            }
            Some(FileType::Directory) => Ok(()),
            Some(_) => Err(invalid_input("cannot overwrite non-directory with directory")),
        }
    }

    fn hard_link(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        let settings = self.settings;
        let (from, from_name) = settings
            .split_path(target)?
            .ok_or_else(|| invalid_input("the hard link's target is a directory"))?;
        let from = settings.open(&from)?;
        self.remove_existing(name)?;
        Ok(linkat(&from, &from_name, &self.parent, name, AtFlags::empty())?)
    }
}

/// Opens a newly created directory. Fails if it has been replaced with a symlink in the meantime.
fn open_new(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?)
}

fn invalid_input(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason.to_owned())
}

fn link_target(entry: &Entry<'_, impl Read>) -> io::Result<PathBuf> {
    let target = entry
        .link_name_bytes()
        .ok_or_else(|| invalid_input("the link has no target"))?;
    Ok(PathBuf::from(OsStr::from_bytes(&target)))
}

/// The owner, permissions and modification time to set on an extracted file.
struct Attributes {
    owner: Option<(Uid, Gid)>,
    mode: Mode,
    modified: Timespec,
}

impl Attributes {
    #[allow(
        clippy::cast_possible_truncation,
        reason = "the permission bits fit in macOS's 16-bit `mode_t`"
    )]
    fn read(header: &Header, ownership: Ownership) -> io::Result<Self> {
        let id = |id: u64| {
            let id = u32::try_from(id).ok().filter(|id| *id != u32::MAX);
            id.ok_or_else(|| invalid_input("the user or group ID is out of range"))
        };
        let owner = match ownership {
            Ownership::Archive => Some((id(header.uid()?)?, id(header.gid()?)?)),
            Ownership::User(uid, gid) => Some((uid, gid)),
            Ownership::Caller => None,
        };
        let allowed = if ownership == Ownership::Caller {
            0o777
        } else {
            0o7777
        };
        let modified = i64::try_from(header.mtime()?).unwrap_or(0);
        Ok(Self {
            owner: owner.map(|(uid, gid)| (Uid::from_raw(uid), Gid::from_raw(gid))),
            mode: Mode::from_raw_mode((header.mode()? & allowed) as RawMode),
            modified: Timespec {
                tv_sec: modified,
                tv_nsec: 0,
            },
        })
    }

    /// Sets the attributes on `file`. The owner is set before the mode, because `chown` clears the setuid and setgid
    /// bits.
    fn apply(&self, file: &impl AsFd) -> io::Result<()> {
        if let Some((uid, gid)) = self.owner {
            fchown(file, Some(uid), Some(gid))?;
        }
        fchmod(file, self.mode)?;
        let times = Timestamps {
            last_access: self.modified,
            last_modification: self.modified,
        };
        Ok(futimens(file, &times)?)
    }
}
