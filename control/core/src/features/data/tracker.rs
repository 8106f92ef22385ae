//! Keeps the record of each volume in line with the copies that the nodes report.
//!
//! The tracker creates records, orders new volumes, and follows a current copy that appears on another node, as it does
//! after a node has joined again or the cluster was restored. It never chooses between copies, and it creates a volume
//! only if none has existed or a user has removed the last copy. `data/status.rs` makes the tasks wait
//! otherwise.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::{NodeId, VolumeId};
use mesh_model::label::VolumeScope;
use mesh_model::object::{CopyState, Node, ScopeOrigin, Stamp, StampAction, Task, TaskState, Volume};
use mesh_model::spec::Role;
use mesh_model::time::Timestamp;

use super::VolumeObstacle;
use super::lookup::{self, eligible_copies, volume_group, volume_hosts};
use super::scope::new_volume;
use super::status::{current_copies, volume_obstacle};
use crate::leader::draft::Draft;
use crate::leader::scheduler::Scheduler;
use crate::store::{Change, Delta, Store};

/// Interval at which the leader looks for a node for a new volume that has none.
const PLACEMENT_RETRY: Duration = Duration::from_secs(1);

/// Time for which new volumes wait for the first report of a node that has just joined, and that may bring their data.
/// An empty report is not stored, so every new volume waits this long after a join.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which the record from [`crate::command::share_volume`] waits for its first service.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_mins(10);

/// The part of the leader that maintains the [`Volume`] records.
#[derive(Debug, Default)]
pub(crate) struct VolumeTracker {
    /// The names of the volumes to check when the leader builds its next batch of writes.
    due: BTreeSet<String>,
    timers: BTreeSet<(Timestamp, String)>,
}

impl VolumeTracker {
    pub(crate) fn new(store: &Store) -> Self {
        let mut tracker = Self::default();
        tracker.queue_all(store);
        tracker
    }

    fn queue_all(&mut self, store: &Store) {
        self.due.extend(store.volumes().map(|volume| volume.name.clone()));
        self.due
            .extend(store.services().flat_map(|service| service.volume_names()));
        self.requeue(store.tasks().flat_map(|task| &task.volumes));
    }

