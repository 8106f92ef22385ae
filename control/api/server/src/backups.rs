//! Backups to a restic repository, and restores from it. [`mesh_core::backups`] makes the decisions.
//!
//! Only the leader opens the repository, except for the node that restores a whole cluster. The other nodes send and
//! receive plain archives through their `Node` service, so a worker has no access to any backup.

pub mod leader;
mod restic;
pub mod restore;
pub mod settings;

use mesh_core::object::Repository;
use mesh_core::store::Store;

use self::restic::Restic;
use crate::admin::AdminApi;
use crate::cluster::ClusterApi;
use crate::docker::DockerApi;
use crate::observe::ObserveApi;

/// The state of the handlers for backups, which combine those of all other groups.
#[derive(Clone)]
pub struct BackupApi {
    pub admin: AdminApi,
    pub docker: DockerApi,
    pub observe: ObserveApi,
}

impl BackupApi {
    fn cluster_api(&self) -> ClusterApi {
        ClusterApi { cluster: self.docker.cluster.clone(), closing: self.docker.closing.clone() }
    }

    async fn store(&self) -> Result<Store, crate::error::ApiError> {
        Ok(self.docker.cluster.manager()?.read().await?)
    }

    fn restic(&self, repository: &Repository) -> Restic {
        let cluster = self.docker.cluster.info().cluster.map(|id| id.to_string()).unwrap_or_default();
        Restic { repository: repository.clone(), cluster, cgroup_parent: self.docker.backend.cgroup_parent() }
    }
}
