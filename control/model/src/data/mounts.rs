//! Classifies the mounts of a task. The spec shows where a mount's files could be, and only the node knows their file
//! system.

use std::collections::BTreeMap;
use std::path::Path;

use crate::object::{LocalData, Task};
use crate::spec::{Mount, MountSource, TaskSpec};

/// The file systems that are on a server or in memory. Every type that starts with `fuse` counts too.
const TYPES_ELSEWHERE: [&str; 12] = [
    "9p",
    "ceph",
    "cifs",
    "davfs",
    "glusterfs",
    "lustre",
    "nfs",
    "nfs4",
    "ramfs",
    "smb3",
    "tmpfs",
    "virtiofs",
];

/// The place of a volume's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backing<'a> {
    /// A directory that the runtime manages.
    Plain,
    /// This directory of the node, through the option `o=bind`.
    Directory(&'a str),
    /// A disk of the node.
    Device,
    /// A server, a plugin's storage or memory.
    Elsewhere,
}

impl<'a> Backing<'a> {
    /// Classifies a volume by its driver and that driver's options.
    pub fn of(driver: &str, options: &'a BTreeMap<String, String>) -> Self {
        let option = |key| options.get(key).map_or("", String::as_str);
        let device = option("device");
        let binds = option("o")
            .split(',')
            .any(|flag| matches!(flag, "bind" | "rbind"));
        if !matches!(driver, "" | "local") {
            Self::Elsewhere
        } else if options.is_empty() {
            Self::Plain
        } else if binds && device.starts_with('/') {
            Self::Directory(device)
        } else if TYPES_ELSEWHERE.contains(&option("type")) || option("type").starts_with("fuse") {
            Self::Elsewhere
        } else {
            Self::Device
        }
    }
}

impl MountSource {
    /// Returns the backing that the spec gives a volume. A volume that a node already has keeps its own.
    pub fn backing(&self) -> Option<Backing<'_>> {
        let Self::Volume {
            driver,
            driver_options,
            ..
        } = self
        else {
            return None;
        };
        Some(Backing::of(driver, driver_options))
    }

    /// Returns the volume's name if this is a named volume that mesh can move.
    pub fn node_volume(&self) -> Option<&str> {
        self.volume_name()
            .filter(|_| self.backing() == Some(Backing::Plain))
    }

    pub fn volume_name(&self) -> Option<&str> {
        let Self::Volume { name, .. } = self else {
            return None;
        };
        name.as_deref()
    }

    /// Returns the mount's *place*, under which a node is asked for files that mesh cannot move. That is an absolute
    /// path, or else the name of a volume, which may have been created with options.
    pub fn place(&self) -> Option<&str> {
        match (self, self.backing()) {
            (Self::Bind { path, .. }, _) => Some(path),
            (_, Some(Backing::Directory(path))) => Some(path),
            (_, Some(Backing::Plain | Backing::Device)) => self.volume_name(),
            (_, Some(Backing::Elsewhere) | None) => None,
        }
    }
}

/// Returns whether two places are the same, even if one has a trailing or repeated slash.
pub fn is_same_place(one: &str, other: &str) -> bool {
    Path::new(one) == Path::new(other)
}

impl TaskSpec {
    /// Returns each writable mount that has a [place](MountSource::place), with its index and that place.
    pub fn written_places(&self) -> impl Iterator<Item = (usize, &Mount, &str)> {
        let mounts = self.container.options.mounts.iter().enumerate();
        let writable = mounts.filter(|(_, mount)| !mount.read_only);
        writable.filter_map(|(index, mount)| Some((index, mount, mount.source.place()?)))
    }

    /// Returns the writable mount of `place`, if there is one.
    pub fn mount_of(&self, place: &str) -> Option<&Mount> {
        self.written_places()
            .find(|(.., other)| is_same_place(other, place))
            .map(|(_, mount, _)| mount)
    }
}

impl Task {
    /// Returns the places that the task's node has reported as being on a local disk.
    pub fn local_directories(&self) -> impl Iterator<Item = &str> {
        let reported = self.local_data().directories;
        let local = self
            .spec
            .written_places()
            .filter(move |(index, ..)| reported & LocalData::bit(*index) != 0);
        local.map(|(.., place)| place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_options_do_not_imply_shared_storage() {
        for (driver, options, expected) in [
            ("", &[][..], Backing::Plain),
            (
                "local",
                &[("type", "none"), ("o", "rw,bind"), ("device", "/srv")],
                Backing::Directory("/srv"),
            ),
            (
                "",
                &[("o", "rbind"), ("device", "/srv")],
                Backing::Directory("/srv"),
            ),
            ("", &[("type", "ext4"), ("device", "/dev/sdb1")], Backing::Device),
            ("", &[("type", "zfs"), ("device", "tank/db")], Backing::Device),
            (
                "",
                &[("type", "nfs"), ("o", "addr=192.0.2.5"), ("device", ":/bind")],
                Backing::Elsewhere,
            ),
            (
                "",
                &[("type", "cifs"), ("device", "//nas/share")],
                Backing::Elsewhere,
            ),
            ("", &[("type", "tmpfs"), ("device", "tmpfs")], Backing::Elsewhere),
            ("", &[("size", "10G")], Backing::Device),
            (
                "",
                &[("type", "overlay"), ("device", "overlay"), ("o", "upperdir=/srv")],
                Backing::Device,
            ),
            ("rexray", &[], Backing::Elsewhere),
        ] {
            let options = options
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect();
            assert_eq!(Backing::of(driver, &options), expected);
        }
    }
}
