//! Compares the record of a volume with the copies that the nodes report, and explains why its tasks must wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Store;
use crate::id::NodeId;
use crate::label::VolumeScope;
use crate::object::{CopyState, MovePhase, Node, ScopeOrigin, Stamp, StampAction, Task, Volume, VolumeCopy};
use crate::spec::{Labels, MountSource};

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

impl Store {
    /// Returns the nodes whose copies may have the volume's latest data.
    ///
    /// A copy does not count if its generation is older than the record's. If only one copy counts, it must also be the
    /// newest of all copies. Copies without a stamp count only if the volume has never had a stamp on any node.
    pub(crate) fn current_copies(&self, volume: &Volume) -> Vec<(&Arc<Node>, &VolumeCopy)> {
        let mut all = self.volume_copies(&volume.name);
        all.retain(|(_, copy)| copy.state != CopyState::Removed || volume.stamp.is_some());
        let has_stamps = all.iter().any(|(_, copy)| copy.stamp.is_some());
        let counts = |copy: &VolumeCopy| match volume.stamp {
            Some(stamp) => stamp.admits(copy),
            None => copy.state == CopyState::Current && copy.stamp.is_some() == has_stamps,
        };
        let mut current: Vec<_> = all.iter().copied().filter(|(_, copy)| counts(copy)).collect();
        if let [(_, VolumeCopy { stamp: Some(stamp), .. })] = current[..]
            && (stamp.generation == 0
                || all.iter().any(|(_, other)| stamp.generation_of(other) > Some(stamp.generation)))
        {
            current.clear();
        }
        current
    }

    /// Returns the reason why no task may start on `volume`, or `None` if tasks may start.
    pub fn volume_obstacle(&self, volume: &Volume) -> Option<VolumeObstacle> {
        if volume.scope == VolumeScope::Node {
            return None;
        }
        let set = self.volume_location(&volume.name);
        let node = set.and_then(|set| self.node(set.node));
        let down = node.filter(|node| node.status.state.is_down_or_left());
        let down = down.map(|node| VolumeObstacle::NodeDown(node.id));
        // The reports lag behind the later phases of a move, in which the leader itself has changed the copies.
        if set.and_then(|set| set.transfer.as_ref()).is_some_and(|it| it.phase > MovePhase::Copying) {
            return down;
        }
        if let Some(node) = self.outdated_reports.iter().find(|node| self.member(**node).is_some()) {
            return Some(VolumeObstacle::Unreported(*node));
        }
        let has_copies =
            || self.volume_copies(&volume.name).iter().any(|(_, copy)| copy.state != CopyState::Removed);
        match (volume.pending, node, &self.current_copies(volume)[..]) {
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
    pub fn other_holder(&self, name: &str, node: NodeId) -> Option<NodeId> {
        let volume = self.cluster_volume(name).filter(|volume| volume.stamp.is_some())?;
        let recorded = self.volume_location(name).map(|set| set.node);
        let reported = self.current_copies(volume).into_iter().map(|(holder, _)| holder.id);
        let silent = self.outdated_reports.iter().copied().filter(|it| self.member(*it).is_some());
        recorded.into_iter().chain(reported).chain(silent).find(|other| *other != node)
    }

    /// Returns the obstacle of one of the task's volumes and the name of that volume, or `None` if the volumes let the
    /// task start. Prefers an obstacle that needs a user's attention.
    pub fn task_obstacle<'a>(&'a self, task: &'a Task) -> Option<(&'a str, VolumeObstacle)> {
        let mut local = task.volumes.iter().filter(|name| !self.has_cluster_scope(name));
        if let Some(name) = local.find(|name| self.awaits_restore(name, task.node)) {
            return Some((name, VolumeObstacle::Missing));
        }
        let obstacle = |name: &'a String| {
            let found =
                self.volume(name).map_or(Some(VolumeObstacle::Unplaced), |it| self.volume_obstacle(it));
            Some((name.as_str(), found?))
        };
        let found =
            self.cluster_volumes_of(task).filter_map(obstacle).min_by_key(|(_, it)| it.name().is_none());
        let first = self.cluster_volumes_of(task).next();
        found.or_else(|| {
            first.filter(|_| self.volumes_of(task).is_none()).map(|it| (&**it, VolumeObstacle::Unplaced))
        })
    }

