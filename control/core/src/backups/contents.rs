//! Selects the volumes and the images that a backup saves.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::NodeId;
use crate::label::{Parsed, VolumeScope, VolumeValues};
use crate::object::{CopyState, Item, Node, ScopeOrigin, StampAction, Volume};
use crate::store::{Store, VolumeObstacle};

/// Volumes that are saved at the same moment, because tasks mount several of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capture {
    pub items: Vec<Item>,
    /// The node that has the volumes, or the reason why they cannot be saved.
    pub node: Result<NodeId, String>,
}

/// Returns `hostname` as part of a file name.
pub(super) fn host(hostname: &str) -> String {
    hostname.replace(|it: char| !it.is_ascii_alphanumeric() && !"_.-".contains(it), "_")
}

/// Returns the [host](Item::host) of the copies on `node`. It includes the start of the node's ID, because any worker can
/// take the hostname of a removed node, and its backups would displace that node's. A joining node can search for an ID
/// with a chosen start, so the start must be long.
pub(super) fn origin(node: &Node) -> String {
    format!("{}@{:.12}", host(&node.description.hostname), node.id.to_string())
}

/// Returns the copies of all volumes that have data and have not opted out.
pub fn captures(store: &Store) -> Vec<Capture> {
    let (mut all, mut open) = (Vec::new(), BTreeMap::new());
    for (name, (item, node)) in
        store.volumes().flat_map(|it| copies(store, it).into_iter().map(|copy| (&it.name, copy)))
    {
        match node {
            Ok(node) => drop(open.insert((name, node), item)),
            Err(_) => all.push(Capture { items: vec![item], node }),
        }
    }
    while let Some(((name, node), item)) = open.pop_first() {
        let (mut items, mut names) = (vec![item], vec![name]);
        while let Some(name) = names.pop() {
            let tasks = store.volume_tasks(name).filter(|task| task.node == Some(node));
            for other in tasks.flat_map(|task| &task.volumes) {
                if let Some(item) = open.remove(&(other, node)) {
                    items.push(item);
                    names.push(other);
                }
            }
        }
        items.sort_unstable();
        all.push(Capture { items, node: Ok(node) });
    }
    all
}

fn copies(store: &Store, volume: &Volume) -> Vec<(Item, Result<NodeId, String>)> {
    let name = &volume.name;
    let selected = Parsed::<VolumeValues>::from(store.volume_labels(name)).parsed().backup;
    let is_wanted = |node: NodeId| {
        selected.unwrap_or_else(|| {
            !store.node(node).and_then(|it| it.volume_copy(name)).is_some_and(|it| it.skips_backup)
        })
    };
    if selected == Some(false) || volume.origin == ScopeOrigin::External {
        return Vec::new();
    }
    if volume.scope == VolumeScope::Node {
        let copies = store.volume_copies(name).into_iter();
        let current = copies.filter(|(node, copy)| copy.state == CopyState::Current && is_wanted(node.id));
        let item = |node: &Node| Item::Volume { name: name.clone(), host: Some(origin(node)) };
        return current.map(|(node, _)| (item(node), Ok(node.id))).collect();
    }
    let node = store.volume_location(name).map(|set| set.node);
    let has_data = volume.stamp.is_some() && volume.pending != Some(StampAction::Create);
    let source = match (store.volume_obstacle(volume), node) {
        _ if !has_data || node.is_some_and(|node| !is_wanted(node)) => return Vec::new(),
        (None, Some(node)) => Ok(node),
        (Some(VolumeObstacle::Missing), _) if store.volume_owners(name).is_empty() => return Vec::new(),
        (Some(VolumeObstacle::NodeDown(node)), _) => Err(format!("node {} is down", store.hostname(node))),
        _ => Err("it has no usable copy; see `meshctl volume ls --cluster`".to_owned()),
    };
    vec![(Item::Volume { name: name.clone(), host: None }, source)]
}

/// Returns the images of the current and the previous spec of each service, as the specs name them.
pub fn image_references(store: &Store) -> BTreeSet<&str> {
    let specs = store.services().flat_map(|it| [&it.spec].into_iter().chain(it.previous_spec.as_deref()));
    specs.map(|spec| spec.task.container.image.as_str()).collect()
}
