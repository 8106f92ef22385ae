//! Pins a replica to the node on which it has written to a directory, because mesh cannot move a directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_model::data::origin;
use mesh_model::id::NodeId;
use mesh_model::label::PIN_DIRECTORIES;
use mesh_model::object::{Cluster, DirectoryPin, Item, Service, Task, TaskState};
use mesh_model::template;

use super::lookup::{has_inventory, may_stay};
use crate::features::backups::saved::restore_command;
use crate::store::{Store, Write};

/// Maximum number of pins of removed services that the cluster remembers.
const FORMER_PINS_MAX: usize = 256;

/// Returns whether the pin's node is down or no longer in the cluster.
pub(crate) fn is_pin_lost(store: &Store, pin: &DirectoryPin) -> bool {
    store
        .node(pin.node)
        .is_none_or(|node| node.status.state.is_down_or_left())
}

/// Returns the pin that ties `task` to a node. A pin applies while the task or the service's previous spec
/// mounts one of its directories, so that a rollback finds the data.
pub fn directory_pin<'s>(store: &'s Store, task: &Task) -> Option<&'s DirectoryPin> {
    task.spec.written_places().next()?;
    let service = store
        .service(task.service)
        .filter(|it| it.spec.pins_directories())?;
    let pin = service.directory_pins.get(&task.slot)?;
    let has_directory = task
        .spec
        .written_places()
        .any(|(_, mount, _)| mount.source.node_volume().is_none());
    let awaits_rollback = has_directory && pin.paths.iter().any(|path| service.had_directory(path));
    (pin.is_mounted_by(task) || awaits_rollback).then_some(pin)
}

/// Returns the node to which directories pin `task`, unless that node has left the cluster.
pub(crate) fn pinned_node(store: &Store, task: &Task) -> Option<NodeId> {
    Some(store.member(directory_pin(store, task)?.node)?.id)
}

/// Returns whether a pin keeps `task` from starting, because the task is not on its node or a restore is incomplete.
pub(crate) fn awaits_pin(store: &Store, task: &Task) -> bool {
    directory_pin(store, task).is_some_and(|pin| Some(pin.node) != task.node || !pin.awaited.is_empty())
}

/// Returns the task's service with a pin for the directories that the task has reported, or `None` if nothing needs
/// to be recorded. A pin that applies is never moved to another node.
pub(crate) fn with_directory_pin(store: &Store, task: &Task) -> Option<Service> {
    let mut paths: Vec<_> = task.local_directories().map(str::to_owned).collect();
    let node = task
        .node
        .filter(|_| !paths.is_empty() && task.should_run() && task.slot > 0)?;
    let service = store.service(task.service)?;
    let old = service.directory_pins.get(&task.slot);
    let same_node = old.filter(|old| old.node == node);
    paths.extend(
        same_node
            .iter()
            .flat_map(|old| &old.paths)
            .filter(|it| service.had_directory(it))
            .cloned(),
    );
    paths.sort_unstable();
    paths.dedup();
    let was_surveyed = same_node.map_or(task.survey.is_some(), |old| old.was_surveyed);
    let pin = DirectoryPin {
        node,
        hostname: store.hostname(node),
        paths,
        was_surveyed,
        awaited: Vec::new(),
        awaited_host: String::new(),
    };
    let is_taken = directory_pin(store, task).is_some_and(|pin| pin.node != node);
    if is_taken || old == Some(&pin) || service.spec.mode.is_job() {
        return None;
    }
    let mut service = Service::clone(service);
    service.directory_pins.insert(task.slot, pin);
    Some(service)
}

/// Returns the write that remembers the pins of `service`, which is about to be removed. A later service with the
/// same directories then finds the node that has used them last.
pub(crate) fn remember_pins(store: &Store, service: &Service) -> Option<Write> {
    if service.directory_pins.is_empty() || !has_inventory(store) || service.spec.one_off_of().is_some() {
        return None;
    }
    let mut cluster = Cluster::clone(store.cluster()?);
    for (slot, pin) in &service.directory_pins {
        cluster
            .former_pins
            .retain(|(other, old)| other != slot || !old.paths.iter().any(|it| pin.has(it)));
        cluster
            .former_pins
            .extend(service.spec.pins_directories().then(|| (*slot, pin.clone())));
    }
    Some(store_former_pins(cluster))
}

