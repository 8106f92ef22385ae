//! The host devices that are passed into a task's container, and the device cgroup rules for them.
//!
//! The OCI runtime adds the standard devices, such as `/dev/null`, and their rules.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use mesh_model::spec::ContainerOptions;
use oci_spec::runtime::{LinuxDevice, LinuxDeviceBuilder, LinuxDeviceCgroup, LinuxDeviceType};
use rustix::fs::{major, minor};

use crate::error::RuntimeError;

/// Entries of the host's `/dev` that are not passed into a privileged container, because each container has its own.
const PER_CONTAINER: [&str; 6] = ["pts", "shm", "fd", "mqueue", "console", "ptmx"];

/// The devices of a task.
#[derive(Debug, Default)]
pub struct Devices {
    /// Device nodes to create in the container.
    pub nodes: Vec<LinuxDevice>,
    /// Device cgroup rules, in the order in which they apply.
    pub rules: Vec<LinuxDeviceCgroup>,
}

impl Devices {
    /// Looks up the host devices that `options` requests for a container. Fails if a requested path is neither a device
    /// nor a directory that contains a device.
    pub fn find(options: &ContainerOptions) -> Result<Self, RuntimeError> {
        let mut all = LinuxDeviceCgroup::default();
        all.set_allow(options.privileged)
            .set_access(Some("rwm".to_owned()));
        let mut devices = Self {
            nodes: Vec::new(),
            rules: vec![all],
        };
        for device in &options.devices {
            let first = devices.nodes.len();
            if let Ok(source) = fs::canonicalize(&device.host_path) {
                devices.add(&source, Path::new(&device.container_path))?;
            }
            if devices.nodes.len() == first {
                let reason = format!("{} is not a device on this node", device.host_path);
                return Err(RuntimeError::Invalid {
                    field: "device",
                    reason,
                });
            }
            for node in devices.nodes[first..].iter().filter(|_| !options.privileged) {
                let mut rule = LinuxDeviceCgroup::from(node);
                rule.set_access(Some(device.permissions.clone()));
                devices.rules.push(rule);
            }
        }
        if options.privileged {
            devices.add(Path::new("/dev"), Path::new("/dev"))?;
        }
        Ok(devices)
    }

    /// Adds the host device `source` to the container as `target`. If `source` is a directory, adds the devices in it
    /// recursively. Skips symbolic links, files that are not devices, and directory entries that are named in
    /// `PER_CONTAINER`.
    fn add(&mut self, source: &Path, target: &Path) -> Result<(), RuntimeError> {
        let Ok(file) = fs::symlink_metadata(source) else {
            return Ok(());
        };
        let kind = match file.file_type() {
            kind if kind.is_block_device() => LinuxDeviceType::B,
            kind if kind.is_char_device() => LinuxDeviceType::C,
            kind if kind.is_dir() => {
                let names = fs::read_dir(source)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.file_name());
                let mut names = names.filter(|name| !PER_CONTAINER.iter().any(|own| name == own));
                return names.try_for_each(|name| self.add(&source.join(&name), &target.join(&name)));
            }
            _ => return Ok(()),
        };
        let node = LinuxDeviceBuilder::default().path(target).typ(kind);
        let node = node.major(major(file.rdev())).minor(minor(file.rdev()));
        self.nodes.push(
            node.file_mode(file.mode() & 0o7777)
                .uid(file.uid())
                .gid(file.gid())
                .build()?,
        );
        Ok(())
    }
}
