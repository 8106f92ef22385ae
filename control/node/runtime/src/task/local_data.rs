//! Finds the bind mounts of a task whose files no other node has.

use std::path::Path;

use mesh_core::object::LocalData;
use mesh_core::spec::{Mount, MountSource};

use super::TaskLaunch;

/// The statfs(2) types of the file systems that are shared between nodes or hold no lasting data. Every other type
/// counts as a local disk.
const NOT_LOCAL: [u32; 20] = [
    0x0000_6969, // NFS
    0x0000_517b, // SMB
    0xfe53_4d42, // SMB2
    0xff53_4d42, // CIFS
    0x00c3_6400, // CephFS
    0x6573_5546, // FUSE, such as GlusterFS and virtiofs
    0x0102_1997, // 9P
    0x6b41_4653, // AFS
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x0bd0_0bd0, // Lustre
    0x4750_4653, // GPFS
    0x0102_1994, // tmpfs and devtmpfs
    0x0000_9fa0, // proc
    0x6265_6572, // sysfs
    0x0000_1cd1, // devpts
    0x6367_7270, // cgroup2
    0x6462_6720, // debugfs
    0x7472_6163, // tracefs
    0xcafe_4a11, // bpf
];

impl TaskLaunch {
    /// Classifies the task's mounts. Call it after the sources of the bind mounts have been created. Blocking.
    pub(crate) fn local_data(&self, has_anonymous_volumes: bool) -> LocalData {
        let is_local = |mount: &Mount| matches!(&mount.source, MountSource::Bind { path, .. } if !mount.read_only && is_local_directory(path.as_ref()));
        let mounts = self.options.mounts.iter().enumerate().filter(|_| self.volume_creator.is_some());
        let bits = mounts.filter(|(_, mount)| is_local(mount)).map(|(index, _)| LocalData::bit(index));
        LocalData { directories: bits.fold(0, |all, bit| all | bit), has_anonymous_volumes }
    }
}

fn is_local_directory(path: &Path) -> bool {
    let is_listed = |kind| NOT_LOCAL.iter().any(|other| i64::from(*other) == kind);
    path.is_dir() && !rustix::fs::statfs(path).is_ok_and(|found| is_listed(found.f_type))
}
