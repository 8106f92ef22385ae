//! Mounts of a service.

use mesh_api::engine::container_spec::{
    BindOptions, Driver, Mount as WireMount, TmpfsOptions, VolumeOptions,
};

use super::Names;
use crate::model::Mount;

/// Makes the mount that the API takes.
pub fn mount(mount: &Mount, names: &Names<'_>) -> Result<WireMount, String> {
    check_options(mount)?;
    let mut made = WireMount {
        kind: mount.kind.clone(),
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        consistency: mount.consistency.clone(),
        bind_options: mount
            .bind
            .as_ref()
            .map(|bind| BindOptions { propagation: bind.propagation.clone(), ..BindOptions::default() }),
        volume_options: None,
        tmpfs_options: mount
            .tmpfs
            .as_ref()
            .map(|tmpfs| TmpfsOptions { size_bytes: tmpfs.size, ..TmpfsOptions::default() }),
    };
    if mount.kind == "volume" && !mount.source.is_empty() {
        (made.source, made.volume_options) = volume(mount, names)?;
    }
    Ok(made)
}

/// Refuses options of another type than the mount's.
fn check_options(mount: &Mount) -> Result<(), String> {
    let options = [
        ("bind", mount.bind.is_some()),
        ("volume", mount.volume.is_some()),
        ("tmpfs", mount.tmpfs.is_some()),
    ];
    if let Some((other, _)) = options.into_iter().find(|(kind, is_given)| *is_given && *kind != mount.kind) {
        return Err(format!("{other} options are incompatible with type {}", mount.kind));
    }
    match (mount.kind.as_str(), mount.source.is_empty()) {
        ("bind", true) => Err("invalid bind source, source cannot be empty".to_owned()),
        ("tmpfs", false) => Err("invalid tmpfs source, source must be empty".to_owned()),
        _ => Ok(()),
    }
}

/// The name of a volume in the cluster, and how it is created there.
fn volume(mount: &Mount, names: &Names<'_>) -> Result<(String, Option<VolumeOptions>), String> {
    let source = &mount.source;
    let volume = names.project.volumes.get(source).ok_or_else(|| format!("undefined volume {source:?}"))?;
    let mut options = VolumeOptions::default();
    if let Some(said) = &mount.volume {
        (options.no_copy, options.subpath) = (said.nocopy, said.subpath.clone());
    }
    if !volume.external {
        options.labels = names.labels(&volume.labels);
        let driver =
            Driver { name: volume.driver.clone(), options: volume.driver_opts.clone().unwrap_or_default() };
        options.driver_config = (driver != Driver::default()).then_some(driver);
    }
    Ok((names.scoped(source, &volume.name), Some(options)))
}
