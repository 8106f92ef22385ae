//! Queries nodes for the images that they store. [`mesh_model::image::source`] decides what follows from the results.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::image::source::{Copies, Facts, Precedence, Source, StoredCopy, decide, sender_roles};
use mesh_model::object::NodeState;
use mesh_model::spec::Role;
use mesh_rpc::images::image_name;
use mesh_rpc::proto::{Done, ImageDescription, ImageReference, LocatedImage, LocatedImages, StoredImage};
use tokio::time::timeout;
use tonic::Code;

use crate::node_clients::NodeClients;

/// Timeout for an image query to one node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of nodes that are queried concurrently.
const MAX_CONCURRENT_QUERIES: usize = 32;

/// Maximum size of a node's description of an image, in bytes. It allows for about 900 layers.
const DESCRIPTION_MAX: usize = 64 << 10;

/// Timeout for a node to list its images.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a node's list of images, in bytes. It allows for about 5,000 images.
const LIST_MAX: usize = 2 << 20;

/// The description of an image that a node reported. It has not been verified. Values are ordered by creation time, so
/// the maximum is the newest image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundImage {
    pub copy: StoredCopy,
    /// Digests of the uncompressed layers, lowest first. Empty on the Docker runtime, which always sends all layers.
    pub layers: Vec<String>,
    /// The digests under which registries have served the image.
    pub registry_digests: Vec<String>,
    /// Whether the garbage collector may remove the image from the node on which it was found.
    pub collectable: bool,
    /// The paths at which the image declares volumes, unless the node is too old to report them.
    pub volumes: Option<Vec<String>>,
}

/// The combined result of querying several nodes for an image.
#[derive(Debug, Default)]
pub struct QueryResults {
    /// One entry for each node that has the image.
    pub found: Vec<FoundImage>,
    /// Whether the query failed on at least one node.
    pub is_incomplete: bool,
}

impl QueryResults {
    pub fn copies(&self) -> Vec<StoredCopy> {
        self.found.iter().map(|image| image.copy.clone()).collect()
    }
}

/// An image query timed out or failed with an error other than `NotFound`.
#[derive(Debug)]
pub struct QueryFailed;

/// Returns the nodes with `role` that are neither down nor disconnected.
pub fn nodes(store: &Store, role: Role) -> impl Iterator<Item = NodeId> {
    let present = store.nodes().filter(|node| !node.status.state.is_down_or_left());
    present
        .filter(move |node| node.spec.role == role)
        .map(|node| node.id)
}

/// Queries `nodes` concurrently for the image named `reference`.
pub async fn query_nodes(
    clients: &NodeClients,
    nodes: impl Iterator<Item = NodeId>,
    reference: &str,
) -> QueryResults {
    let queries: Vec<_> = nodes.map(|node| query_node(clients, node, reference)).collect();
    let results: Vec<_> = stream::iter(queries)
        .buffer_unordered(MAX_CONCURRENT_QUERIES)
        .collect()
        .await;
    let is_incomplete = results.iter().any(Result::is_err);
    QueryResults {
        found: results.into_iter().filter_map(Result::ok).flatten().collect(),
        is_incomplete,
    }
}

/// Queries one node for the image named `reference`. Returns `Ok(None)` if the node does not have it.
pub async fn query_node(
    clients: &NodeClients,
    node: NodeId,
    reference: &str,
) -> Result<Option<FoundImage>, QueryFailed> {
    let mut client = clients
        .client(node, QUERY_TIMEOUT)
        .max_decoding_message_size(DESCRIPTION_MAX);
    let call = client.describe_image(ImageReference {
        reference: reference.to_owned(),
    });
    match timeout(QUERY_TIMEOUT, call)
        .await
        .map_err(|_| QueryFailed)?
        .map(tonic::Response::into_inner)
    {
        Ok(ImageDescription {
            id,
            created,
            layers,
            size,
            collectable,
            stored,
            volumes,
        }) => {
            let volumes = stored.is_some().then_some(volumes);
            let image = StoredImage {
                id,
                size,
                created,
                ..stored.unwrap_or_default()
            };
            let copy = image.as_copy(node, reference);
            Ok(Some(FoundImage {
                copy,
                layers,
                registry_digests: image.registry_digests,
                collectable,
                volumes,
            }))
        }
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(_) => Err(QueryFailed),
    }
}

/// The images of all nodes.
#[derive(Debug, Default)]
pub struct Inventory {
    lists: Vec<NodeImages>,
    /// The nodes that are down or did not respond.
    silent: Vec<NodeId>,
    /// Whether a node that is up did not respond.
    is_incomplete: bool,
}

/// The images of one node.
#[derive(Debug)]
struct NodeImages {
    node: NodeId,
    role: Role,
    images: Vec<StoredImage>,
    /// The index in `images` for each tag, registry digest and ID.
    by_name: HashMap<String, usize>,
}

impl NodeImages {
    fn new(node: NodeId, role: Role, images: Vec<StoredImage>) -> Self {
        let mut by_name = HashMap::new();
        for (index, image) in images.iter().enumerate() {
            by_name.extend(image.names().map(|name| (name.clone(), index)));
        }
        Self {
            node,
            role,
            images,
            by_name,
        }
    }

    async fn read(clients: &NodeClients, node: NodeId, role: Role) -> Result<Self, QueryFailed> {
        let mut client = clients
            .client(node, LIST_TIMEOUT)
            .max_decoding_message_size(LIST_MAX);
        let response = timeout(LIST_TIMEOUT, client.list_images(Done {}))
            .await
            .map_err(|_| QueryFailed)?;
        Ok(Self::new(
            node,
            role,
            response.map_err(|_| QueryFailed)?.into_inner().images,
        ))
    }

