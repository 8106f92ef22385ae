//! Detects writes to open files with fanotify(7). Deleting a file changes its `ctime`, which then no longer proves that
//! the file was not written before. inotify would use up the watches of the tasks that run as root.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use rustix::fs::fstat;

/// The writes to a set of files, which are all on one file system.
#[derive(Debug)]
pub(super) struct Writes {
    group: Fanotify,
    written_inodes: HashSet<u64>,
    has_lost_events: bool,
}

impl Writes {
    pub fn new() -> io::Result<Self> {
        let flags = InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_UNLIMITED_MARKS;
        Ok(Self {
            group: Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)?,
            written_inodes: HashSet::new(),
            has_lost_events: false,
        })
    }

    pub fn watch(&self, file: &File) -> io::Result<()> {
        let added = self.group.mark(
            MarkFlags::FAN_MARK_ADD,
            MaskFlags::FAN_MODIFY,
            file,
            None::<&Path>,
        );
        Ok(added?)
    }

    /// Returns whether no write(2) has reached the file `inode` since it has been watched.
    pub fn is_unwritten(&mut self, inode: u64) -> bool {
        self.has_lost_events |= self.read_events().is_err();
        !self.has_lost_events && !self.written_inodes.contains(&inode)
    }

    fn read_events(&mut self) -> io::Result<()> {
        loop {
            let events = match self.group.read_events() {
                Err(Errno::EAGAIN) => return Ok(()),
                events => events?,
            };
            for event in events {
                // Only the event for an overflow of the queue has no file.
                let file = event.fd().ok_or(Errno::EOVERFLOW)?;
                self.written_inodes.insert(fstat(file)?.st_ino);
            }
        }
    }
}
