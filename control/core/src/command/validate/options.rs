//! Validation of container options, such as mounts, devices and security settings.

use mesh_model::label;
use mesh_model::port::PublishMode;
use mesh_model::spec::{ContainerOptions, ContainerSpec, MountSource, Seccomp, ServiceSpec};
use mesh_model::text::excerpt;

use super::{AMOUNT_MAX, Checked, LABELS_BYTES_MAX, at_most, labels, require, string_list, text};

/// Maximum number of mounts per service.
const MOUNTS_MAX: usize = 256;
/// Maximum number of entries in a container's list of capabilities, groups, devices, ulimits, DNS settings or host
/// entries.
const ENTRIES_MAX: usize = 256;

pub(super) fn check(spec: &ContainerSpec) -> Checked {
    let options = &spec.options;
    at_most(options.mounts.len(), MOUNTS_MAX, "mounts")?;
    for mount in &options.mounts {
        text(&mount.target, "mount target")?;
        let below_root = mount.target.starts_with('/') && mount.target != "/";
        require(
            below_root,
            "mount target",
            "must be an absolute path other than /",
        )?;
        match &mount.source {
            MountSource::Bind { path, .. } => text(path, "mount source")?,
            MountSource::Volume {
                name,
                driver,
                driver_options,
                labels: own,
                subpath,
                ..
            } => {
                text(name.as_deref().unwrap_or_default(), "mount source")?;
                text(driver, "volume driver")?;
                labels(driver_options, "volume options")?;
                labels(own, "volume labels")?;
                if let Some(subpath) = subpath {
                    check_subpath(subpath)?;
                    require(
                        name.is_some(),
                        "volume subpath",
                        "a subpath cannot exist in an anonymous volume, which is created empty; use a \
                         named volume",
                    )?;
                }
            }
            MountSource::Tmpfs { .. } => {}
        }
    }
    for (list, field) in [
        (&options.groups, "groups"),
        (&options.capability_add, "capabilities to add"),
        (&options.capability_drop, "capabilities to drop"),
        (&spec.dns.search, "DNS search domains"),
        (&spec.dns.options, "DNS options"),
    ] {
        at_most(list.len(), ENTRIES_MAX, field)?;
        string_list(list, field)?;
    }
    check_devices(options)?;
    check_security(options)?;
    let shm_fits = options
        .shm_size_bytes
        .is_none_or(|bytes| (1..=AMOUNT_MAX).contains(&bytes));
    require(shm_fits, "shm size", "must be between 1 byte and 8PiB")?;
    at_most(options.ulimits.len(), ENTRIES_MAX, "ulimits")?;
    at_most(spec.dns.nameservers.len(), ENTRIES_MAX, "DNS servers")?;
    labels(&options.sysctls, "sysctls")?;
    at_most(spec.hosts.len(), ENTRIES_MAX, "hosts")?;
    spec.hosts
        .iter()
        .try_for_each(|host| string_list(&host.names, "hosts"))
}

fn has_parent_component(path: &str) -> bool {
    path.split('/').any(|component| component == "..")
}

fn check_subpath(subpath: &str) -> Checked {
    text(subpath, "volume subpath")?;
    let is_inside = !subpath.is_empty() && !subpath.starts_with('/') && !has_parent_component(subpath);
    require(
        is_inside,
        "volume subpath",
        format!(
            "{:?} must be a relative path with no '..' component",
            excerpt(subpath)
        ),
    )
}

fn check_devices(options: &ContainerOptions) -> Checked {
    at_most(options.devices.len(), ENTRIES_MAX, "devices")?;
    for (index, device) in options.devices.iter().enumerate() {
        for path in [&device.host_path, &device.container_path] {
            text(path, "device")?;
            let is_absolute = path.starts_with('/') && path != "/" && !has_parent_component(path);
            require(
                is_absolute,
                "device",
                format!(
                    "{:?} must be an absolute path with no \"..\" component",
                    excerpt(path)
                ),
            )?;
        }
        let permissions = &device.permissions;
        let known = "rwm"
            .chars()
            .filter(|letter| permissions.contains(*letter))
            .count();
        let reason = format!(
            "permissions {:?} must be a combination of r, w and m",
            excerpt(permissions)
        );
        require(known > 0 && known == permissions.len(), "device", reason)?;
        let target = &device.container_path;
        let is_duplicate = options.devices[..index]
            .iter()
            .any(|other| other.container_path == *target);
        require(
            !is_duplicate,
            "device",
            format!("two devices have the path {:?}", excerpt(target)),
        )?;
    }
    Ok(())
}

fn check_security(options: &ContainerOptions) -> Checked {
    if let Seccomp::Custom(profile) = &options.security.seccomp {
        let reason = format!(
            "size of {} bytes exceeds the limit of {LABELS_BYTES_MAX} bytes",
            profile.len()
        );
        require(profile.len() <= LABELS_BYTES_MAX, "seccomp profile", reason)?;
    }
    let Some(name) = &options.security.apparmor_profile else {
        return Ok(());
    };
    text(name, "AppArmor profile")?;
    let is_name = !name.is_empty() && !name.contains(char::is_control);
    require(
        is_name,
        "AppArmor profile",
        format!("{:?} is not a profile name", excerpt(name)),
    )
}

/// Validates a service that uses the host network. Rejects the settings that need a separate network namespace.
pub(super) fn check_host_network(spec: &ServiceSpec) -> Checked {
    let options = &spec.task.container.options;
    if !options.host_network {
        return Ok(());
    }
    require(
        spec.task.networks.is_empty(),
        "networks",
        "the host network cannot be combined with other networks",
    )?;
    for port in &spec.endpoint.ports {
        // A service on the host network may publish a port only in host mode, and the published port must equal the
        // target port. Such a port needs no forwarding. The scheduler only reserves it on the task's node.
        let is_reservation = port.mode == PublishMode::Host && port.published == Some(port.target);
        let target = port.target;
        let reason = format!(
            "a task on the host network binds the node's ports directly; remove port {target}, or publish \
             it with mode=host,published={target},target={target}"
        );
        require(is_reservation, "ports", reason)?;
    }
    for name in options.sysctls.keys() {
        let reason = format!(
            "{} would change the node's own network settings, because the task uses the host network",
            excerpt(name)
        );
        require(!name.starts_with("net."), "sysctls", reason)?;
    }
    let field = format!("label {}", label::DRAIN);
    require(
        !spec.labels.contains_key(label::DRAIN),
        &field,
        "connections on the host network cannot be drained",
    )
}
