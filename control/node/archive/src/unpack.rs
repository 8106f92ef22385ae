//! Writes an archive's files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, chownat, fchmod, fchown, futimens,
    linkat, mkdirat, openat, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

use crate::{DEPTH_MAX, Root, about};

/// Whose the files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// Owners and all permissions are the archive's.
    Archive,
    /// All belong to this user and group.
    User(u32, u32),
    /// All belong to the calling process's user, and none gets its rights when it is run: for archives of others.
    Caller,
}

/// Where an archive goes, and how.
#[derive(Debug)]
pub struct Unpack<'a> {
    /// What no link leads out of.
    pub root: &'a Root,
    /// The directory that the archive's names are in; it has to exist.
    pub directory: &'a Path,
    /// Another name for the first part of each path in the archive.
    pub name: Option<&'a OsStr>,
    /// Whose the files are.
    pub ownership: Ownership,
}

impl Unpack<'_> {
    /// Writes the files of an archive. A file or link that is there is replaced; a directory stays as it is, with what else
    /// is in it. Nothing is both.
    pub fn run(&self, archive: impl Read) -> io::Result<()> {
        let directory = self.root.directory(self.directory)?;
        let base = OpenDirectory { path: PathBuf::new(), directory, made: None };
        let mut unpacker = Unpacker { settings: self, open: vec![base] };
        for entry in Archive::new(archive).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            unpacker.entry(&mut entry, &path).map_err(|error| about(&path, &error))?;
        }
        unpacker.enter(Path::new(""))
    }

    /// The directory and the name of an entry; `None`: it is the directory that all is in.
    fn place(&self, path: &Path) -> io::Result<Option<(PathBuf, OsString)>> {
        let mut clean = PathBuf::new();
        for part in path.components() {
            match part {
                Component::Normal(_) if clean.as_os_str().is_empty() && self.name.is_some() => {
                    clean.extend(self.name);
                }
                Component::Normal(name) => clean.push(name),
                Component::ParentDir => return Err(refused("the path leads out of the archive")),
                _ => {}
            }
        }
        let name = clean.file_name().map(OsStr::to_owned);
        clean.pop();
        Ok(name.map(|name| (clean, name)))
    }
}

/// A directory of the way to the last entry. It gets its attributes when all that is in it is written: it may be
/// read-only.
struct OpenDirectory {
    path: PathBuf,
    directory: OwnedFd,
    made: Option<Attributes>,
}

struct Unpacker<'a> {
    settings: &'a Unpack<'a>,
    /// The first is what all is in.
    open: Vec<OpenDirectory>,
}

