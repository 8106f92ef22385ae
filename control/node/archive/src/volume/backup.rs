//! Converts between a tree and a tar archive that GNU tar can also read and write.
//!
//! Holes use the old GNU sparse format, and extended attributes use PAX records with the prefix `SCHILY.xattr.`. Tar
//! cannot store sockets, and modification times are rounded down to whole seconds. [`seal`] describes the digest.

use std::borrow::Cow;
use std::cell::RefCell;
use std::error::Error;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use minicbor::bytes::ByteVec;
use rustix::fs::{FileType, major, makedev, minor};
use tar::{Archive, Builder, EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::reader::{each_block, extents, walk};
use super::seal::{self, ANNOUNCEMENT, Hashed};
use super::stamp::Stamp;
use super::writer::{Writer, invalid};
use super::{Entry, EntryKind, as_bytes, as_path};
use crate::pax::long_name;
use crate::{pax_records, with_path};

const XATTR_PREFIX: &str = "SCHILY.xattr.";

/// The characters that GNU tar escapes in the name of an extended attribute, because `=` ends the key of a PAX record.
const ESCAPES: [(&str, &str); 2] = [("%", "%25"), ("=", "%3D")];

/// Size in bytes to which tar pads the data of a file.
const TAR_BLOCK: u64 = 512;

/// Maximum size in bytes of one entry's headers, which are held in memory. It allows for 2.7 million extents.
const HEADERS_MAX: usize = 64 << 20;

/// Writes the tree at `top` as a tar archive with a digest.
///
/// Fails if the tree cannot be read, if it changes meanwhile, or if `to` cannot be written. The digest is then missing.
pub fn write_tar(top: &Path, to: impl Write) -> io::Result<()> {
    let (mut archive, mut before, mut after) = (seal::start(to)?, DefaultHasher::new(), DefaultHasher::new());
    walk(top, &mut |entry, file| {
        hash_metadata(&entry, file, &mut before)?;
        append(&mut archive, &entry, file).map_err(|error| with_path(as_path(&entry.path), &error))
    })?;
    walk(top, &mut |entry, file| hash_metadata(&entry, file, &mut after))?;
    if before.finish() != after.finish() {
        return Err(io::Error::other("files changed during the backup; try again"));
    }
    seal::finish(archive)
}

fn hash_metadata(entry: &Entry, file: Option<&File>, hasher: &mut DefaultHasher) -> io::Result<()> {
    (mesh_encoding::encode(entry), file.map(Stamp::of).transpose()?).hash(hasher);
    Ok(())
}

fn append(archive: &mut Builder<impl Write>, entry: &Entry, file: Option<&File>) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(match (&entry.kind, FileType::from_raw_mode(entry.mode)) {
        (_, FileType::Socket) => return Ok(()),
        (EntryKind::HardLink(_), _) => EntryType::Link,
        (_, FileType::Directory) => EntryType::Directory,
        (_, FileType::Symlink) => EntryType::Symlink,
        (_, FileType::Fifo) => EntryType::Fifo,
        (_, FileType::CharacterDevice) => EntryType::Char,
        (_, FileType::BlockDevice) => EntryType::Block,
        _ => EntryType::Regular,
    });
    header.set_size(0);
    header.set_mode(entry.mode & 0o7777);
    header.set_uid(entry.owner.0.into());
    header.set_gid(entry.owner.1.into());
    header.set_mtime(u64::try_from(entry.modified.0).unwrap_or(0));
    append_xattrs(archive, entry)?;
    // Do not prefix paths with `./`. The tar crate would keep the prefix only on long paths, and that mismatch makes
    // GNU tar set a directory's modification time before it has extracted all of the directory's files.
    let path = if entry.path.is_empty() {
        Path::new(".")
    } else {
        as_path(&entry.path)
    };
    match (&entry.kind, file) {
        (EntryKind::Symlink(target) | EntryKind::HardLink(target), _) => {
            return archive.append_link(&mut header, path, as_path(target));
        }
        (EntryKind::File(size), Some(file)) => return append_file(archive, header, path, file, *size),
        (EntryKind::Special(device), _) => {
            header.set_device_major(major(*device))?;
            header.set_device_minor(minor(*device))?;
        }
        _ => {}
    }
    archive.append_data(&mut header, path, io::empty())
}