    fn copy_of(&self, reference: &str) -> Option<StoredCopy> {
        let image = self.images.get(*self.by_name.get(image_name(reference))?)?;
        Some(image.as_copy(self.node, reference))
    }
}

impl Inventory {
    /// Queries all nodes that are up.
    pub async fn read(clients: &NodeClients, store: &Store) -> Self {
        let up = store.nodes().filter(|node| !node.status.state.is_down_or_left());
        let queries: Vec<_> = up
            .map(|node| NodeImages::read(clients, node.id, node.spec.role))
            .collect();
        let results: Vec<_> = stream::iter(queries)
            .buffer_unordered(MAX_CONCURRENT_QUERIES)
            .collect()
            .await;
        let is_incomplete = results.iter().any(Result::is_err);
        let lists: Vec<_> = results.into_iter().flatten().collect();
        let members = store
            .nodes()
            .filter(|node| node.status.state != NodeState::Disconnected);
        let silent = members
            .map(|node| node.id)
            .filter(|id| lists.iter().all(|it| it.node != *id))
            .collect();
        Self {
            lists,
            silent,
            is_incomplete,
        }
    }

    /// Returns a node that is down or did not respond, and that may therefore have further images.
    pub fn silent_node(&self) -> Option<NodeId> {
        self.silent.first().copied()
    }

    /// Returns whether a node, which may be a worker, stores the image with the normalized name `reference`.
    pub fn has(&self, reference: &str) -> bool {
        self.lists.iter().any(|list| list.copy_of(reference).is_some())
    }

    /// Returns the copies of the image with the normalized name `reference`.
    pub fn facts(&self, reference: &str) -> Facts {
        let on_workers = Some(self.copies(reference, Role::Worker).collect());
        Facts {
            on_managers: self.copies(reference, Role::Manager).collect(),
            on_workers,
            ..Facts::default()
        }
    }

    /// Returns the copies of an image that was built, loaded or imported. Returns `None` if it may be in a registry.
    pub fn local_copies(&self, reference: &str) -> Option<Copies> {
        match decide(reference, Precedence::LocalImage, &self.facts(reference)) {
            Ok(Source::Local(copies)) => Some(copies),
            _ => None,
        }
    }

    /// Finds the nodes that can send each of the `references`. Omits the images that no such node has.
    pub fn locate(&self, references: Vec<String>) -> LocatedImages {
        let images = references
            .into_iter()
            .filter_map(|reference| self.locate_one(reference))
            .collect();
        LocatedImages {
            images,
            is_incomplete: self.is_incomplete,
        }
    }

    fn locate_one(&self, reference: String) -> Option<LocatedImage> {
        if let Some(Copies { size, nodes, .. }) = self.local_copies(&reference) {
            let node_ids = nodes.iter().map(ToString::to_string).collect();
            return Some(LocatedImage {
                reference,
                is_from_registry: false,
                size,
                node_ids,
            });
        }
        let copies: Vec<_> = sender_roles(&reference)
            .iter()
            .flat_map(|role| self.copies(&reference, *role))
            .collect();
        let size = copies.iter().map(|copy| copy.size).max()?;
        let node_ids = copies
            .iter()
            .filter(|copy| copy.is_provable)
            .map(|copy| copy.node.to_string())
            .collect();
        Some(LocatedImage {
            reference,
            is_from_registry: true,
            size,
            node_ids,
        })
    }

    fn copies(&self, reference: &str, role: Role) -> impl Iterator<Item = StoredCopy> {
        self.lists
            .iter()
            .filter(move |list| list.role == role)
            .filter_map(|list| list.copy_of(reference))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_from_registry_unless_it_is_pinned_by_id_or_was_loaded() {
        let image = |id: &str, digest: Option<&str>| StoredImage {
            id: id.to_owned(),
            size: 1,
            tags: vec!["app:1".to_owned()],
            registry_digests: digest.into_iter().map(str::to_owned).collect(),
            ..StoredImage::default()
        };
        let loaded = image("id", None);
        let pulled = image("id", Some("manifest"));
        let classic = StoredImage {
            unproven_digests: vec!["manifest".to_owned()],
            ..pulled.clone()
        };
        // With the containerd image store, an image's ID is the digest of its manifest.
        let containerd = image("id", Some("id"));
        for (reference, role, copies, expected) in [
            ("app:1@id", Role::Worker, vec![&loaded, &pulled], Some((false, 2))),
            (
                "app:1@manifest",
                Role::Worker,
                vec![&loaded, &pulled],
                Some((true, 1)),
            ),
            ("app:1@manifest", Role::Worker, vec![&classic], Some((true, 0))),
            ("app:1@id", Role::Worker, vec![&containerd], Some((true, 1))),
            (
                "app:1@id",
                Role::Worker,
                vec![&containerd, &loaded, &containerd],
                Some((false, 3)),
            ),
            ("app:1", Role::Manager, vec![&loaded], Some((false, 1))),
            ("app:1", Role::Manager, vec![&pulled, &loaded], Some((true, 2))),
            ("app:1", Role::Worker, vec![&loaded], None),
        ] {
            let list =
                |copy: &&StoredImage| NodeImages::new(NodeId::from_bits(1), role, vec![(*copy).clone()]);
            let inventory = Inventory {
                lists: copies.iter().map(list).collect(),
                ..Inventory::default()
            };
            let located = inventory.locate(vec![reference.to_owned()]).images.pop();
            let found = located.map(|it| (it.is_from_registry, it.node_ids.len()));
            assert_eq!(found, expected, "{reference} {copies:?}");
        }
    }
}
