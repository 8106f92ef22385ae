//! Implements `Volumes` with the Docker Engine's volumes.
//!
//! When several nodes share one engine, each node adds its own prefix to its volume names. Only clients that query the
//! engine directly see the prefix.

use std::collections::HashMap;

use async_trait::async_trait;
use bollard::models::{Volume as EngineVolume, VolumeCreateRequest};
use bollard::query_parameters::{ListContainersOptions, ListVolumesOptions, RemoveVolumeOptions};
use mesh_model::time::Timestamp;

use super::DockerConfig;
use super::engine::Engine;
use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::files::disk_usage;
use crate::volume::{Marks, Volume, VolumeSpec, Volumes, read_stamp};

/// The volumes of a node in its Docker Engine.
#[derive(Debug, Clone)]
pub struct DockerVolumes {
    engine: Engine,
    prefix: String,
    marks: Marks,
}

impl DockerVolumes {
    /// Creates a handle for the volumes of the configured engine.
    pub fn new(config: &DockerConfig) -> Self {
        Self {
            engine: Engine::new(config),
            prefix: config.volume_prefix.clone(),
            marks: Marks::new(&config.data_dir),
        }
    }

    /// Returns the IDs of the containers that use each volume, keyed by the volume's name in the engine. Includes
    /// containers that are not tasks.
    async fn users(&self) -> Result<HashMap<String, Vec<String>>, RuntimeError> {
        let options = ListContainersOptions {
            all: true,
            ..Default::default()
        };
        let containers = self
            .engine
            .call(async |docker| docker.list_containers(Some(options)).await)
            .await?;
        let mut users: HashMap<String, Vec<String>> = HashMap::new();
        for container in containers {
            let id = container.id.unwrap_or_default();
            for name in container
                .mounts
                .into_iter()
                .flatten()
                .filter_map(|mount| mount.name)
            {
                users.entry(name).or_default().push(id.clone());
            }
        }
        Ok(users)
    }

    /// Converts a Docker Engine volume into a `Volume`, and takes the IDs of the containers that use it from `users`.
    /// Returns `None` if the volume's name lacks this node's prefix.
    fn volume(&self, found: EngineVolume, users: &mut HashMap<String, Vec<String>>) -> Option<Volume> {
        let name = found.name.strip_prefix(&self.prefix)?.to_owned();
        let created = found
            .created_at
            .and_then(|time| time.parse::<jiff::Timestamp>().ok());
        let created = created.and_then(|time| u64::try_from(time.as_nanosecond()).ok());
        let is_plain = found.driver == crate::volume::LOCAL && found.options.is_empty();
        Some(Volume {
            stamp: is_plain.then(|| read_stamp(found.mountpoint.as_ref())).flatten(),
            users: users.remove(&found.name).unwrap_or_default(),
            spec: VolumeSpec {
                labels: self.marks.label(&name, found.labels.into_iter().collect()),
                name,
                driver: found.driver,
                driver_options: found.options.into_iter().collect(),
            },
            created_at: created.map_or(Timestamp::ZERO, Timestamp),
            mountpoint: found.mountpoint.into(),
        })
    }
}

#[async_trait]
impl Volumes for DockerVolumes {
    fn marks(&self) -> &Marks {
        &self.marks
    }

    async fn list(&self) -> Result<Vec<Volume>, RuntimeError> {
        let mut users = self.users().await?;
        let listed = self
            .engine
            .call(async |docker| docker.list_volumes(None::<ListVolumesOptions>).await);
        let found = listed.await?.volumes.unwrap_or_default();
        let mut volumes: Vec<_> = found
            .into_iter()
            .filter_map(|volume| self.volume(volume, &mut users))
            .collect();
        volumes.sort_unstable_by(|a, b| a.spec.name.cmp(&b.spec.name));
        Ok(volumes)
    }

    async fn create(&self, spec: VolumeSpec) -> Result<Volume, RuntimeError> {
        let request = VolumeCreateRequest {
            name: Some(format!("{}{}", self.prefix, spec.name)),
            driver: Some(spec.driver().to_owned()),
            driver_opts: Some(spec.driver_options.into_iter().collect()),
            labels: Some(spec.labels.into_iter().collect()),
            cluster_volume_spec: None,
        };
        let created = self
            .engine
            .call(async |docker| docker.create_volume(request).await)
            .await?;
        let volume = self.volume(created, &mut self.users().await?);
        volume.ok_or(RuntimeError::NoSuchVolume { name: spec.name })
    }

    async fn foreign_process(&self, container: &str) -> Result<Option<u32>, RuntimeError> {
        let pid = self.engine.state(container).await?.and_then(|state| state.pid);
        Ok(pid
            .and_then(|pid| u32::try_from(pid).ok())
            .filter(|pid| *pid != 0))
    }

    async fn remove(&self, name: &str) -> Result<u64, RuntimeError> {
        let found = self
            .list()
            .await?
            .into_iter()
            .find(|volume| volume.spec.name == name);
        let volume = found.ok_or_else(|| RuntimeError::NoSuchVolume {
            name: name.to_owned(),
        })?;
        if !volume.users.is_empty() {
            return Err(RuntimeError::VolumeInUse {
                name: name.to_owned(),
                users: volume.users,
            });
        }
        let mountpoint = volume.mountpoint.clone();
        let freed = blocking(move || Ok(disk_usage(&mountpoint))).await?;
        let (full, none) = (format!("{}{name}", self.prefix), None::<RemoveVolumeOptions>);
        self.engine
            .call(async |docker| docker.remove_volume(&full, none).await)
            .await?;
        self.marks.forget(&volume)?;
        Ok(freed)
    }
}
