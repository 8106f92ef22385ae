//! Lets the replicas of a service in the dialect `compose` share a new volume, as they would on one host.
//!
//! A file that was written for Swarm expects a copy on each node, and sharing would put several databases into one
//! directory. If there is a [`SwarmSign`], the user must therefore choose the scope.

use std::path::Path;

use mesh_model::label::VOLUME_SCOPE;
use mesh_model::name::Name;
use mesh_model::object::{ScopeOrigin, Volume};
use mesh_model::spec::{MountSource, ServiceSpec};

use super::scope::{concurrency, new_volume};
use crate::command::refusal::Refusal;
use crate::store::Store;

/// A new volume without a scope that several replicas mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaVolume {
    pub service: Name,
    pub name: String,
    target: String,
    pub is_written: bool,
    /// Whether the service has constraints, preferences or a limit per node.
    has_placement: bool,
}

/// A reason to believe that the author of a file expects a copy of a volume on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwarmSign<'a> {
    Version3,
    /// The image declares volumes at these paths.
    ImageVolumes(&'a [String]),
    /// Neither a node nor the registry has described the image.
    UnknownImage,
}

impl ReplicaVolume {
    /// Returns the volumes that the replicas of `spec` begin to share.
    pub(crate) fn of(store: &Store, spec: &ServiceSpec) -> Vec<Self> {
        let labels = spec.labels.parsed();
        if !labels.is_compose_stack || labels.move_without_data || concurrency(spec) < 2 {
            return Vec::new();
        }
        let deployed = store.service_by_name(spec.name.as_str());
        let placement = &spec.task.placement;
        let volumes = spec.task.container.options.mounts.iter().filter_map(|mount| {
            let MountSource::Volume {
                name: Some(name),
                labels,
                ..
            } = &mount.source
            else {
                return None;
            };
            let is_new = if mount.source.node_volume().is_some() {
                store.volume(name).is_none() && new_volume(store, name).origin == ScopeOrigin::Default
            } else {
                let place = mount.source.place().filter(|_| !mount.read_only)?;
                deployed.is_none_or(|it| it.spec.task.mount_of(place).is_none())
            };
            (is_new && labels.parsed().scope.is_none() && Volume::is_valid_name(name)).then(|| Self {
                service: spec.name.clone(),
                name: name.clone(),
                target: mount.target.clone(),
                is_written: !mount.read_only,
                has_placement: !placement.constraints.is_empty()
                    || !placement.preferences.is_empty()
                    || placement.max_replicas_per_node > 0,
            })
        });
        volumes.collect()
    }

    /// Fails if the replicas write to the volume, and their placement or `sign` suggests a file for Swarm.
    pub fn check(&self, sign: Option<SwarmSign<'_>>) -> Result<(), Refusal> {
        let is_target = |path: &String| Path::new(path) == Path::new(&self.target);
        let reason = match sign {
            _ if !self.is_written => return Ok(()),
            _ if self.has_placement => "the service has `deploy.placement`".to_owned(),
            Some(SwarmSign::Version3) => "the file declares version 3".to_owned(),
            Some(SwarmSign::ImageVolumes(paths)) if paths.iter().any(is_target) => {
                format!("the image keeps its data in {}", self.target)
            }
            Some(SwarmSign::UnknownImage) => "the image's volumes cannot be read".to_owned(),
            Some(SwarmSign::ImageVolumes(_)) | None => return Ok(()),
        };
        let reason = format!(
            "needs a scope, because several replicas write to it and {reason}; give the volume the label \
             `{VOLUME_SCOPE}: cluster` to let them share its files as under Compose, or `{VOLUME_SCOPE}: node` for a \
             copy on each node as in Swarm. Several databases in one directory corrupt it"
        );
        Err(Refusal::VolumeConflict {
            name: self.name.clone(),
            reason,
        })
    }
}