    /// Returns the stamps that the copies of the task's volumes must have.
    pub(crate) fn stamps_for(&self, task: &Task) -> BTreeMap<String, Stamp> {
        task.volumes
            .iter()
            .filter_map(|name| Some((name.clone(), self.cluster_volume(name)?.stamp?)))
            .collect()
    }

    /// Returns a sentence that explains an obstacle of the volume `name`, and says what the user can do.
    pub fn describe_obstacle(&self, name: &str, obstacle: VolumeObstacle) -> String {
        let volume = self.volume(name);
        let remedy = format!(
            "run `meshctl volume use {name} NODE` to continue with a node's copy, or `meshctl volume use --empty \
             {name}` to give up the data"
        );
        let is_pending =
            self.backups().is_some_and(|it| it.pending.iter().any(|it| it.item.volume() == Some(name)));
        let restore = if self.can_restore(name) {
            let force = if obstacle == VolumeObstacle::Missing { "" } else { "--force " };
            format!("run `meshctl backup restore {force}{name}` to continue with its last backup, or ")
        } else {
            String::new()
        };
        let copies = || self.describe_copies(name, volume.and_then(|volume| volume.stamp));
        let text = match obstacle {
            VolumeObstacle::Unplaced => {
                "needs a node that can run all tasks that mount it, and that has no other volume of this name"
                    .to_owned()
            }
            VolumeObstacle::Preparing => "is being prepared".to_owned(),
            VolumeObstacle::Failed => {
                let error = volume.and_then(|volume| volume.error.as_deref()).unwrap_or_default();
                format!("cannot be prepared: {error}{}; correct that, or {remedy}", copies())
            }
            VolumeObstacle::NodeDown(node) if self.node(node).is_some_and(|it| it.status.is_stale()) => {
                format!(
                    "is on node {}, whose meshd does not answer; restart meshd there",
                    self.hostname(node)
                )
            }
            VolumeObstacle::NodeDown(node) => {
                format!(
                    "is on node {}, which is down; {restore}wait for the node, or {remedy}",
                    self.hostname(node)
                )
            }
            VolumeObstacle::Unreported(node) => {
                let node = self.hostname(node);
                format!(
                    "may have changed since the cluster backup, and node {node} has not reported its volumes yet; wait \
                     for the node, or run `meshctl node rm {node}` if it is lost"
                )
            }
            VolumeObstacle::Missing if is_pending => "has not been restored from the backup yet".to_owned(),
            VolumeObstacle::Missing => {
                let last = volume.map(|volume| volume.last_node.as_str()).filter(|node| !node.is_empty());
                let last = last.map(|node| format!(", and was last on {node}")).unwrap_or_default();
                format!(
                    "has no current copy{last}{}; {restore}let the node with the data join again, or {remedy}",
                    copies()
                )
            }
            VolumeObstacle::Diverged => format!("has several current copies{}; {remedy}", copies()),
        };
        format!("volume {name} {text}")
    }

    /// Returns the error text of a task that waits because the volume `name` has `obstacle`.
    pub fn describe_wait(&self, name: &str, obstacle: VolumeObstacle) -> String {
        let text = self.describe_obstacle(name, obstacle);
        format!(
            "waiting for {}",
            text.replacen(&format!("volume {name}"), &format!("volume {name}, which"), 1)
        )
    }

    /// Lists the reported copies of the volume `name` in parentheses. Returns an empty string if there are none.
    fn describe_copies(&self, name: &str, stamp: Option<Stamp>) -> String {
        let describe = |(node, copy): (&Arc<Node>, &VolumeCopy)| {
            let state = match (copy.state, copy.stamp) {
                (CopyState::Removed, _) => return None,
                (_, Some(own)) if own.generation == 0 => "incomplete",
                (CopyState::Moving, _) => "from an interrupted move",
                (CopyState::Stale, _) => "stale",
                _ if stamp.is_some_and(|stamp| stamp.generation_of(copy).is_none()) => "a different volume",
                _ => "in use",
            };
            let down = if node.status.state.is_down_or_left() { ", node is down" } else { "" };
            Some(format!("{}: {state}{down}", node.description.hostname))
        };
        let mut copies: Vec<_> = self.volume_copies(name).into_iter().filter_map(describe).collect();
        copies.sort();
        if copies.is_empty() { String::new() } else { format!(" ({})", copies.join("; ")) }
    }

