//! Places the tasks whose volumes are new or have to move.
//!
//! Such a task cannot be assigned until its volumes are on the chosen node. Meanwhile a *reservation* stands in for the
//! task in that node's load, so that every later decision counts it. Reservations are derived from the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{CopyState, MovePhase, Node, Service, StampAction, Task, TaskState};
use mesh_model::spec::{Availability, ResourceAmount};

use super::Scheduler;
use super::filter::{Explanation, is_suitable};
use crate::features::data;
use crate::features::data::advice::move_blocker;
use crate::features::data::directory_pin;
use crate::features::data::lookup::{VolumeGroup, has_name_conflict};
use crate::features::data::survey::directory_site;
use crate::leader::draft::Draft;
use crate::store::{Change, Delta, Store};

impl Scheduler {
    /// Returns the node for the tasks of `group`, which need the new volume `name`. The node of the group's other volumes
    /// comes first, and an earlier choice stands as long as it suits the tasks.
    pub(crate) fn place_new_volume(
        &mut self,
        draft: &Draft<'_>,
        name: &str,
        group: &VolumeGroup,
    ) -> Option<NodeId> {
        let store = draft.store();
        let location = |name: &str| {
            store
                .volume_location(name)
                .filter(|it| it.transfer.is_none())
                .map(|it| it.node)
        };
        let others = group
            .names
            .iter()
            .filter(|other| *other != name)
            .filter_map(|it| store.cluster_volume(it));
        let (new, existing): (Vec<_>, Vec<_>) = others
            .filter(|it| it.stamp.is_some())
            .partition(|it| it.pending == Some(StampAction::Create));
        let mut nodes = if let Some(other) = existing.first() {
            Vec::from_iter(location(&other.name))
        } else {
            group
                .tasks
                .iter()
                .for_each(|task| self.set_reservation(task.id, None));
            let nodes = self.rank_for_volumes(draft, group, None);
            group.tasks.iter().for_each(|task| self.reserve(store, task.id));
            nodes
        };
        if let Some(home) = location(name).filter(|home| nodes.contains(home)) {
            return Some(home);
        }
        let copies = store.volume_copies(name);
        nodes.retain(|node| {
            copies
                .iter()
                .all(|(holder, copy)| holder.id != *node || copy.state == CopyState::Removed)
        });
        nodes
            .into_iter()
            .min_by_key(|node| !new.iter().any(|other| location(&other.name) == Some(*node)))
    }

    /// Returns the nodes that could run all tasks of `group` with their services' current specs, best first. Prefers
    /// the nodes that also suit the services without tasks. The tasks that are assigned to `home` need no further
    /// resources.
    pub(crate) fn rank_for_volumes(
        &self,
        draft: &Draft<'_>,
        group: &VolumeGroup,
        home: Option<NodeId>,
    ) -> Vec<NodeId> {
        let mut samples = BTreeMap::new();
        let mut total = ResourceAmount::default();
        let is_home = |task: &Task| task.status.state >= TaskState::Assigned && task.node == home;
        let arriving = group.tasks.iter().filter(|task| !is_home(task));
        for service in arriving.filter_map(|task| group.services.get(&task.service)) {
            let needs = service.spec.task.resources.reservations;
            total.nano_cpus = total.nano_cpus.saturating_add(needs.nano_cpus);
            total.memory_bytes = total.memory_bytes.saturating_add(needs.memory_bytes);
            samples
                .entry(service.id)
                .or_insert_with(|| Task::sample(service, 1));
        }
        let is_active = |service: &&Arc<Service>| {
            service.spec.mode.is_global()
                || (service.schedule.is_some() && group.tasks.is_empty())
                || group.tasks.iter().any(|task| task.service == service.id)
        };
        let active: Vec<_> = group.services.values().filter(is_active).collect();
        let mut samples = samples.into_values();
        // If no service needs the volumes, a one-off command may.
        let command = group
            .tasks
            .first()
            .and_then(|task| draft.store().service(task.service));
        let fallback = active.first().copied().or(command);
        let Some(mut first) = samples.next().or_else(|| Some(Task::sample(fallback?, 1))) else {
            return Vec::new();
        };
        Arc::make_mut(&mut first.spec).resources.reservations = total;
        let mut nodes = self.rank_nodes(&first, draft.now());
        for other in samples {
            let fitting = self.rank_nodes(&other, draft.now());
            nodes.retain(|node| fitting.contains(node));
        }
        let suits = |node: &NodeId, service: &Service| {
            self.loads
                .get(*node)
                .is_some_and(|(node, _)| is_suitable(node, &service.spec.task))
        };
        nodes.retain(|node| active.iter().all(|service| suits(node, service)));
        for pin in group
            .tasks
            .iter()
            .filter_map(|task| directory_pin(draft.store(), task))
        {
            nodes.retain(|node| *node == pin.node);
        }
        nodes.sort_by_key(|node| !group.services.values().all(|service| suits(node, service)));
        for site in group.tasks.iter().map(|task| directory_site(draft.store(), task)) {
            nodes.retain(|node| site.allows(*node));
            nodes.sort_by_key(|node| !site.prefers(*node));
        }
        nodes
    }

