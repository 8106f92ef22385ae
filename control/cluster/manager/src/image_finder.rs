//! Queries nodes for the images that they store.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use mesh_core::id::NodeId;
use mesh_core::object::NodeState;
use mesh_core::spec::Role;
use mesh_core::store::Store;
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
const LIST_MAX: usize = 1 << 20;

/// The description of an image that a node reported. It has not been verified. Values are ordered by creation time, so
/// the maximum is the newest image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundImage {
    /// Creation time in RFC 3339 format.
    pub created: String,
    pub id: String,
    /// The node that has the image.
    pub node: NodeId,
    /// Digests of the uncompressed layers, lowest first. Empty on the Docker runtime, which always sends all layers.
    pub layers: Vec<String>,
    /// Total size of the files in bytes.
    pub size: u64,
    /// Whether the garbage collector may remove the image from the node on which it was found.
    pub collectable: bool,
}

/// The combined result of querying several nodes for an image.
#[derive(Debug, Default)]
pub struct QueryResults {
    /// One entry for each node that has the image.
    pub found: Vec<FoundImage>,
    /// Whether the query failed on at least one node.
    pub is_incomplete: bool,
}

/// An image query timed out or failed with an error other than `NotFound`.
#[derive(Debug)]
pub struct QueryFailed;

/// Returns the nodes with `role` that are neither down nor disconnected.
pub fn nodes(store: &Store, role: Role) -> impl Iterator<Item = NodeId> {
    let present = store.nodes().filter(|node| !node.status.state.is_down_or_left());
    present.filter(move |node| node.spec.role == role).map(|node| node.id)
}

/// Queries `nodes` concurrently for the image named `reference`.
pub async fn query_nodes(
    clients: &NodeClients,
    nodes: impl Iterator<Item = NodeId>,
    reference: &str,
) -> QueryResults {
    let queries: Vec<_> = nodes.map(|node| query_node(clients, node, reference)).collect();
    let results: Vec<_> = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
    let is_incomplete = results.iter().any(Result::is_err);
    QueryResults { found: results.into_iter().filter_map(Result::ok).flatten().collect(), is_incomplete }
}

/// Queries one node for the image named `reference`. Returns `Ok(None)` if the node does not have it.
pub async fn query_node(
    clients: &NodeClients,
    node: NodeId,
    reference: &str,
) -> Result<Option<FoundImage>, QueryFailed> {
    let mut client = clients.client(node, QUERY_TIMEOUT).max_decoding_message_size(DESCRIPTION_MAX);
    let call = client.describe_image(ImageReference { reference: reference.to_owned() });
    match timeout(QUERY_TIMEOUT, call).await.map_err(|_| QueryFailed)?.map(tonic::Response::into_inner) {
        Ok(ImageDescription { id, created, layers, size, collectable }) => {
            Ok(Some(FoundImage { created, id, node, layers, size, collectable }))
        }
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(_) => Err(QueryFailed),
    }
}

/// Finds the nodes that have each of the `references`, with one query to each node. Omits the images that no node has.
pub async fn locate(clients: &NodeClients, store: &Store, references: Vec<String>) -> LocatedImages {
    let has_digests = references.iter().any(|reference| reference.contains('@'));
    let managers = nodes(store, Role::Manager).map(|node| (node, Role::Manager));
    let workers = nodes(store, Role::Worker).filter(|_| has_digests).map(|node| (node, Role::Worker));
    let queries: Vec<_> = managers.chain(workers).map(|(node, role)| list(clients, node, role)).collect();
    let mut lists = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    let unknown = |reference| LocatedImage { reference, ..LocatedImage::default() };
    let mut located =
        LocatedImages { images: references.into_iter().map(unknown).collect(), is_incomplete: false };
    while let Some(list) = lists.next().await {
        match list {
            Ok((node, role, stored)) => add_copies(&mut located.images, node, role, &stored),
            Err(QueryFailed) => located.is_incomplete = true,
        }
    }
    located.images.retain(|image| image.is_from_registry || !image.node_ids.is_empty());
    located
}

/// The images of all nodes.
#[derive(Debug, Default)]
pub struct Inventory {
    lists: Vec<(NodeId, Role, Vec<StoredImage>)>,
    /// The nodes that are down or did not respond.
    silent: Vec<NodeId>,
}