    /// Queues the volumes `names` to be checked.
    pub(crate) fn requeue<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) {
        self.due.extend(names.into_iter().cloned());
    }

    /// Queues the volumes that `change` affects.
    pub(crate) fn observe(&mut self, store: &Store, change: &Change) {
        match change {
            Change::Cluster(Delta {
                old: Some(old),
                new: Some(new),
            }) if old.version != new.version => {
                self.queue_all(store);
            }
            Change::Service(Delta { old, new }) => {
                let [before, after] =
                    [old, new].map(|side| side.as_ref().map(|it| (&it.spec, &it.kept_volumes)));
                if before != after {
                    self.due
                        .extend(old.iter().chain(new).flat_map(|it| it.volume_names()));
                }
            }
            Change::Task(Delta { old, new }) => {
                let [before, after] = [old, new].map(|side| {
                    side.as_ref()
                        .map(|it| (it.node, it.should_run(), it.status.state.is_final(), &it.survey))
                });
                if before != after {
                    self.requeue(old.iter().chain(new).take(1).flat_map(|task| &task.volumes));
                }
            }
            Change::Node(delta) => self.node_changed(store, delta),
            Change::Volume(Delta { old, new }) => self.requeue(old.iter().chain(new).map(|it| &it.name)),
            Change::VolumeSet(Delta { old, new }) => {
                self.requeue(old.iter().chain(new).flat_map(|it| &it.names));
            }
            _ => {}
        }
    }

    fn node_changed(&mut self, store: &Store, Delta { old, new }: &Delta<Node>) {
        let is_outdated =
            |node: &Arc<Node>| node.description.volumes.as_ref().is_some_and(|it| it.is_outdated);
        if old.as_ref().is_some_and(is_outdated) {
            return self.requeue(store.volumes().map(|volume| &volume.name));
        }
        let facts = |node: &Arc<Node>| (node.status.state, node.spec.clone());
        let affects_all = old.as_ref().map(facts) != new.as_ref().map(facts);
        for (node, other) in [(old, new), (new, old)] {
            let Some(node) = node else { continue };
            let copies = node.volume_copies().filter(|(name, copy)| {
                affects_all || other.as_ref().and_then(|other| other.volume_copy(name)) != Some(*copy)
            });
            self.requeue(copies.map(|(name, _)| name));
            self.requeue(
                store
                    .node_volume_sets(node.id)
                    .filter(|_| affects_all)
                    .flat_map(|set| &set.names),
            );
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty()
    }

    pub(crate) fn wake_at(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Takes one step for each queued volume. A step that changes the store queues its volume again.
    pub(crate) fn plan(&mut self, draft: &mut Draft<'_>, scheduler: &mut Scheduler) {
        while self.wake_at().is_some_and(|at| at <= draft.now()) {
            self.due.extend(self.timers.pop_first().map(|(_, name)| name));
        }
        while !draft.is_full()
            && let Some(name) = self.due.pop_first()
        {
            if !Volume::is_valid_name(&name) {
                continue;
            }
            // A one-off command owns no volume, but it can be the first to mount one.
            let is_used = !draft.store().volume_owners(&name).is_empty()
                || draft.store().volume_tasks(&name).any(|task| task.should_run());
            if is_used && draft.store().volume(&name).is_none() {
                draft.put_volume(new_volume(draft.store(), &name));
            }
            let Some(volume) = draft.store().volume(&name).cloned() else {
                continue;
            };
            if !is_used && self.expire(draft, &volume) {
                continue;
            }
            let is_moving = draft
                .store()
                .volume_sets_named(&name)
                .any(|set| set.transfer.is_some());
            let is_verified = !matches!(
                volume_obstacle(draft.store(), &volume),
                Some(VolumeObstacle::Unreported(_))
            );
            if volume.scope == VolumeScope::Cluster && !is_moving && is_verified {
                self.reconcile(draft, scheduler, &volume);
            }
            bind_tasks(draft, &name);
        }
    }

    /// Deletes the record of a volume that no service mounts, unless a named one may have data. Returns whether it
    /// did.
    fn expire(&mut self, draft: &mut Draft<'_>, volume: &Arc<Volume>) -> bool {
        let (store, name) = (draft.store(), &volume.name);
        let is_idle = store.volume_sets_named(name).all(|set| set.transfer.is_none());
        if volume.is_anonymous && is_idle {
            locate(draft, Volume::clone(volume), None);
            draft.delete_volume(volume);
            return true;
        }
        let has_data = volume.stamp.is_some()
            || store.volume_tasks(name).next().is_some()
            || store
                .volume_copies(name)
                .iter()
                .any(|(_, copy)| copy.state != CopyState::Removed);
        let is_announced = volume.is_shared && volume.meta.version == volume.meta.created_version;
        let expires_at = volume.meta.created_at + ANNOUNCEMENT_TIMEOUT;
        if has_data {
            return false;
        } else if is_announced && expires_at > draft.now() {
            self.timers.insert((expires_at, name.clone()));
            return false;
        }
        draft.delete_volume(volume);
        true
    }

    fn reconcile(&mut self, draft: &mut Draft<'_>, scheduler: &mut Scheduler, volume: &Volume) {
        let (store, name) = (draft.store().clone(), &volume.name);
        let copies = store.volume_copies(name);
        let home = store.volume_location(name).and_then(|set| store.node(set.node));
        let has_no_data =
            volume.stamp.is_none() || volume.pending.is_some_and(|it| it != StampAction::Choose);
        if has_no_data
            && volume.last_node.is_empty()
            && eligible_copies(&store, name).any(|copy| copy.state == CopyState::External)
        {
            return draft.put_volume(volume.with_scope(VolumeScope::Node, ScopeOrigin::External));
        }
        let Some(stamp) = volume.stamp else {
            if !adopt(draft, volume) {
                self.place(draft, scheduler, volume);
            }
            return;
        };
        let is_confirmed = |node: &Arc<Node>| {
            node.volume_copy(name)
                .is_some_and(|copy| stamp.is_reached_by(copy))
        };
        match (volume.pending, &current_copies(&store, volume)[..]) {
            (Some(_), _) if home.is_some_and(is_confirmed) => {
                draft.put_volume(Volume {
                    pending: None,
                    error: None,
                    ..volume.clone()
                });
            }
            (Some(StampAction::Create), _) => self.place(draft, scheduler, volume),
            (Some(_), _) if home.is_none() => {
                draft.put_volume(Volume {
                    pending: None,
                    error: None,
                    ..volume.clone()
                });
            }
            (None, [(node, copy)]) => {
                let last_node = node.description.hostname.clone();
                locate(
                    draft,
                    Volume {
                        stamp: copy.stamp,
                        last_node,
                        ..volume.clone()
                    },
                    Some(node.id),
                );
            }
            // A removal on another machine, such as that of an earlier rehearsal, says nothing about the current copy.
            (None, [])
                if copies.iter().all(|(_, copy)| copy.state == CopyState::Removed)
                    && home.is_some_and(is_confirmed) =>
            {
                locate(draft, volume.with_scope(volume.scope, volume.origin), None);
            }
            _ => {}
        }
    }

    /// Creates a volume without data on the node that the scheduler chooses for its tasks, once a task needs it.
    fn place(&mut self, draft: &mut Draft<'_>, scheduler: &mut Scheduler, volume: &Volume) {
        let (store, name) = (draft.store(), &volume.name);
        let group = volume_group(store, [name]);
        if group.tasks.is_empty()
            && !group
                .services
                .values()
                .any(|service| service.spec.mode.is_global())
        {
            return;
        }
        self.timers
            .insert((draft.now().next_multiple_of(PLACEMENT_RETRY), name.clone()));
        let silent = store.nodes().filter(|node| node.description.volumes.is_none());
        let reported_at = silent
            .map(|node| node.meta.created_at + FIRST_REPORT_TIMEOUT)
            .max();
        if let Some(at) = reported_at.filter(|at| volume.stamp.is_none() && *at > draft.now()) {
            self.timers.insert((at, name.clone()));
            return;
        }
        let home = store.volume_location(name).map(|set| set.node);
        let Some(node) = scheduler
            .place_new_volume(draft, name, &group)
            .filter(|node| Some(*node) != home)
        else {
            return;
        };
        let stamp = volume.stamp.unwrap_or_else(|| Stamp {
            id: VolumeId::new(draft.entropy()),
            generation: 0,
        });
        let (stamp, pending) = (Some(stamp.next()), Some(StampAction::Create));
        let emptied_at = draft.now();
        locate(
            draft,
            Volume {
                stamp,
                pending,
                error: None,
                emptied_at,
                ..volume.clone()
            },
            Some(node),
        );
        scheduler.reserve_for_volumes(draft.store(), [name]);
    }
}

/// Gives a record without a stamp the identity of the data that already exists. Returns `false` if there is no data.
fn adopt(draft: &mut Draft<'_>, volume: &Volume) -> bool {
    let (store, name) = (draft.store().clone(), &volume.name);
    let mut copies = store.volume_copies(name);
    copies.retain(|(_, copy)| copy.state != CopyState::Removed);
    let has_stamps = copies.iter().any(|(_, copy)| copy.stamp.is_some());
    let recorded = store.volume_location(name).map(|set| set.node);
    let assigned = store
        .volume_tasks(name)
        .filter(|task| task.status.state >= TaskState::Assigned);
    let assigned = assigned
        .filter_map(|task| task.node)
        .find(|node| store.member(*node).is_some());
    // A worker could plant data for a service that it is not allowed to run.
    let is_trusted = |node: &Node| {
        let owners = store.volume_owners(name);
        recorded == Some(node.id)
            || node.spec.role == Role::Manager
            || owners
                .values()
                .all(|service| service.spec.task.placement.admits(node))
    };
    let hosts = volume_hosts(&store, name);
    let (node, stamp, action) = match (&current_copies(&store, volume)[..], recorded, assigned) {
        ([(node, copy)], ..) if has_stamps && is_trusted(node) => (node.id, copy.stamp, None),
        _ if has_stamps || hosts.len() > 1 => return true,
        (_, Some(node), _) => (node, None, Some(StampAction::Adopt)),
        (_, _, Some(node)) => (node, None, Some(StampAction::AdoptOrCreate)),
        ([(node, _)], ..) if is_trusted(node) => (node.id, None, Some(StampAction::Adopt)),
        _ => return !copies.is_empty(),
    };
    let stamp = stamp.unwrap_or_else(|| Stamp {
        id: VolumeId::new(draft.entropy()),
        generation: 1,
    });
    locate(
        draft,
        Volume {
            stamp: Some(stamp),
            pending: action,
            ..volume.clone()
        },
        Some(node),
    );
    true
}

/// Stores `volume`, and records it on `node` only.
fn locate(draft: &mut Draft<'_>, volume: Volume, node: Option<NodeId>) {
    let sets = lookup::relocated(&draft.store().clone(), &volume.name, node, draft.entropy());
    draft.put_volume(volume);
    for set in sets {
        draft.put_volume_set(set);
    }
}

/// Gives the node of the volume `name` to the tasks that were created before the volume had a node.
fn bind_tasks(draft: &mut Draft<'_>, name: &str) {
    let store = draft.store().clone();
    for task in store
        .volume_tasks(name)
        .filter(|task| task.node.is_none() && task.should_run())
    {
        if let Some(set) = lookup::volumes_of(&store, task)
            .filter(|set| store.has_cluster_volumes(task) && !set.is_switching())
        {
            draft.put_task(Task {
                node: Some(set.node),
                ..Task::clone(task)
            });
        }
    }
}
