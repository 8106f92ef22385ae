//! Compares the record of a volume with the copies that the nodes report, and decides whether its tasks may start.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::NodeId;
use mesh_model::label::VolumeScope;
use mesh_model::object::{CopyState, MovePhase, Node, Stamp, StampAction, Task, Volume, VolumeCopy};
use mesh_model::spec::{Labels, MountSource};

use super::lookup;
use crate::features::backups::destination::awaits_restore;
use crate::store::Store;

/// A reason why no task may start on a volume with cluster scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeObstacle {
    /// The volume is new, and has no node yet.
    Unplaced,
    /// The volume's node has yet to confirm that its copy is current.
    Preparing,
    /// The volume's node cannot create or stamp its copy.
    Failed,
    /// The node with the current copy is down.
    NodeDown(NodeId),
    /// The cluster was restored from a backup, and this node may have a newer copy than the backup knows of.
    Unreported(NodeId),
    /// The volume has existed, but no node reports its current copy.
    Missing,
    /// Several nodes report a current copy.
    Diverged,
}

/// A request that the leader must send to a node until the node's report shows its effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StampOrder {
    pub node: NodeId,
    pub name: String,
    pub action: StampAction,
    /// The stamp of the volume's current copy.
    pub stamp: Stamp,
}

impl VolumeObstacle {
    /// Returns the obstacle's name for metrics and tables, or `None` if the obstacle is a normal step that ends by
    /// itself.
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::Unplaced | Self::Preparing => None,
            Self::Failed => Some("failed"),
            Self::NodeDown(_) => Some("unreachable"),
            Self::Unreported(_) => Some("unverified"),
            Self::Missing => Some("missing"),
            Self::Diverged => Some("diverged"),
        }
    }
}

/// Returns the nodes whose copies may have the volume's latest data.
///
/// A copy does not count if its generation is older than the record's. If only one copy counts, it must also be the
/// newest of all copies. Copies without a stamp count only if the volume has never had a stamp on any node.
pub(crate) fn current_copies<'s>(store: &'s Store, volume: &Volume) -> Vec<(&'s Arc<Node>, &'s VolumeCopy)> {
    let mut all = store.volume_copies(&volume.name);
    all.retain(|(_, copy)| copy.state != CopyState::Removed || volume.stamp.is_some());
    let has_stamps = all.iter().any(|(_, copy)| copy.stamp.is_some());
    let counts = |copy: &VolumeCopy| match volume.stamp {
        Some(stamp) => stamp.admits(copy),
        None => copy.state == CopyState::Current && copy.stamp.is_some() == has_stamps,
    };
    let mut current: Vec<_> = all.iter().copied().filter(|(_, copy)| counts(copy)).collect();
    if let [
        (
            _,
            VolumeCopy {
                stamp: Some(stamp), ..
            },
        ),
    ] = current[..]
        && (stamp.generation == 0
            || all
                .iter()
                .any(|(_, other)| stamp.generation_of(other) > Some(stamp.generation)))
    {
        current.clear();
    }
    current
}

/// Returns the reason why no task may start on `volume`, or `None` if tasks may start.
pub fn volume_obstacle(store: &Store, volume: &Volume) -> Option<VolumeObstacle> {
    if volume.scope == VolumeScope::Node {
        return None;
    }
    let set = store.volume_location(&volume.name);
    let node = set.and_then(|set| store.node(set.node));
    let down = node.filter(|node| node.status.state.is_down_or_left());
    let down = down.map(|node| VolumeObstacle::NodeDown(node.id));
    // The reports lag behind the later phases of a move, in which the leader itself has changed the copies.
    if set
        .and_then(|set| set.transfer.as_ref())
        .is_some_and(|it| it.phase > MovePhase::Copying)
    {
        return down;
    }
    if let Some(node) = store.nodes_with_outdated_reports().next() {
        return Some(VolumeObstacle::Unreported(node));
    }
    let has_copies = || {
        store
            .volume_copies(&volume.name)
            .iter()
            .any(|(_, copy)| copy.state != CopyState::Removed)
    };
    match (volume.pending, node, &current_copies(store, volume)[..]) {
        (Some(StampAction::Create), None, _) => Some(VolumeObstacle::Unplaced),
        (Some(_), Some(_), _) if volume.error.is_some() => down.or(Some(VolumeObstacle::Failed)),
        (Some(_), Some(_), _) => down.or(Some(VolumeObstacle::Preparing)),
        (None, _, [_, _, ..]) => Some(VolumeObstacle::Diverged),
        (None, Some(node), [(holder, _)]) if holder.id == node.id && volume.stamp.is_some() => down,
        (None, None, []) if volume.stamp.is_none() && !has_copies() => Some(VolumeObstacle::Unplaced),
        _ => down.or(Some(VolumeObstacle::Missing)),
    }
}

