//! The mount points of a container. Secrets, configs and the generated files in `/etc` are omitted.

use mesh_api::engine::container_state::MountPoint;
use mesh_model::spec::{Mount, MountSource};
use mesh_runtime::task::ExistingTask;
use mesh_runtime::volume::{LOCAL, Volume};

/// Returns the mounts in the task's spec, followed by the volumes that the task's image declares. `volumes` lists this
/// node's volumes, and supplies the host path of each volume in the spec.
pub fn mount_points(task: &ExistingTask, volumes: &[Volume]) -> Vec<MountPoint> {
    let of_spec = task
        .launch
        .options
        .mounts
        .iter()
        .map(|mount| mount_point(mount, volumes));
    let of_image = task
        .image
        .config
        .volumes
        .iter()
        .filter(|path| !task.launch.has_mount(path));
    let of_image = of_image.map(|path| MountPoint {
        kind: "volume".to_owned(),
        destination: path.clone(),
        driver: LOCAL.to_owned(),
        rw: true,
        ..MountPoint::default()
    });
    of_spec.chain(of_image).collect()
}

fn mount_point(mount: &Mount, volumes: &[Volume]) -> MountPoint {
    let point = |kind: &str| MountPoint {
        kind: kind.to_owned(),
        destination: mount.target.clone(),
        rw: !mount.read_only,
        ..MountPoint::default()
    };
    match &mount.source {
        MountSource::Bind {
            path, propagation, ..
        } => MountPoint {
            source: path.clone(),
            propagation: propagation.as_str().to_owned(),
            ..point("bind")
        },
        MountSource::Volume { name, driver, .. } => {
            let name = name.clone().unwrap_or_default();
            let volume = volumes.iter().find(|volume| volume.spec.name == name);
            let driver = if driver.is_empty() { LOCAL } else { driver };
            MountPoint {
                source: volume.map_or_default(|it| it.mountpoint.display().to_string()),
                driver: driver.to_owned(),
                name,
                ..point("volume")
            }
        }
        MountSource::Tmpfs { .. } => point("tmpfs"),
    }
}
