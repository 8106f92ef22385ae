//! Groups the inventory into the parts that a backup saves at once, and selects the images.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::NodeId;
use mesh_model::object::{Item, Task};

use crate::features::data::{self, Saving, directory};
use crate::store::Store;

/// Volumes and directories that are saved at the same moment, because tasks mount several of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capture {
    pub items: Vec<Item>,
    /// The node that has the data, or the reason why it cannot be saved.
    pub node: Result<NodeId, String>,
}

/// Returns the pieces of the inventory that are neither excluded nor omitted.
pub fn captures(store: &Store) -> Vec<Capture> {
    let mut all = Vec::new();
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for piece in data::inventory(store) {
        match piece.saving {
            Saving::From { node, .. } => by_node.entry(node).or_default().push(vec![piece.item]),
            Saving::Fails(reason) => all.push(Capture {
                items: vec![piece.item],
                node: Err(reason),
            }),
            Saving::Excluded | Saving::Omitted(_) => {}
        }
    }
    for (node, mut groups) in by_node {
        for task in store
            .node_tasks(node)
            .filter(|task| !task.status.state.is_final())
        {
            let places = places_of(store, task, node);
            let is_mounted = |item: &Item| item.place().is_some_and(|place| places.contains(place));
            let joined: Vec<_> = groups
                .extract_if(.., |group| group.iter().any(is_mounted))
                .flatten()
                .collect();
            groups.extend((!joined.is_empty()).then_some(joined));
        }
        for mut items in groups {
            items.sort_unstable();
            all.push(Capture {
                items,
                node: Ok(node),
            });
        }
    }
    all.sort_by(|one, other| (one.node.is_ok(), &one.items).cmp(&(other.node.is_ok(), &other.items)));
    all
}

/// Returns the names of the volumes and the paths of the directories that `task` mounts on `node`.
pub(super) fn places_of(store: &Store, task: &Task, node: NodeId) -> BTreeSet<String> {
    let places = task
        .volumes
        .iter()
        .map(String::as_str)
        .chain(task.local_directories());
    places
        .map(|place| directory::path_on(store, task, place, node, &store.hostname(node)))
        .collect()
}

/// Returns the images of the current and the previous spec of each service, as the specs name them.
pub fn image_references(store: &Store) -> BTreeSet<&str> {
    let specs = store
        .services()
        .flat_map(|it| [&it.spec].into_iter().chain(it.previous_spec.as_deref()));
    specs.map(|spec| spec.task.container.image.as_str()).collect()
}