    /// Returns the volumes that services mount and that need a user's attention, sorted by name.
    pub fn blocked_volumes(&self) -> Vec<(&str, VolumeObstacle)> {
        let used = self.volumes().filter(|volume| !self.volume_owners(&volume.name).is_empty());
        let blocked = used.filter_map(|volume| Some((volume.name.as_str(), self.volume_obstacle(volume)?)));
        let mut blocked: Vec<_> = blocked.filter(|(_, obstacle)| obstacle.name().is_some()).collect();
        blocked.sort_by_key(|(name, _)| *name);
        blocked
    }

    /// Returns a warning if several services mount `volume` but see different files, and no user has asked for that.
    pub fn split_volume_warning(&self, volume: &Volume) -> Option<String> {
        let (name, owners) = (&volume.name, self.volume_owners(&volume.name));
        let is_split = volume.origin == ScopeOrigin::Existing
            && owners.len() > 1
            && !owners.values().all(|service| service.spec.mode.is_global());
        let owners: BTreeSet<_> = owners.values().map(|service| service.spec.name.as_str()).collect();
        is_split.then(|| {
            format!(
                "the services {} mount volume {name}, but each node has an independent copy of it; run `meshctl \
                 volume use {name} NODE` to make them all use one copy, or set the volume label mesh.scope=node",
                Vec::from_iter(owners).join(", ")
            )
        })
    }

    /// Returns the volumes that services mount and whose only current copy is on `node`, sorted by name.
    pub fn volumes_at_risk(&self, node: NodeId) -> Vec<String> {
        let names = self.node_volume_sets(node).filter(|set| set.node == node).flat_map(|set| &set.names);
        let is_at_risk = |volume: &Volume| {
            let is_elsewhere = self.current_copies(volume).iter().any(|(other, _)| other.id != node);
            let has_data = volume.stamp.is_some() && volume.pending != Some(StampAction::Create);
            has_data && !is_elsewhere && !self.volume_owners(&volume.name).is_empty()
        };
        let names = names.filter(|name| self.cluster_volume(name).is_some_and(|volume| is_at_risk(volume)));
        names.cloned().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the labels with which the services of the volume `name` want it to be created.
    pub fn volume_labels(&self, name: &str) -> Labels {
        let samples = self.volume_services(name).map(|service| Arc::new(Task::sample(service, 1)));
        let labels_in =
            |task: Arc<Task>| match &task.volume_mounts().find(|(other, _)| *other == name)?.1.source {
                MountSource::Volume { labels, .. } => Some(labels.to_map()),
                MountSource::Bind { .. } | MountSource::Tmpfs { .. } => None,
            };
        samples.chain(self.volume_tasks(name).cloned()).filter_map(labels_in).flatten().collect()
    }

    /// Returns the requests that bring the copies of `volume` in line with its record. Skips nodes that are down.
    pub fn stamp_orders(&self, volume: &Volume) -> Vec<StampOrder> {
        let set = self.volume_location(&volume.name).filter(|set| set.transfer.is_none());
        let (Some(stamp), Some(set)) = (volume.stamp, set) else { return Vec::new() };
        let order = |node, action| StampOrder { node, name: volume.name.clone(), action, stamp };
        let mut orders = match volume.pending {
            Some(action) => vec![order(set.node, action)],
            // A stale copy can be pruned, so mark none until the current copy is confirmed.
            None if self.volume_obstacle(volume).is_some() => Vec::new(),
            None => {
                let copies = self.volume_copies(&volume.name).into_iter();
                let old =
                    copies.filter(|(_, copy)| StampAction::Supersede.is_due(stamp, Some(copy)) == Ok(true));
                old.map(|(node, _)| order(node.id, StampAction::Supersede)).collect()
            }
        };
        orders.retain(|order| self.node(order.node).is_some_and(|node| !node.status.state.is_down_or_left()));
        orders
    }
}