/// Returns a node other than `node` that has or may have the current data of `name`, a volume with cluster scope.
pub fn other_holder(store: &Store, name: &str, node: NodeId) -> Option<NodeId> {
    let volume = store
        .cluster_volume(name)
        .filter(|volume| volume.stamp.is_some())?;
    let recorded = store.volume_location(name).map(|set| set.node);
    let reported = current_copies(store, volume)
        .into_iter()
        .map(|(holder, _)| holder.id);
    let silent = store.nodes_with_outdated_reports();
    recorded
        .into_iter()
        .chain(reported)
        .chain(silent)
        .find(|other| *other != node)
}

/// Returns the obstacle of one of the task's volumes and the name of that volume, or `None` if the volumes let the
/// task start. Prefers an obstacle that needs a user's attention.
pub fn task_obstacle<'a>(store: &'a Store, task: &'a Task) -> Option<(&'a str, VolumeObstacle)> {
    let mut local = task.volumes.iter().filter(|name| !store.has_cluster_scope(name));
    if let Some(name) = local.find(|name| awaits_restore(store, name, task.node)) {
        return Some((name, VolumeObstacle::Missing));
    }
    let obstacle = |name: &'a String| {
        let found = store
            .volume(name)
            .map_or(Some(VolumeObstacle::Unplaced), |it| volume_obstacle(store, it));
        Some((name.as_str(), found?))
    };
    let found = store
        .cluster_volumes_of(task)
        .filter_map(obstacle)
        .min_by_key(|(_, it)| it.name().is_none());
    let first = store.cluster_volumes_of(task).next();
    found.or_else(|| {
        first
            .filter(|_| lookup::volumes_of(store, task).is_none())
            .map(|it| (&**it, VolumeObstacle::Unplaced))
    })
}

/// Returns the stamps that the copies of the task's volumes must have.
pub(crate) fn stamps_for(store: &Store, task: &Task) -> BTreeMap<String, Stamp> {
    task.volumes
        .iter()
        .filter_map(|name| Some((name.clone(), store.cluster_volume(name)?.stamp?)))
        .collect()
}

/// Returns the volumes that services mount and that need a user's attention, sorted by name.
pub fn blocked_volumes(store: &Store) -> Vec<(&str, VolumeObstacle)> {
    let used = store
        .volumes()
        .filter(|volume| !store.volume_owners(&volume.name).is_empty());
    let blocked = used.filter_map(|volume| Some((volume.name.as_str(), volume_obstacle(store, volume)?)));
    let mut blocked: Vec<_> = blocked
        .filter(|(_, obstacle)| obstacle.name().is_some())
        .collect();
    blocked.sort_by_key(|(name, _)| *name);
    blocked
}

/// Returns the labels with which the services of the volume `name` want it to be created.
pub fn volume_labels(store: &Store, name: &str) -> Labels {
    let samples = store
        .volume_services(name)
        .map(|service| Arc::new(Task::sample(service, 1)));
    let labels_in = |task: Arc<Task>| match &task.volume_mounts().find(|(other, _)| *other == name)?.1.source
    {
        MountSource::Volume { labels, .. } => Some(labels.to_map()),
        MountSource::Bind { .. } | MountSource::Tmpfs { .. } => None,
    };
    samples
        .chain(store.volume_tasks(name).cloned())
        .filter_map(labels_in)
        .flatten()
        .collect()
}

/// Returns the requests that bring the copies of `volume` in line with its record. Skips nodes that are down.
pub fn stamp_orders(store: &Store, volume: &Volume) -> Vec<StampOrder> {
    let set = store
        .volume_location(&volume.name)
        .filter(|set| set.transfer.is_none());
    let (Some(stamp), Some(set)) = (volume.stamp, set) else {
        return Vec::new();
    };
    let order = |node, action| StampOrder {
        node,
        name: volume.name.clone(),
        action,
        stamp,
    };
    let mut orders = match volume.pending {
        Some(action) => vec![order(set.node, action)],
        // A stale copy can be pruned, so mark none until the current copy is confirmed.
        None if volume_obstacle(store, volume).is_some() => Vec::new(),
        None => {
            let copies = store.volume_copies(&volume.name).into_iter();
            let old = copies.filter(|(_, copy)| StampAction::Supersede.is_due(stamp, Some(copy)) == Ok(true));
            old.map(|(node, _)| order(node.id, StampAction::Supersede))
                .collect()
        }
    };
    orders.retain(|order| {
        store
            .node(order.node)
            .is_some_and(|node| !node.status.state.is_down_or_left())
    });
    orders
}
