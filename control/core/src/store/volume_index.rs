//! The store's indexes of volumes by name and by node.

use imbl::OrdSet;
use mesh_model::id::{Id, NodeId, ServiceId, TaskId, VolumeSetId};
use mesh_model::object::{Node, Service, Task, VolumeSet};

/// Finds the objects that refer to a volume without a scan of the store.
#[derive(Debug, Clone, Default)]
pub(super) struct VolumeIndex {
    pub(super) sets_by_name: OrdSet<(String, VolumeSetId)>,
    pub(super) sets_by_node: OrdSet<(NodeId, VolumeSetId)>,
    /// The services whose tasks all mount a volume, or that keep it as an anonymous volume.
    pub(super) services: OrdSet<(String, ServiceId)>,
    /// The tasks that mount a volume and have not ended.
    pub(super) tasks: OrdSet<(String, TaskId)>,
    /// The nodes that report a copy of a volume.
    pub(super) copies: OrdSet<(String, NodeId)>,
    /// The nodes whose volume reports come from a cluster backup.
    pub(super) outdated_reports: OrdSet<NodeId>,
}

/// Returns the IDs that `index` has for the volume `name`.
pub(super) fn ids<'s, K: Ord + Copy>(
    index: &'s OrdSet<(String, Id<K>)>,
    name: &str,
) -> impl Iterator<Item = Id<K>> + use<'s, K> {
    let range = (name.to_owned(), Id::from_bits(0))..=(name.to_owned(), Id::from_bits(u128::MAX));
    index.range(range).map(|(_, id)| *id)
}

/// Replaces the entries that the `old` version of an object has in `index` with those of the `new` one.
fn reindex<O, T: Ord + Clone>(
    index: &mut OrdSet<T>,
    (old, new): (Option<&O>, Option<&O>),
    entries: impl Fn(&O) -> Vec<T>,
) {
    for entry in old.into_iter().flat_map(&entries) {
        index.remove(&entry);
    }
    index.extend(new.into_iter().flat_map(entries));
}

impl VolumeIndex {
    pub(super) fn update_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        // A one-off command borrows the volumes of a service, and must not change their scope.
        let [old, new] = [old, new].map(|service| service.filter(|it| it.spec.one_off_of().is_none()));
        let [before, after] =
            [old, new].map(|service| service.map(|it| (&it.spec.task, &it.spec.labels, &it.kept_volumes)));
        if before != after {
            reindex(&mut self.services, (old, new), |service| {
                service.volume_names().map(|name| (name, service.id)).collect()
            });
        }
    }

    pub(super) fn update_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let [old, new] = [old, new].map(|task| task.filter(|task| !task.status.state.is_final()));
        if old.map(|task| &task.volumes) != new.map(|task| &task.volumes) {
            reindex(&mut self.tasks, (old, new), |task| {
                task.volumes.iter().map(|name| (name.clone(), task.id)).collect()
            });
        }
    }

    pub(super) fn update_node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let [before, after] = [old, new].map(|node| node.and_then(|node| node.description.volumes.as_ref()));
        if before == after {
            return;
        }
        reindex(&mut self.copies, (old, new), |node| {
            node.volume_copies()
                .map(|(name, _)| (name.clone(), node.id))
                .collect()
        });
        let outdated = new.filter(|_| after.is_some_and(|report| report.is_outdated));
        reindex(&mut self.outdated_reports, (old, outdated), |node| vec![node.id]);
    }

    pub(super) fn update_set(&mut self, old: Option<&VolumeSet>, new: Option<&VolumeSet>) {
        reindex(&mut self.sets_by_name, (old, new), |set| {
            set.names.iter().map(|name| (name.clone(), set.id)).collect()
        });
        reindex(&mut self.sets_by_node, (old, new), |set| {
            set.nodes().map(|node| (node, set.id)).collect()
        });
    }
}