/// Returns the write that stores `cluster` with its newest former pins.
fn store_former_pins(mut cluster: Cluster) -> Write {
    let excess = cluster.former_pins.len().saturating_sub(FORMER_PINS_MAX);
    cluster.former_pins.drain(..excess);
    Write::update(cluster.into())
}

/// Returns the write that records that `item` of a removed service has been restored on `node`, if its own node has left
/// the cluster. The other directories of that pin stay lost.
pub(super) fn repin_former(store: &Store, item: &Item, node: NodeId) -> Option<Write> {
    let place = item.place()?;
    let mut cluster = Cluster::clone(store.cluster()?);
    let index = cluster.former_pins.iter().rposition(|(_, pin)| {
        let host = origin(&pin.hostname, pin.node);
        pin.has(place) && store.member(pin.node).is_none() && item.host() == Some(host.as_str())
    })?;
    let (slot, lost) = cluster.former_pins[index].clone();
    // The last pin of a place is the one that counts.
    let restored = DirectoryPin {
        node,
        hostname: store.hostname(node),
        paths: vec![place.to_owned()],
        ..lost
    };
    let is_earlier_restore = |(other, pin): &(u32, DirectoryPin)| {
        *other == slot && pin.paths == restored.paths && store.member(pin.node).is_some()
    };
    cluster.former_pins.retain(|it| !is_earlier_restore(it));
    cluster.former_pins.push((slot, restored));
    Some(store_former_pins(cluster))
}

/// A pin that keeps a task from starting, or from leaving its node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PinWait<'a> {
    pub pin: &'a DirectoryPin,
    pub effect: PinEffect<'a>,
}

/// The way in which a pin holds up a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinEffect<'a> {
    /// The pin's node is down or no longer in the cluster.
    NodeLost,
    /// The directory with this path has yet to be restored from a backup.
    Restore(&'a str),
    /// The task's volumes are on another node.
    VolumesElsewhere,
    /// The task should leave the pin's node, for example because the node is drained.
    CannotLeave,
}

/// Returns the pin of `task` if it keeps the task waiting for its node, or on a node that the task should leave.
pub fn pin_wait<'s>(store: &'s Store, task: &Task) -> Option<PinWait<'s>> {
    let pin = directory_pin(store, task).filter(|_| task.should_run())?;
    let node = store
        .member(pin.node)
        .filter(|node| !node.status.state.is_down_or_left());
    let effect = match node {
        None => PinEffect::NodeLost,
        Some(_) if let Some(path) = pin.awaited.first() => PinEffect::Restore(path),
        Some(node) if task.node.is_some_and(|own| own != node.id) => PinEffect::VolumesElsewhere,
        Some(node) if !may_stay(node, &store.service(task.service)?.spec.task) => PinEffect::CannotLeave,
        Some(_) => return None,
    };
    Some(PinWait { pin, effect })
}

/// Explains the [`pin_wait`] of `task`, if it has one.
pub fn describe_directory_pin(store: &Store, task: &Task) -> Option<String> {
    pin_wait(store, task).map(|wait| wait.describe(store, task))
}

impl PinWait<'_> {
    /// Explains the wait of `task`, and what the user can do.
    pub fn describe(self, store: &Store, task: &Task) -> String {
        let pin = self.pin;
        let effect = match self.effect {
            PinEffect::NodeLost => "waiting for node",
            PinEffect::VolumesElsewhere => "waiting for its volumes to be on node",
            PinEffect::CannotLeave => "cannot leave node",
            PinEffect::Restore(path) => {
                let saved = path_on(store, task, path, pin.node, &pin.hostname);
                return format!(
                    "waiting for the directory {path} to be restored on node {}; run `{}`, or set the service \
                     label {PIN_DIRECTORIES}=off to start without it",
                    pin.hostname,
                    restore_command(&format!("{saved}@{}", pin.awaited_host), false)
                );
            }
        };
        format!("{effect} {}, {}", pin.hostname, describe_directories(&pin.paths))
    }
}

