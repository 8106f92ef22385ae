//! Builds the `config.json` of a task's OCI bundle, with the same defaults as Docker.
//!
//! See the [OCI runtime specification](https://github.com/opencontainers/runtime-spec/blob/main/config.md).
//! `docs/concepts/runtimes.md` lists the intended differences from Docker.
//!
//! This module is where the fields of a service spec become settings of a native container. `shim/run.rs` writes the
//! configuration to a file, and `oci.rs` passes it to runc. The Docker runtime's counterpart is `docker/create.rs`.

pub mod capabilities;
pub mod devices;
pub mod process;
mod seccomp;

use std::path::Path;

use mesh_model::spec::{Propagation, Resources};
use oci_spec::runtime::{
    Linux, LinuxCpuBuilder, LinuxDeviceCgroup, LinuxMemoryBuilder, LinuxNamespaceBuilder, LinuxNamespaceType,
    LinuxPidsBuilder, LinuxResources, Mount, Process, RootBuilder, Spec, get_default_maskedpaths,
    get_default_mounts,
};

use self::devices::Devices;
use super::cgroup::{CPU_PERIOD_US, cpu_quota_us};
use super::mounts::{TaskSource, is_system_path};
use super::task_dir::TaskRecord;
use crate::error::RuntimeError;
use crate::task::pids_limit;

/// Paths that Docker masks in addition to those in [`get_default_maskedpaths`].
const MASKED_PATHS: [&str; 2] = ["/proc/interrupts", "/sys/devices/virtual/powercap"];

/// Returns the configuration of a task's container.
///
/// `mounts` are the task's own mounts, which replace any default mount at the same path. Fails if the task's
/// capabilities or seccomp profile are invalid.
pub fn config(
    record: &TaskRecord,
    process: Process,
    mut mounts: Vec<Mount>,
    devices: Devices,
) -> Result<Spec, RuntimeError> {
    let options = &record.launch.options;
    let mut linux = Linux::default();
    linux
        .set_sysctl(Some(crate::netns::sysctls(&record.launch)))
        .set_cgroups_path(Some(record.oci.cgroups_path.clone()))
        .set_resources(Some(resources(
            &record.launch.resources,
            record.oci.can_limit_swap,
            devices.rules,
        )?))
        .set_devices(Some(devices.nodes))
        .set_seccomp(seccomp::filter(options)?)
        .set_rootfs_propagation(root_propagation(record).map(str::to_owned))
        .set_masked_paths(Some(
            [get_default_maskedpaths(), MASKED_PATHS.map(str::to_owned).into()].concat(),
        ));
    if options.privileged {
        linux.set_masked_paths(None).set_readonly_paths(None);
    }
    if let Some(namespaces) = linux.namespaces_mut() {
        // With cgroup v1, do not give the task its own cgroup namespace. Programs such as the JVM would not find their
        // resource limits in such a namespace.
        let has_legacy_cgroups = !record.cgroup.legacy.is_empty();
        namespaces.retain(|namespace| match namespace.typ() {
            LinuxNamespaceType::Network => false,
            LinuxNamespaceType::Cgroup => !has_legacy_cgroups,
            _ => true,
        });
        if let Some(target) = record.launch.debug_target()
            && let Some(pids) = namespaces
                .iter_mut()
                .find(|namespace| namespace.typ() == LinuxNamespaceType::Pid)
        {
            pids.set_path(Some(format!("/proc/{}/ns/pid", target.pid).into()));
        }
        let network = LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::Network);
        namespaces.push(network.path(&record.prepared.netns).build()?);
    }
    mounts.sort_by_key(|mount| mount.destination().components().count());
    // Mount the default filesystems, such as `/dev`, after the task's ordinary mounts. A symlink in the image can
    // redirect one of the task's mounts to `/dev` (CVE-2025-31133). The real `/dev` is then mounted on top of the
    // redirected mount and hides it.
    let defaults = default_mounts(record, &mounts);
    let (last, first): (Vec<_>, _) = mounts
        .into_iter()
        .partition(|mount| is_system_path(mount.destination()));
    let root = RootBuilder::default()
        .path(record.root())
        .readonly(record.launch.read_only)
        .build()?;
    let mut spec = Spec::default();
    spec.set_root(Some(root))
        .set_hostname(Some(record.hostname().to_owned()))
        .set_process(Some(process))
        .set_mounts(Some([first, defaults, last].concat()))
        .set_linux(Some(linux));
    Ok(spec)
}