/// The place from which a cluster gets an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageSource {
    /// A node has pulled the image, or no node has it.
    Registry,
    /// The image was built or loaded, and these nodes can supply it.
    Nodes(Vec<NodeId>),
    /// The image is a tag that was loaded on this worker. No manager has it, and nothing verifies a worker's tag.
    WorkerTag(NodeId),
    /// This node may have the image, and none of the nodes that responded has it.
    Silent(NodeId),
    /// This node has the image in Docker's containerd image store, which gives loaded images a registry digest too.
    Unknown(NodeId),
}

impl Inventory {
    /// Queries all nodes that are up.
    pub async fn read(clients: &NodeClients, store: &Store) -> Self {
        let up = store.nodes().filter(|node| !node.status.state.is_down_or_left());
        let queries: Vec<_> = up.map(|node| list(clients, node.id, node.spec.role)).collect();
        let results: Vec<_> = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
        let lists: Vec<_> = results.into_iter().flatten().collect();
        let members = store.nodes().filter(|node| node.status.state != NodeState::Disconnected);
        let silent = members.map(|node| node.id).filter(|id| lists.iter().all(|it| it.0 != *id)).collect();
        Self { lists, silent }
    }

    /// Returns whether a node, which may be a worker, stores the image with the normalized name `reference`.
    pub fn has(&self, reference: &str) -> bool {
        let mut located = [LocatedImage { reference: reference.to_owned(), ..LocatedImage::default() }];
        for (node, _, stored) in &self.lists {
            // Nothing is fetched because of the result, so a worker's tag counts like a manager's.
            add_copies(&mut located, *node, Role::Manager, stored);
        }
        located.iter().any(|it| it.is_from_registry || !it.node_ids.is_empty())
    }

    /// Returns the source of the image with the normalized name `reference`.
    pub fn source(&self, reference: &str) -> ImageSource {
        let mut located = LocatedImage { reference: reference.to_owned(), ..LocatedImage::default() };
        let (mut loaded, mut is_pulled) = (None, false);
        for (node, role, stored) in &self.lists {
            add_copies(std::slice::from_mut(&mut located), *node, *role, stored);
            match stored.iter().find(|image| image.tags.iter().any(|tag| tag == reference)) {
                Some(image) if image.registry_digests.is_empty() => loaded = Some(*node),
                Some(_) => is_pulled = true,
                None => {}
            }
        }
        let digest = reference.split_once('@').map(|(_, digest)| digest);
        let has_unknown_origin = |image: &StoredImage| {
            image.registry_digests.contains(&image.id)
                && (digest == Some(&image.id) || image.tags.iter().any(|tag| tag == reference))
        };
        let unknown = self.lists.iter().find(|(_, _, stored)| stored.iter().any(has_unknown_origin));
        match (loaded, self.silent.first()) {
            _ if !located.is_from_registry && !located.node_ids.is_empty() => {
                ImageSource::Nodes(located.node_ids.iter().filter_map(|id| id.parse().ok()).collect())
            }
            _ if located.is_from_registry || is_pulled => {
                unknown.map_or(ImageSource::Registry, |(node, ..)| ImageSource::Unknown(*node))
            }
            (Some(node), _) => ImageSource::WorkerTag(node),
            (None, Some(node)) => ImageSource::Silent(*node),
            (None, None) => ImageSource::Registry,
        }
    }
}

async fn list(
    clients: &NodeClients,
    node: NodeId,
    role: Role,
) -> Result<(NodeId, Role, Vec<StoredImage>), QueryFailed> {
    let mut client = clients.client(node, LIST_TIMEOUT).max_decoding_message_size(LIST_MAX);
    let response = timeout(LIST_TIMEOUT, client.list_images(Done {})).await.map_err(|_| QueryFailed)?;
    Ok((node, role, response.map_err(|_| QueryFailed)?.into_inner().images))
}