/// Writes the PAX header with the extended attributes of `entry`. The tar crate cannot write names that are not UTF-8.
fn append_xattrs(archive: &mut Builder<impl Write>, entry: &Entry) -> io::Result<()> {
    let mut records = Vec::new();
    for (name, value) in &entry.xattrs {
        let name = substitute(name, ESCAPES);
        let rest = [
            " ".as_bytes(),
            XATTR_PREFIX.as_bytes(),
            &name,
            b"=",
            value.as_slice(),
            b"\n",
        ]
        .concat();
        // The length of a record includes its own digits.
        let with_digits_of = |length: usize| rest.len() + length.to_string().len();
        records.extend(
            with_digits_of(with_digits_of(rest.len()))
                .to_string()
                .bytes()
                .chain(rest),
        );
    }
    if records.is_empty() {
        return Ok(());
    }
    let mut header = Header::new_ustar();
    header.set_entry_type(EntryType::XHeader);
    header.set_size(records.len() as u64);
    header.set_cksum();
    archive.append(&header, records.as_slice())
}

/// Returns `name` with the first text of each of the `pairs` replaced by the second. A replacement is not scanned again.
fn substitute(mut name: &[u8], pairs: [(&str, &str); 2]) -> Vec<u8> {
    let mut result = Vec::new();
    while !name.is_empty() {
        let found = pairs.iter().find(|(from, _)| name.starts_with(from.as_bytes()));
        let (length, text) = found.map_or((1, &name[..1]), |(from, to)| (from.len(), to.as_bytes()));
        result.extend_from_slice(text);
        name = &name[length..];
    }
    result
}

fn append_file(
    archive: &mut Builder<impl Write>,
    mut header: Header,
    path: &Path,
    file: &File,
    size: u64,
) -> io::Result<()> {
    let extents = extents(file, size)?;
    let stored: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
    header.set_size(stored);
    // The map of a sparse file ends with an empty extent at the end of the file.
    let mut map = extents
        .iter()
        .cloned()
        .chain(std::iter::once(size..size))
        .filter(|_| stored < size)
        .peekable();
    if stored < size {
        header.set_entry_type(EntryType::GNUSparse);
        let gnu = header.as_gnu_mut().ok_or_else(|| invalid("not a GNU header"))?;
        gnu.set_real_size(size);
        fill_map(&mut gnu.sparse, &mut map);
        gnu.set_is_extended(map.peek().is_some());
    }
    archive.append_data(&mut header, path, io::empty())?;
    let to = archive.get_mut();
    while map.peek().is_some() {
        let mut more = GnuExtSparseHeader::new();
        fill_map(&mut more.sparse, &mut map);
        more.set_is_extended(map.peek().is_some());
        to.write_all(more.as_bytes())?;
    }
    for extent in &extents {
        each_block(file, extent.clone(), |_, data| to.write_all(&data))?;
    }
    io::copy(
        &mut io::repeat(0).take(stored.next_multiple_of(TAR_BLOCK) - stored),
        to,
    )
    .map(drop)
}

fn fill_map(slots: &mut [GnuSparseHeader], extents: &mut impl Iterator<Item = Range<u64>>) {
    for (slot, extent) in slots.iter_mut().zip(extents) {
        slot.set_offset(extent.start);
        slot.set_length(extent.end - extent.start);
    }
}

/// Extracts a tar archive into the empty directory `top`, and syncs it to disk. Returns whether the archive has a
/// digest.
///
/// Fails if the archive is truncated or corrupt, if a path leads out of `top`, or if a file cannot be written.
pub fn read_tar(top: &Path, from: impl Read) -> io::Result<bool> {
    let (headers, from, mut is_announced) = (RefCell::new(None), Hashed::new(from), false);
    let (mut writer, mut archive) = (
        Writer::open(top)?,
        Archive::new(ArchiveInput {
            from,
            headers: &headers,
        }),
    );
    let (mut entries, mut buffer) = (archive.entries()?, Vec::new());
    loop {
        headers.replace(Some(Vec::new()));
        let Some(mut stored) = entries.next().transpose()? else {
            break;
        };
        let Some(entry) = read_entry(&stored, &headers.take().unwrap_or_default())? else {
            buffer.clear();
            (&mut stored).take(TAR_BLOCK).read_to_end(&mut buffer)?;
            is_announced |= buffer == ANNOUNCEMENT;
            io::copy(&mut stored, &mut io::sink())?;
            continue;
        };
        let size = if let EntryKind::File(size) = entry.kind {
            size
        } else {
            0
        };
        writer.put(entry, false)?;
        if stored.header().entry_type() == EntryType::GNUSparse {
            // Only `unpack` skips the holes. Reading the entry would produce all their zeros.
            let cause = |error: io::Error| {
                error
                    .source()
                    .map(ToString::to_string)
                    .map_or(error, io::Error::other)
            };
            writer.replace_file(|at| stored.unpack(at).map(drop).map_err(cause))?;
            continue;
        }
        let mut offset = 0;
        while offset < size {
            buffer.resize(
                usize::try_from(size - offset).unwrap_or(usize::MAX).min(64 << 10),
                0,
            );
            stored.read_exact(&mut buffer)?;
            writer.write(offset, &buffer)?;
            offset += buffer.len() as u64;
        }
    }
    let has_digest = seal::verify(archive.into_inner().from, is_announced)?;
    writer.finish().map(|()| has_digest)
}