/// Returns a mount of type `kind` with these mount(8) options.
pub fn mount(kind: &str, source: &Path, target: &Path, options: &[&str]) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(source.to_owned()))
        .set_destination(target.to_owned())
        .set_options(Some(options.iter().copied().map(str::to_owned).collect()));
    mount
}

/// Returns a recursive bind mount. `read_only` also applies to the mounts below `source`.
pub fn bind(source: &Path, target: &Path, read_only: bool, propagation: Propagation) -> Mount {
    let access: &[&str] = if read_only { &["ro", "rro"] } else { &[] };
    mount(
        "bind",
        source,
        target,
        &[&["rbind", propagation.as_str()], access].concat(),
    )
}

/// Returns the default mounts for `/proc`, `/dev` and `/sys`, except those that one of the task's mounts (`own`)
/// replaces.
fn default_mounts(record: &TaskRecord, own: &[Mount]) -> Vec<Mount> {
    let options = &record.launch.options;
    let is_own = |path: &Path| own.iter().any(|mount| mount.destination() == path);
    let mut mounts = get_default_mounts();
    mounts.retain(|mount| {
        let target = mount.destination();
        !(is_own(target) || target.starts_with("/dev") && is_own(Path::new("/dev")))
    });
    for mount in &mut mounts {
        let mut flags = mount.options().clone().unwrap_or_default();
        if mount.destination() == Path::new("/proc") {
            flags = ["nosuid", "noexec", "nodev"].map(str::to_owned).into();
        }
        if let Some(bytes) = options
            .shm_size_bytes
            .filter(|_| mount.destination() == Path::new("/dev/shm"))
        {
            flags.retain(|flag| !flag.starts_with("size="));
            flags.push(format!("size={bytes}"));
        }
        flags.retain(|flag| !(options.privileged && flag == "ro"));
        mount.set_options(Some(flags));
    }
    mounts
}

/// Returns the propagation type that the container's root mount needs to support the task's shared or slave bind
/// mounts. Returns `None` if the task has no such mounts.
fn root_propagation(record: &TaskRecord) -> Option<&'static str> {
    let has = |types: [Propagation; 2]| {
        let mut binds = record
            .mounts
            .iter()
            .filter(|mount| matches!(mount.source, TaskSource::Path(_)));
        binds.any(|mount| types.contains(&mount.propagation))
    };
    if has([Propagation::Shared, Propagation::RShared]) {
        Some("shared")
    } else {
        has([Propagation::Slave, Propagation::RSlave]).then_some("rslave")
    }
}

fn resources(
    wanted: &Resources,
    can_limit_swap: bool,
    devices: Vec<LinuxDeviceCgroup>,
) -> Result<LinuxResources, RuntimeError> {
    let signed = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    let mut resources = LinuxResources::default();
    resources.set_devices(Some(devices));
    if let Some(quota) = cpu_quota_us(wanted) {
        resources.set_cpu(Some(
            LinuxCpuBuilder::default()
                .quota(signed(quota))
                .period(CPU_PERIOD_US)
                .build()?,
        ));
    }
    if wanted.limits.memory_bytes > 0 {
        let limit = signed(wanted.limits.memory_bytes);
        let mut memory = LinuxMemoryBuilder::default().limit(limit);
        if can_limit_swap {
            // The OCI `swap` limit covers memory and swap together. Twice the memory limit therefore gives the task as
            // much swap as memory.
            memory = memory.swap(limit.saturating_mul(2));
        }
        resources.set_memory(Some(memory.build()?));
    }
    if let Some(limit) = pids_limit(wanted) {
        resources.set_pids(Some(LinuxPidsBuilder::default().limit(signed(limit)).build()?));
    }
    Ok(resources)
}