impl Unpacker<'_> {
    fn entry(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let Some((parent, name)) = self.settings.place(path)? else { return Ok(()) };
        let kind = entry.header().entry_type();
        self.enter(&parent)?;
        let attributes = Attributes::read(entry.header(), self.settings.ownership)?;
        match kind {
            EntryType::Directory => self.directory(&parent.join(&name), &name, attributes),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.make_way(&name)?;
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                let mut file = File::from(openat(self.parent()?, &name, flags, Mode::RUSR | Mode::WUSR)?);
                io::copy(entry, &mut file)?;
                attributes.apply(&file)
            }
            EntryType::Symlink => {
                self.make_way(&name)?;
                symlinkat(link_target(entry)?.as_os_str(), self.parent()?, &name)?;
                match attributes.owner {
                    Some((uid, gid)) => {
                        let flags = AtFlags::SYMLINK_NOFOLLOW;
                        Ok(chownat(self.parent()?, &name, Some(uid), Some(gid), flags)?)
                    }
                    None => Ok(()),
                }
            }
            EntryType::Link => self.hard_link(&link_target(entry)?, &name),
            _ => Ok(()),
        }
    }

    /// Makes a directory the last one that is open, and those on the way to it that are missing.
    fn enter(&mut self, path: &Path) -> io::Result<()> {
        while let Some(last) = self.open.pop_if(|last| !path.starts_with(&last.path)) {
            if let Some(attributes) = last.made {
                attributes.apply(&last.directory)?;
            }
        }
        let begun = self.open.last().map_or(0, |last| last.path.components().count());
        for part in path.components().skip(begun) {
            let next = self.open.last().map(|last| last.path.join(part)).unwrap_or_default();
            let directory = match self.settings.root.directory(&self.settings.directory.join(&next)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    mkdirat(self.parent()?, part.as_os_str(), Mode::from_raw_mode(0o755))?;
                    open_new(self.parent()?, part.as_os_str())?
                }
                other => other?,
            };
            self.push(next, directory, None)?;
        }
        Ok(())
    }

    fn push(&mut self, path: PathBuf, directory: OwnedFd, made: Option<Attributes>) -> io::Result<()> {
        if self.open.len() > DEPTH_MAX {
            return Err(refused("it is too many directories deep"));
        }
        self.open.push(OpenDirectory { path, directory, made });
        Ok(())
    }

    fn parent(&self) -> io::Result<&OwnedFd> {
        self.open.last().map(|last| &last.directory).ok_or_else(|| Errno::NOENT.into())
    }

    /// What is called `name` in the last directory; `None`: nothing.
    fn found(&self, name: &OsStr) -> io::Result<Option<FileType>> {
        match statat(self.parent()?, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(FileType::from_raw_mode(found.st_mode))),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn make_way(&self, name: &OsStr) -> io::Result<()> {
        match self.found(name)? {
            None => Ok(()),
            Some(FileType::Directory) => Err(refused("cannot overwrite directory with non-directory")),
            Some(_) => Ok(unlinkat(self.parent()?, name, AtFlags::empty())?),
        }
    }

    fn directory(&mut self, path: &Path, name: &OsStr, attributes: Attributes) -> io::Result<()> {
        match self.found(name)? {
            None => {
                mkdirat(self.parent()?, name, Mode::RWXU)?;
                let directory = open_new(self.parent()?, name)?;
                self.push(path.to_owned(), directory, Some(attributes))
            }
            Some(FileType::Directory) => Ok(()),
            Some(_) => Err(refused("cannot overwrite non-directory with directory")),
        }
    }

    fn hard_link(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        let settings = self.settings;
        let (from, from_name) = settings.place(target)?.ok_or_else(|| refused("a link to a directory"))?;
        let from = settings.root.directory(&settings.directory.join(from))?;
        self.make_way(name)?;
        Ok(linkat(&from, &from_name, self.parent()?, name, AtFlags::empty())?)
    }
}

/// Opens a directory that was just made, and not what somebody put there instead.
fn open_new(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?)
}

fn refused(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason.to_owned())
}

fn link_target(entry: &Entry<'_, impl Read>) -> io::Result<PathBuf> {
    let target = entry.link_name_bytes().ok_or_else(|| refused("the link leads nowhere"))?;
    Ok(PathBuf::from(OsStr::from_bytes(&target)))
}

/// What a file has beside its content.
struct Attributes {
    owner: Option<(Uid, Gid)>,
    mode: Mode,
    modified: Timespec,
}

impl Attributes {
    fn read(header: &Header, ownership: Ownership) -> io::Result<Self> {
        let id = |id: u64| {
            let id = u32::try_from(id).ok().filter(|id| *id != u32::MAX);
            id.ok_or_else(|| refused("its owner is no user id"))
        };
        let owner = match ownership {
            Ownership::Archive => Some((id(header.uid()?)?, id(header.gid()?)?)),
            Ownership::User(uid, gid) => Some((uid, gid)),
            Ownership::Caller => None,
        };
        let allowed = if ownership == Ownership::Caller { 0o777 } else { 0o7777 };
        let modified = i64::try_from(header.mtime()?).unwrap_or(0);
        Ok(Self {
            owner: owner.map(|(uid, gid)| (Uid::from_raw(uid), Gid::from_raw(gid))),
            mode: Mode::from_raw_mode(header.mode()? & allowed),
            modified: Timespec { tv_sec: modified, tv_nsec: 0 },
        })
    }

    /// In this order: a new owner takes setuid bits away.
    fn apply(&self, file: &impl AsFd) -> io::Result<()> {
        if let Some((uid, gid)) = self.owner {
            fchown(file, Some(uid), Some(gid))?;
        }
        fchmod(file, self.mode)?;
        let times = Timestamps { last_access: self.modified, last_modification: self.modified };
        Ok(futimens(file, &times)?)
    }
}
