//! Reads the owner, mode, modification time and extended attributes of a file from an image layer's tar archive, and
//! applies them to the extracted file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::fs::{Gid, Uid};
use rustix::io::Errno;
use tar::{Entry, EntryType};

use super::pax;

/// Prefix of extended attribute keys in a PAX header.
const XATTR: &str = "SCHILY.xattr.";
/// Extended attribute that holds file capabilities.
const CAPABILITY: &str = "security.capability";
/// Prefix of extended attributes in the `user` namespace. Only these attributes and file capabilities are unpacked. All
/// others are dropped, because the host kernel acts on some of them, such as the overlayfs attributes.
const USER: &str = "user.";

/// The metadata of a file in a layer.
pub struct Attributes {
    uid: Uid,
    gid: Gid,
    mode: Mode,
    pub modified: Timespec,
    xattrs: Vec<(String, Vec<u8>)>,
}

impl Attributes {
    /// Reads the metadata of an archive entry, whose PAX records are `records`. Fails if a header field is invalid.
    pub fn read(entry: &Entry<'_, impl Read>, records: &pax::Records<'_>) -> io::Result<Self> {
        // Treat an unparsable time, such as one before 1970, as 0.
        let seconds = entry.header().mtime().unwrap_or(0);
        let mut modified = Timespec {
            tv_sec: i64::try_from(seconds).unwrap_or(0),
            tv_nsec: 0,
        };
        let mut xattrs = Vec::new();
        for (&key, &value) in records {
            if key == "mtime" {
                modified = str::from_utf8(value).ok().and_then(time).unwrap_or(modified);
            } else if let Some(name) = key.strip_prefix(XATTR)
                && (name == CAPABILITY || name.starts_with(USER))
            {
                xattrs.push((name.to_owned(), value.to_owned()));
            }
        }
        let header = entry.header();
        let fields = header.as_old();
        // Prefer the PAX record, because the tar crate ignores a UID or GID that follows a value with a newline.
        let id = |key: &str, id: u64| {
            u32::try_from(pax::number(records, key).unwrap_or(id))
                .ok()
                .filter(|id| *id != u32::MAX)
        };
        let no_id = || io::Error::other("invalid UID or GID");
        Ok(Self {
            uid: Uid::from_raw(id("uid", number(&fields.uid, header.uid())?).ok_or_else(no_id)?),
            gid: Gid::from_raw(id("gid", number(&fields.gid, header.gid())?).ok_or_else(no_id)?),
            mode: Mode::from_raw_mode(number(&fields.mode, header.mode())? & 0o7777),
            modified,
            xattrs,
        })
    }

    /// Applies the metadata to a regular file. The owner is set first, because chown clears setuid bits and
    /// capabilities.
    pub fn apply_to_file(&self, file: &File) -> io::Result<()> {
        sys::fchown(file, Some(self.uid), Some(self.gid))?;
        sys::fchmod(file, self.mode)?;
        self.set_xattrs(file)?;
        Ok(sys::futimens(file, &times(self.modified))?)
    }

    /// Applies the metadata to the directory entry `name` in `parent`. Use this method for anything other than a
    /// regular file.
    pub fn apply(&self, parent: &OwnedFd, name: &OsStr, kind: EntryType) -> io::Result<()> {
        sys::chownat(
            parent,
            name,
            Some(self.uid),
            Some(self.gid),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;
        if kind != EntryType::Symlink {
            sys::chmodat(parent, name, self.mode, AtFlags::empty())?;
        }
        if kind == EntryType::Directory && !self.xattrs.is_empty() {
            self.set_xattrs(&open(parent, name)?)?;
        }
        Ok(sys::utimensat(
            parent,
            name,
            &times(self.modified),
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    fn set_xattrs(&self, file: &impl AsFd) -> io::Result<()> {
        for (name, value) in &self.xattrs {
            match sys::fsetxattr(file, name.as_str(), value, XattrFlags::empty()) {
                // Skip a `user.*` attribute if the file system does not support it. A failure to set file capabilities
                // is still an error.
                Err(Errno::OPNOTSUPP) if name.starts_with(USER) => {}
                other => other?,
            }
        }
        Ok(())
    }
}

/// Returns `value`, the number parsed from the tar header field `field`, or 0 if that field is blank. Some tools write
/// a blank field for 0.
fn number<T: Default>(field: &[u8], value: io::Result<T>) -> io::Result<T> {
    let blank = field.iter().all(|byte| matches!(byte, 0 | b' '));
    if blank { Ok(T::default()) } else { value }
}

/// Opens the directory `name` in `parent`. Fails if it is a symlink.
pub fn open(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(sys::openat(parent, name, flags, Mode::empty())?)
}

/// Returns timestamps that use `modified` as both access and modification time.
pub fn times(modified: Timespec) -> Timestamps {
    Timestamps {
        last_access: modified,
        last_modification: modified,
    }
}

/// Parses a PAX timestamp in fractional seconds, such as `1700000000.25`.
fn time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    Some(Timespec {
        tv_sec: seconds.parse().ok()?,
        tv_nsec: digits.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_with_fractional_seconds_are_parsed() {
        let read = |text| time(text).map(|time| (time.tv_sec, time.tv_nsec));
        assert_eq!(read("1700000000.25"), Some((1_700_000_000, 250_000_000)));
        assert_eq!(read("17"), Some((17, 0)));
        assert_eq!(read("1.0000000019"), Some((1, 1)));
        assert_eq!(read("x"), None);
    }
}