/// Returns the pins that a restore of `item` concerns: those for which it was saved or that await it, or else all pins
/// of its place if they are on one node.
pub(crate) fn pins_for<'s>(store: &'s Store, item: &Item) -> Vec<PinnedPlace<'s>> {
    let mut all: Vec<_> = pinned_places(store)
        .filter(|it| it.item.place() == item.place())
        .collect();
    let is_exact = |it: &PinnedPlace<'_>| {
        if it.is_awaited() {
            item.host() == Some(&it.pin.awaited_host)
        } else {
            it.item == *item
        }
    };
    if all.iter().any(is_exact) {
        all.retain(is_exact);
    } else if all.iter().any(|it| it.pin.node != all[0].pin.node) {
        all.clear();
    }
    all
}

/// Returns the pins of removed services for whose lost nodes a new replica of `service` waits, with their slots.
fn inherited_pins<'s>(
    store: &'s Store,
    service: &'s Service,
) -> impl Iterator<Item = (u32, &'s DirectoryPin)> {
    let former = store
        .cluster()
        .into_iter()
        .flat_map(|it| &it.former_pins)
        .map(|(slot, pin)| (*slot, pin));
    former.filter(move |(slot, pin)| {
        let waits = |task: &Task| {
            task.should_run() && task.status.state < TaskState::Assigned && pin.is_mounted_by(task)
        };
        is_pin_lost(store, pin)
            && !service.directory_pins.contains_key(slot)
            && store.slot_tasks(service.id, *slot).any(|task| waits(task))
    })
}

/// Returns the node that has joined under the hostname of the pin's node, if that one is no longer in the cluster.
pub(super) fn successor_of(store: &Store, pin: &DirectoryPin) -> Option<NodeId> {
    if store.member(pin.node).is_some() {
        return None;
    }
    let mut namesakes = store
        .nodes()
        .filter(|node| node.description.hostname == pin.hostname);
    namesakes
        .find(|node| store.member(node.id).is_some())
        .map(|node| node.id)
}

/// Returns each place that pins a replica and that the replica's spec still mounts.
pub(crate) fn pinned_places(store: &Store) -> impl Iterator<Item = PinnedPlace<'_>> {
    let services = store
        .services()
        .filter(|it| it.spec.task.written_places().next().is_some() && it.spec.pins_directories());
    let pins = services.flat_map(|service| {
        let own = service.directory_pins.iter().map(|(slot, pin)| (*slot, pin));
        own.chain(inherited_pins(store, service))
            .map(move |(slot, pin)| (service, slot, pin))
    });
    pins.flat_map(move |(service, slot, pin)| {
        let mounted = pin
            .paths
            .iter()
            .filter(move |path| service.spec.task.mount_of(path).is_some());
        mounted.map(move |place| {
            let path = path_on(
                store,
                &Task::sample(service, slot),
                place,
                pin.node,
                &pin.hostname,
            );
            let item = Item::of_place(path, origin(&pin.hostname, pin.node));
            PinnedPlace {
                service,
                slot,
                pin,
                place,
                item,
            }
        })
    })
}

/// One directory of a pin.
#[derive(Debug)]
pub(crate) struct PinnedPlace<'a> {
    pub service: &'a Arc<Service>,
    pub slot: u32,
    pub pin: &'a DirectoryPin,
    /// The entry of [`DirectoryPin::paths`].
    pub place: &'a str,
    pub item: Item,
}

impl PinnedPlace<'_> {
    pub(crate) fn is_awaited(&self) -> bool {
        self.pin.awaited.iter().any(|path| path == self.place)
    }
}

/// Returns the clause that follows the name of the node with the directories `paths`.
pub(crate) fn describe_directories(paths: &[String]) -> String {
    format!(
        "which has the directory {}; to run on another NODE, copy the directory there, and update the service with \
         `--constraint-add node.hostname==NODE --label-add {PIN_DIRECTORIES}=off`",
        paths.join(", ")
    )
}

/// Returns `place` as `task` would mount it on a node, without redundant slashes.
pub(crate) fn path_on(store: &Store, task: &Task, place: &str, node: NodeId, hostname: &str) -> String {
    let arch = store.node(node).map_or("", |it| it.description.arch.as_str());
    let context = template::Context::new(template::TaskValues {
        task,
        node,
        hostname,
        arch,
    });
    let rendered = context.render(place).unwrap_or_else(|_| place.to_owned());
    Path::new(&rendered)
        .components()
        .collect::<PathBuf>()
        .display()
        .to_string()
}
