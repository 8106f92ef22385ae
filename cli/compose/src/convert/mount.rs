//! Converts the `volumes` entries of a service into mounts.

use mesh_api::engine::container_spec::{
    BindOptions, Driver, Mount as WireMount, TmpfsOptions, VolumeOptions,
};

use super::Names;
use crate::error::ComposeError;
use crate::model::Mount;

/// Converts a Compose mount into an Engine API mount. Fails if its options are invalid or its volume is undefined.
pub fn mount(mount: &Mount, names: &Names<'_>) -> Result<WireMount, ComposeError> {
    check_options(mount)?;
    let mut converted = WireMount {
        kind: mount.kind.clone(),
        source: mount.source.clone(),
        target: mount.absolute_target(),
        read_only: mount.read_only,
        consistency: mount.consistency.clone(),
        bind_options: mount.bind.as_ref().map(|bind| BindOptions {
            propagation: bind.propagation.clone(),
            create_mountpoint: bind.create_host_path == Some(true),
            ..BindOptions::default()
        }),
        volume_options: mount.driver_opts.clone().map(|options| VolumeOptions {
            no_copy: true,
            driver_config: Some(Driver {
                name: "local".to_owned(),
                options,
            }),
            ..VolumeOptions::default()
        }),
        tmpfs_options: mount.tmpfs.as_ref().map(|tmpfs| TmpfsOptions {
            size_bytes: tmpfs.size,
            mode: tmpfs.mode,
            ..TmpfsOptions::default()
        }),
    };
    if mount.kind == "volume" && !mount.source.is_empty() {
        (converted.source, converted.volume_options) = volume(mount, names)?;
    }
    Ok(converted)
}

/// Checks that the options and the source are valid for the mount's type.
fn check_options(mount: &Mount) -> Result<(), ComposeError> {
    let options = [
        ("bind", mount.bind.is_some()),
        ("volume", mount.volume.is_some()),
        ("tmpfs", mount.tmpfs.is_some()),
    ];
    if let Some((other, _)) = options
        .into_iter()
        .find(|(kind, is_given)| *is_given && *kind != mount.kind)
    {
        return Err(ComposeError::invalid(format!(
            "{other} options are incompatible with type {}",
            mount.kind
        )));
    }
    match (mount.kind.as_str(), mount.source.is_empty()) {
        ("bind", true) => Err(ComposeError::invalid(
            "invalid bind source, source cannot be empty",
        )),
        ("tmpfs", false) => Err(ComposeError::invalid(
            "invalid tmpfs source, source must be empty",
        )),
        _ => Ok(()),
    }
}

/// Returns a named volume's name in the cluster and its mount options. Fails if the volume is undefined.
fn volume(mount: &Mount, names: &Names<'_>) -> Result<(String, Option<VolumeOptions>), ComposeError> {
    let source = &mount.source;
    let volume = names
        .project
        .volumes
        .get(source)
        .ok_or_else(|| ComposeError::invalid(format!("undefined volume {source:?}")))?;
    let mut options = VolumeOptions::default();
    if let Some(configured) = &mount.volume {
        (options.no_copy, options.subpath) = (configured.nocopy, configured.subpath.clone());
    }
    if volume.external {
        options.labels = volume.labels.clone();
    } else {
        options.labels = names.labels(&volume.labels);
        let driver = Driver {
            name: volume.driver.clone(),
            options: volume.driver_opts.clone().unwrap_or_default(),
        };
        options.driver_config = (driver != Driver::default()).then_some(driver);
    }
    Ok((names.scoped(source, &volume.name), Some(options)))
}