    /// Updates the reservations that `change` affects.
    pub(super) fn update_reservations(&mut self, store: &Store, change: &Change) {
        match change {
            Change::Task(Delta { old, new }) => {
                if let Some(task) = new
                    .as_ref()
                    .or(old.as_ref())
                    .filter(|task| !task.volumes.is_empty())
                {
                    self.reserve(store, task.id);
                }
            }
            Change::Volume(Delta { old, new }) => {
                self.reserve_for_volumes(store, old.iter().chain(new).map(|it| &it.name));
            }
            Change::VolumeSet(Delta { old, new }) => {
                self.reserve_for_volumes(store, old.iter().chain(new).flat_map(|it| &it.names));
            }
            _ => {}
        }
    }

    /// Updates the reservations of the tasks that mount the volumes `names`.
    pub(crate) fn reserve_for_volumes<'a>(
        &mut self,
        store: &Store,
        names: impl IntoIterator<Item = &'a String>,
    ) {
        for task in names.into_iter().flat_map(|name| store.volume_tasks(name)) {
            self.reserve(store, task.id);
        }
    }

    /// Creates, moves or deletes the reservation of the task `id`.
    pub(crate) fn reserve(&mut self, store: &Store, id: TaskId) {
        let reservation = store.task(id).and_then(|task| {
            let mut reservation = Task {
                node: Some(destination(store, task)?),
                ..Task::clone(task)
            };
            reservation.status.state = TaskState::Assigned;
            Some(Arc::new(reservation))
        });
        self.set_reservation(id, reservation.as_ref());
    }

    fn set_reservation(&mut self, task: TaskId, reservation: Option<&Arc<Task>>) {
        // A moving task counts on both nodes, so its reservation needs a key of its own.
        let key = TaskId::from_bits(!task.bits());
        if self.loads.differs(key, reservation.map(|it| &**it)) {
            self.change_load(key, None);
            self.change_load(key, reservation);
        }
    }
}

/// Returns the node on which the volumes of `task` are being created, or to which they are being copied.
fn destination(store: &Store, task: &Task) -> Option<NodeId> {
    if !task.may_run() {
        return None;
    }
    if task.status.state < TaskState::Assigned {
        let mut volumes = task.volumes.iter().filter_map(|name| store.cluster_volume(name));
        let new = volumes.find(|volume| volume.pending == Some(StampAction::Create))?;
        return Some(store.volume_location(&new.name)?.node);
    }
    let transfer = data::volumes_of(store, task)?.transfer.as_ref()?;
    (transfer.phase == MovePhase::Copying).then_some(transfer.to)
}

/// Returns a note for each task on `node` that no other node could run if `node` were drained. Places the tasks one
/// after the other, on a copy of the state.
pub fn drain_obstacles(store: &Store, node: NodeId) -> Vec<String> {
    let Some(mut drained) = store.node(node).map(|node| Node::clone(node)) else {
        return Vec::new();
    };
    drained.spec.availability = Availability::Drain;
    let mut scheduler = Scheduler::new(store);
    scheduler.loads.put_node(&Arc::new(drained));
    let moving = store.node_tasks(node).filter(|task| {
        let is_attachment = store
            .service(task.service)
            .is_none_or(|it| it.spec.is_attachment());
        let stays = is_attachment || task.runs_at_most_once() || directory_pin(store, task).is_some();
        task.may_run() && task.slot > 0 && !stays
    });
    let mut notes = Vec::new();
    for task in moving {
        let set = data::volumes_of(store, task);
        let suitable = scheduler.rank_nodes(task, task.meta.updated_at);
        let target = suitable
            .iter()
            .copied()
            .find(|node| !set.is_some_and(|set| has_name_conflict(store, set, *node)));
        let reason = match (set.and_then(|set| move_blocker(store, set)), target) {
            (Some(blocker), _) => format!("its volume cannot move: {blocker}"),
            (None, None) if !suitable.is_empty() => {
                "every suitable node has a different volume with the same name; remove one of those volumes"
                    .to_owned()
            }
            (None, None) => format!(
                "{}; add or activate a node that can run it, or change the placement of service {}",
                Explanation::of(&scheduler.loads, task),
                task.service_name,
            ),
            (None, node) => {
                scheduler.set_reservation(
                    task.id,
                    Some(&Arc::new(Task {
                        node,
                        ..Task::clone(task)
                    })),
                );
                continue;
            }
        };
        notes.push(format!(
            "the drain cannot finish for task {}: {reason}",
            task.slot_name()
        ));
    }
    notes
}
