//! Read-only queries on the tables and indexes of volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId, VolumeSetId};
use mesh_model::label::VolumeScope;
use mesh_model::object::{KeptVolumes, Node, Service, Task, Volume, VolumeCopy, VolumeSet};

use super::Store;
use super::volume_index::ids;

const LAST_ID: VolumeSetId = VolumeSetId::from_bits(u128::MAX);

impl Store {
    /// Returns the record of the volume `name`.
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(&Volume::key_of(name))
    }

    /// Returns the records of all volumes, in no meaningful order.
    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
    }

    /// Returns the record of the volume `name` if its scope is `cluster`.
    pub fn cluster_volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volume(name)
            .filter(|volume| volume.scope == VolumeScope::Cluster)
    }

    /// Returns whether the volume `name` has cluster scope, or may get it when the leader creates its record.
    pub(crate) fn has_cluster_scope(&self, name: &str) -> bool {
        Volume::is_valid_name(name)
            && self
                .volume(name)
                .is_none_or(|volume| volume.scope == VolumeScope::Cluster)
    }

    /// Returns the names of the task's volumes that have cluster scope.
    pub(crate) fn cluster_volumes_of<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a String> {
        task.volumes.iter().filter(|name| self.has_cluster_scope(name))
    }

    /// Returns whether the task mounts a volume with cluster scope.
    pub fn has_cluster_volumes(&self, task: &Task) -> bool {
        self.cluster_volumes_of(task).next().is_some()
    }

    /// Returns the set that records the node of `name`, a volume with cluster scope.
    pub fn volume_location(&self, name: &str) -> Option<&Arc<VolumeSet>> {
        self.volume_sets_named(name)
            .find(|set| self.member(set.node).is_some())
    }

    /// Returns the services whose tasks all mount the volume `name`.
    pub(crate) fn volume_services(&self, name: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        ids(&self.volume_index.services, name).filter_map(|id| self.service(id))
    }

    /// Returns the tasks on all nodes that mount the volume `name` and have not ended.
    pub(crate) fn volume_tasks(&self, name: &str) -> impl Iterator<Item = &Arc<Task>> + use<'_> {
        ids(&self.volume_index.tasks, name).filter_map(|id| self.task(id))
    }

    /// Returns the services that mount the volume `name` in their spec or in a live task.
    pub(crate) fn volume_owners(&self, name: &str) -> BTreeMap<ServiceId, &Arc<Service>> {
        let live = self.volume_tasks(name).filter(|task| task.should_run());
        let services = self
            .volume_services(name)
            .chain(live.filter_map(|task| self.service(task.service)))
            .filter(|service| service.spec.one_off_of().is_none());
        services.map(|service| (service.id, service)).collect()
    }

    /// Returns the copies of the volume `name` that the cluster's members report, including removed copies.
    pub(crate) fn volume_copies(&self, name: &str) -> Vec<(&Arc<Node>, &VolumeCopy)> {
        let nodes = ids(&self.volume_index.copies, name).filter_map(|id| self.member(id));
        nodes
            .filter_map(|node| Some((node, node.volume_copy(name)?)))
            .collect()
    }

    /// Returns the members whose volume reports come from a cluster backup.
    pub(crate) fn nodes_with_outdated_reports(&self) -> impl Iterator<Item = NodeId> {
        self.volume_index
            .outdated_reports
            .iter()
            .copied()
            .filter(|node| self.member(*node).is_some())
    }

    pub fn volume_set(&self, id: VolumeSetId) -> Option<&Arc<VolumeSet>> {
        self.volume_sets.get(&id)
    }

    /// Returns all volume sets in ID order.
    pub fn volume_sets(&self) -> impl Iterator<Item = &Arc<VolumeSet>> {
        self.volume_sets.values()
    }

    /// Returns the volume sets that contain a volume called `name`. There can be several, because different nodes can
    /// have volumes of the same name.
    pub fn volume_sets_named(&self, name: &str) -> impl Iterator<Item = &Arc<VolumeSet>> + use<'_> {
        ids(&self.volume_index.sets_by_name, name).filter_map(|id| self.volume_set(id))
    }

    /// Returns the volume sets that are on `node`, or that are moving to or from it.
    pub(crate) fn node_volume_sets(&self, node: NodeId) -> impl Iterator<Item = &Arc<VolumeSet>> {
        let range = (node, VolumeSetId::from_bits(0))..=(node, LAST_ID);
        self.volume_index
            .sets_by_node
            .range(range)
            .filter_map(|(_, id)| self.volume_set(*id))
    }

    /// Returns the tasks that mount a volume in `set` and have not ended. Includes only tasks on the node that stores
    /// the volumes.
    pub fn volume_users<'s>(&'s self, set: &'s VolumeSet) -> impl Iterator<Item = &'s Arc<Task>> {
        self.node_tasks(set.node)
            .filter(|task| !task.status.state.is_final() && set.is_mounted_by(task))
    }

    /// Returns whether all services that have used `set` have been removed.
    pub fn is_unused(&self, set: &VolumeSet) -> bool {
        set.users
            .iter()
            .all(|(service, _)| self.service_by_name(service).is_none())
    }

    /// Returns the anonymous volumes that the service of `task` keeps for it.
    pub fn kept_volumes(&self, task: &Task) -> Option<&KeptVolumes> {
        self.service(task.service)?
            .kept_volumes
            .as_ref()
            .filter(|_| task.slot == 1)
    }
}
