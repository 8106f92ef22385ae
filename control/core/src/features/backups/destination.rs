//! Chooses the node onto which a volume is restored.

use std::sync::Arc;

use mesh_model::data::origin;
use mesh_model::id::NodeId;
use mesh_model::object::{Item, Node, NodeState};
use mesh_model::spec::{Availability, Role};

use crate::features::data::lookup::volume_group;
use crate::store::Store;

pub(super) fn has_reported(node: &Node) -> bool {
    node.status.state == NodeState::Ready
        && !node.description.volumes.as_ref().is_some_and(|it| it.is_outdated)
}

/// Returns the node onto which `volume` is restored unless the user selects one, or `None` if no node may run its services.
/// Prefers the volume's own node, and then that of the volumes that its services also mount.
///
/// Without a volume, returns any manager that is ready. The leader itself receives the images.
pub fn target(store: &Store, volume: Option<&str>) -> Option<NodeId> {
    let mut ready = store.nodes().filter(|node| has_reported(node));
    let Some(name) = volume.map(str::to_owned) else {
        return ready
            .find(|node| node.spec.role == Role::Manager)
            .map(|node| node.id);
    };
    let group = volume_group(store, [&name]);
    let services: Vec<_> = store
        .volume_owners(&name)
        .into_values()
        .chain(group.services.values())
        .collect();
    let has = |node: &Node, name: &str| store.volume_sets_named(name).any(|set| set.node == node.id);
    let is_suitable = |node: &Node| {
        (node.spec.availability == Availability::Active || is_held_node(store, node))
            && services.iter().all(|it| it.spec.task.placement.admits(node))
    };
    let rank = |node: &&Arc<Node>| {
        let neighbours = group.names.iter().filter(|name| has(node, name)).count();
        let is_pinned = services
            .iter()
            .any(|it| it.directory_pins.values().any(|pin| pin.node == node.id));
        (has(node, &name), neighbours, is_pinned, is_held_node(store, node))
    };
    ready
        .filter(|node| has(node, &name) || is_suitable(node))
        .max_by_key(rank)
        .map(|node| node.id)
}

/// Returns the node whose copy `item` is, or else the node with its hostname, if that node is ready and may run a service of
/// the volume. Any worker can take the hostname of a removed node, so the name is not enough to receive that node's data.
pub fn namesake(store: &Store, item: &Item) -> Option<NodeId> {
    let name = item.volume()?;
    let node = host_of(store, item)?;
    store
        .volume_owners(name)
        .values()
        .any(|it| it.spec.task.placement.admits(node))
        .then_some(node.id)
}

/// Returns whether the restore has paused `node`.
pub(super) fn is_held_node(store: &Store, node: &Node) -> bool {
    store
        .backups()
        .is_some_and(|it| it.held_nodes.contains_key(&node.id))
}

/// Returns the node from which `item` was saved, or else the node with its hostname, if that node is ready.
pub(super) fn host_of<'s>(store: &'s Store, item: &Item) -> Option<&'s Arc<Node>> {
    let host = item.host()?;
    let (hostname, id) = host.split_once('@')?;
    let ready = || store.nodes().filter(|it| has_reported(it));
    let is_namesake = |node: &&Arc<Node>| origin(hostname, node.id) == node.origin();
    ready()
        .find(|it| it.id.to_string().starts_with(id))
        .or_else(|| ready().find(is_namesake))
}

/// Returns whether a task that mounts `name` must wait, because a cluster restore has yet to fetch its copy.
pub(crate) fn awaits_restore(store: &Store, name: &str, node: Option<NodeId>) -> bool {
    let is_for_node = |item| namesake(store, item).is_some_and(|it| node.unwrap_or(it) == it);
    let mut pending = store.backups().into_iter().flat_map(|it| &it.pending);
    pending.any(|it| it.item.volume() == Some(name) && (!it.needs_namesake || is_for_node(&it.item)))
}