/// Adds the images that `node` has `stored` to `located`.
///
/// A pinned image is from a registry unless its digest is an image ID, which no registry can look up. One node with
/// that ID outweighs all other nodes. A tag is from a registry if any manager has pulled it. The tags of workers are
/// ignored.
fn add_copies(located: &mut [LocatedImage], node: NodeId, role: Role, stored: &[StoredImage]) {
    let mut by_name = HashMap::new();
    for image in stored {
        by_name.extend(
            image.tags.iter().map(|tag| (tag.as_str(), (image.size, !image.registry_digests.is_empty()))),
        );
        by_name.insert(image.id.as_str(), (image.size, false));
        by_name.extend(image.registry_digests.iter().map(|digest| (digest.as_str(), (image.size, true))));
    }
    for image in located {
        let digest = image.reference.split_once('@').map(|(_, digest)| digest);
        if digest.is_none() && role != Role::Manager {
            continue;
        }
        match by_name.get(digest.unwrap_or(&image.reference)) {
            Some((_, true)) => image.is_from_registry = digest.is_none() || image.node_ids.is_empty(),
            Some((size, false)) => {
                image.is_from_registry &= digest.is_none();
                image.size = image.size.max(*size);
                image.node_ids.push(node.to_string());
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inventory_names_the_worker_that_has_or_may_have_an_image() {
        let [manager, worker, down] = [1, 2, 3].map(NodeId::from_bits);
        let image = |tag: &str, digests: &[&str]| StoredImage {
            id: tag.replace(":1", "-id"),
            size: 1,
            tags: vec![tag.to_owned()],
            registry_digests: digests.iter().map(|it| (*it).to_owned()).collect(),
        };
        let lists = vec![
            (manager, Role::Manager, vec![image("built:1", &[]), image("containerd:1", &["containerd-id"])]),
            (worker, Role::Worker, vec![image("loaded:1", &[]), image("pulled:1", &["manifest"])]),
        ];
        let inventory = Inventory { lists, silent: vec![down] };
        for (reference, expected) in [
            ("built:1", ImageSource::Nodes(vec![manager])),
            ("loaded:1@loaded-id", ImageSource::Nodes(vec![worker])),
            ("loaded:1", ImageSource::WorkerTag(worker)),
            ("pulled:1", ImageSource::Registry),
            ("pulled:1@manifest", ImageSource::Registry),
            ("containerd:1", ImageSource::Unknown(manager)),
            ("containerd:1@containerd-id", ImageSource::Unknown(manager)),
            ("other:1", ImageSource::Silent(down)),
            ("other:1@other-id", ImageSource::Silent(down)),
        ] {
            assert_eq!(inventory.source(reference), expected, "{reference}");
        }
        assert_eq!(Inventory::default().source("other:1"), ImageSource::Registry);
    }

    #[test]
    fn image_is_from_registry_unless_it_is_pinned_by_id_or_was_loaded() {
        let image = |id: &str, digest: Option<&str>| {
            let registry_digests = digest.into_iter().map(str::to_owned).collect();
            StoredImage { id: id.to_owned(), size: 1, tags: vec!["app:1".to_owned()], registry_digests }
        };
        let (loaded, pulled) = (image("id", None), image("id", Some("manifest")));
        // With the containerd image store, an image's ID is the digest of its manifest.
        let containerd = image("id", Some("id"));
        for (reference, role, copies, expected) in [
            ("app:1@id", Role::Worker, vec![&loaded, &pulled], (false, 2)),
            ("app:1@manifest", Role::Worker, vec![&loaded, &pulled], (true, 0)),
            ("app:1@id", Role::Worker, vec![&containerd], (true, 0)),
            ("app:1@id", Role::Worker, vec![&containerd, &loaded, &containerd], (false, 1)),
            ("app:1", Role::Manager, vec![&loaded], (false, 1)),
            ("app:1", Role::Manager, vec![&pulled, &loaded], (true, 1)),
            ("app:1", Role::Worker, vec![&loaded], (false, 0)),
        ] {
            let mut located = [LocatedImage { reference: reference.to_owned(), ..LocatedImage::default() }];
            for copy in &copies {
                add_copies(&mut located, NodeId::from_bits(1), role, std::slice::from_ref(*copy));
            }
            let found = (located[0].is_from_registry, located[0].node_ids.len());
            assert_eq!(found, expected, "{reference} {copies:?}");
        }
    }
}