/// Returns the metadata of a tar entry, or `None` for a PAX global header. Fails if the entry is malformed or has an
/// unsupported type.
fn read_entry(stored: &tar::Entry<'_, impl Read>, headers: &[u8]) -> io::Result<Option<Entry>> {
    let xattrs = read_xattrs(headers)?;
    if stored.header().entry_type() == EntryType::XGlobalHeader {
        return Ok(None);
    }
    let header = stored.header();
    let path = long_name(headers, EntryType::GNULongName, "path")?.map_or(header.path_bytes(), Cow::from);
    let target = || {
        let long = long_name(headers, EntryType::GNULongLink, "linkpath")?.map(Cow::from);
        long.or(header.link_name_bytes())
            .ok_or_else(|| invalid("a link has no target"))
    };
    let device = || {
        let number = makedev(
            header.device_major()?.unwrap_or(0),
            header.device_minor()?.unwrap_or(0),
        );
        io::Result::Ok(EntryKind::Special(number))
    };
    let (kind, file_type) = match header.entry_type() {
        EntryType::Directory => (EntryKind::Directory, FileType::Directory),
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            (EntryKind::File(stored.size()), FileType::RegularFile)
        }
        EntryType::Symlink => (EntryKind::Symlink(target()?.to_vec().into()), FileType::Symlink),
        EntryType::Link => (EntryKind::HardLink(relative(&target()?)), FileType::RegularFile),
        EntryType::Fifo => (EntryKind::Special(0), FileType::Fifo),
        EntryType::Char => (device()?, FileType::CharacterDevice),
        EntryType::Block => (device()?, FileType::BlockDevice),
        _ => return Err(invalid("the archive has an entry of an unsupported type")),
    };
    let id = |id: u64| u32::try_from(id).map_err(|_| invalid("a user or group ID is out of range"));
    Ok(Some(Entry {
        path: relative(&path),
        kind,
        mode: file_type.as_raw_mode() | (header.mode()? & 0o7777),
        owner: (id(header.uid()?)?, id(header.gid()?)?),
        modified: (i64::try_from(header.mtime()?).unwrap_or(0), 0),
        xattrs,
    }))
}

/// Removes a leading `/` or `./` from a path.
fn relative(path: &[u8]) -> ByteVec {
    let parts = as_path(path)
        .components()
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    as_bytes(&parts.collect::<PathBuf>())
}

/// Parses the extended attributes from the raw `headers` of a tar entry. `headers` may start with the previous entry's
/// padding.
fn read_xattrs(headers: &[u8]) -> io::Result<Vec<(ByteVec, ByteVec)>> {
    let mut xattrs = Vec::new();
    for (key, value) in pax_records(headers)? {
        if key.starts_with(b"GNU.sparse.") {
            return Err(invalid(
                "PAX sparse files are not supported; create the archive without --sparse",
            ));
        }
        let name = key.strip_prefix(XATTR_PREFIX.as_bytes());
        let name = name.map(|name| substitute(name, ESCAPES.map(|(plain, escaped)| (escaped, plain))));
        xattrs.extend(name.map(|name| (name.into(), value.to_vec().into())));
    }
    Ok(xattrs)
}

/// A reader for a tar archive that reports end of file as an error. Reading a complete archive stops at its end marker,
/// so reaching end of file means that the archive is truncated.
struct ArchiveInput<'a, R> {
    from: R,
    /// A buffer that receives a copy of the input while the headers of an entry are being read.
    headers: &'a RefCell<Option<Vec<u8>>>,
}

impl<R: Read> Read for ArchiveInput<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(buffer)?;
        if length == 0 && !buffer.is_empty() {
            return Err(invalid("the archive is truncated"));
        }
        if let Some(headers) = &mut *self.headers.borrow_mut() {
            headers.extend(&buffer[..length]);
            if headers.len() > HEADERS_MAX {
                return Err(invalid("the headers of an entry are too large"));
            }
        }
        Ok(length)
    }
}
