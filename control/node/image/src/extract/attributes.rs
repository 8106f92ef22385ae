//! Owner, mode, time and extended attributes of a file in a layer.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::fs::{Gid, Uid};
use rustix::io::Errno;
use tar::{Entry, EntryType};

/// Before the name of an extended attribute in a PAX header.
const XATTR: &str = "SCHILY.xattr.";
/// Capabilities of a program.
const CAPABILITY: &str = "security.capability";
/// Attributes of the image's own. Those of the kernel's, such as overlayfs's, would speak to this machine.
const USER: &str = "user.";

/// What a file has beside its content.
pub struct Attributes {
    uid: Uid,
    gid: Gid,
    mode: Mode,
    /// When the content was changed.
    pub modified: Timespec,
    xattrs: Vec<(String, Vec<u8>)>,
}

impl Attributes {
    /// As the archive has them.
    pub fn read(entry: &mut Entry<'_, impl Read>) -> io::Result<Self> {
        // A time before 1970, which is none that matters.
        let seconds = entry.header().mtime().unwrap_or(0);
        let mut modified = Timespec { tv_sec: i64::try_from(seconds).unwrap_or(0), tv_nsec: 0 };
        let mut xattrs = Vec::new();
        for extension in entry.pax_extensions()?.into_iter().flatten() {
            let extension = extension?;
            let Ok(key) = extension.key() else { continue };
            if key == "mtime" {
                modified = extension.value().ok().and_then(time).unwrap_or(modified);
            } else if let Some(name) = key.strip_prefix(XATTR)
                && (name == CAPABILITY || name.starts_with(USER))
            {
                xattrs.push((name.to_owned(), extension.value_bytes().to_owned()));
            }
        }
        let header = entry.header();
        let fields = header.as_old();
        let id = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX);
        let no_id = || io::Error::other("its owner is no user id");
        Ok(Self {
            uid: Uid::from_raw(id(number(&fields.uid, header.uid())?).ok_or_else(no_id)?),
            gid: Gid::from_raw(id(number(&fields.gid, header.gid())?).ok_or_else(no_id)?),
            mode: Mode::from_raw_mode(number(&fields.mode, header.mode())? & 0o7777),
            modified,
            xattrs,
        })
    }

    /// Gives them to a regular file. In this order: a new owner takes setuid bits and capabilities away.
    pub fn apply_to_file(&self, file: &File) -> io::Result<()> {
        sys::fchown(file, Some(self.uid), Some(self.gid))?;
        sys::fchmod(file, self.mode)?;
        self.set_xattrs(file)?;
        Ok(sys::futimens(file, &times(self.modified))?)
    }

    /// Gives them to another file of `parent`.
    pub fn apply(&self, parent: &OwnedFd, name: &OsStr, kind: EntryType) -> io::Result<()> {
        sys::chownat(parent, name, Some(self.uid), Some(self.gid), AtFlags::SYMLINK_NOFOLLOW)?;
        if kind != EntryType::Symlink {
            sys::chmodat(parent, name, self.mode, AtFlags::empty())?;
        }
        if kind == EntryType::Directory && !self.xattrs.is_empty() {
            self.set_xattrs(&open(parent, name)?)?;
        }
        Ok(sys::utimensat(parent, name, &times(self.modified), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn set_xattrs(&self, file: &impl AsFd) -> io::Result<()> {
        for (name, value) in &self.xattrs {
            match sys::fsetxattr(file, name.as_str(), value, XattrFlags::empty()) {
                // The store's file system has none of the image's own; capabilities it must have.
                Err(Errno::OPNOTSUPP) if name.starts_with(USER) => {}
                other => other?,
            }
        }
        Ok(())
    }
}

/// The value of a field of the header; some tools leave one blank that is 0.
fn number<T: Default>(field: &[u8], value: io::Result<T>) -> io::Result<T> {
    let blank = field.iter().all(|byte| matches!(byte, 0 | b' '));
    if blank { Ok(T::default()) } else { value }
}

/// Opens a directory that is no link.
pub fn open(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(sys::openat(parent, name, flags, Mode::empty())?)
}

/// Both times of a file; an image says nothing of the last access.
pub fn times(modified: Timespec) -> Timestamps {
    Timestamps { last_access: modified, last_modification: modified }
}

/// Reads seconds with a fraction, `1700000000.25`.
fn time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    Some(Timespec { tv_sec: seconds.parse().ok()?, tv_nsec: digits.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_fractions() {
        let read = |text| time(text).map(|time| (time.tv_sec, time.tv_nsec));
        assert_eq!(read("1700000000.25"), Some((1_700_000_000, 250_000_000)));
        assert_eq!(read("17"), Some((17, 0)));
        assert_eq!(read("1.0000000019"), Some((1, 1)));
        assert_eq!(read("x"), None);
    }
}
