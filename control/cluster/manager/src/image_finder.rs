//! Queries nodes for the images that they store.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use mesh_core::id::NodeId;
use mesh_core::spec::Role;
use mesh_core::store::Store;
use mesh_rpc::proto::{ImageDescription, ImageReference};
use tokio::time::timeout;
use tonic::Code;

use crate::node_clients::NodeClients;

/// Timeout for an image query to one node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of nodes that are queried concurrently.
const MAX_CONCURRENT_QUERIES: usize = 32;

/// Maximum size of a node's description of an image, in bytes. It allows for about 900 layers.
const DESCRIPTION_MAX: usize = 64 << 10;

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
