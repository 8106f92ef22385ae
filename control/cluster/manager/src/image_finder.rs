//! Finds images on the nodes.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, StatusCode};
use futures_util::stream::{self, StreamExt};
use mesh_core::id::NodeId;
use mesh_core::spec::Role;
use mesh_core::store::Store;
use serde_json::Value;
use tokio::time::timeout;

use crate::node_clients::NodeClients;

/// How long a node may take to say whether it has an image.
const ANSWER: Duration = Duration::from_secs(1);

/// Nodes that are asked at once.
const ASKED: usize = 32;

/// Bytes of an image's description.
const DESCRIPTION_MAX: usize = 4 << 20;

/// An image on a node, all by that node's word. The greater one is the newer one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundImage {
    /// When it was made, RFC 3339.
    pub created: String,
    /// Its id.
    pub id: String,
    /// The node.
    pub node: NodeId,
    /// The digests of its layers.
    pub layers: Vec<String>,
    /// Bytes in its files.
    pub size: u64,
}

/// What several nodes say of an image.
#[derive(Debug, Default)]
pub struct Answers {
    /// The images of those that have it.
    pub found: Vec<FoundImage>,
    /// Whether one of them did not say.
    pub is_incomplete: bool,
}

/// A node did not answer, or not with what it was asked for.
#[derive(Debug)]
pub struct NoAnswer;

/// The nodes of a role that can be asked.
pub fn nodes(store: &Store, role: Role) -> impl Iterator<Item = NodeId> {
    let there = store.nodes().filter(|node| !node.status.state.is_away());
    there.filter(move |node| node.spec.role == role).map(|node| node.id)
}

/// Asks these nodes for the image that each of them calls `reference`.
pub async fn ask(clients: &NodeClients, nodes: impl Iterator<Item = NodeId>, reference: &str) -> Answers {
    let asked: Vec<_> = nodes.map(|node| ask_node(clients, node, reference)).collect();
    let said: Vec<_> = stream::iter(asked).buffer_unordered(ASKED).collect().await;
    let is_incomplete = said.iter().any(Result::is_err);
    Answers { found: said.into_iter().filter_map(Result::ok).flatten().collect(), is_incomplete }
}

/// Asks one node; `None`: it has no such image.
pub async fn ask_node(
    clients: &NodeClients,
    node: NodeId,
    reference: &str,
) -> Result<Option<FoundImage>, NoAnswer> {
    let path = format!("/images/{reference}/json");
    let Some(description) = timeout(ANSWER, describe(clients, node, &path)).await.map_err(|_| NoAnswer)??
    else {
        return Ok(None);
    };
    let text = |key: &str| description.get(key).and_then(Value::as_str).map(str::to_owned);
    let layers = description.pointer("/RootFS/Layers").cloned();
    Ok(Some(FoundImage {
        created: text("Created").unwrap_or_default(),
        id: text("Id").ok_or(NoAnswer)?,
        node,
        layers: layers.and_then(|layers| serde_json::from_value(layers).ok()).unwrap_or_default(),
        size: description.get("Size").and_then(Value::as_u64).unwrap_or_default(),
    }))
}

async fn describe(clients: &NodeClients, node: NodeId, path: &str) -> Result<Option<Value>, NoAnswer> {
    let Some(answer) = get(clients, node, path).await? else { return Ok(None) };
    let whole = to_bytes(answer.into_body(), DESCRIPTION_MAX).await.map_err(|_| NoAnswer)?;
    serde_json::from_slice(&whole).map(Some).map_err(|_| NoAnswer)
}

/// Asks a node for what is at this path; `None`: it does not have that.
pub async fn get(
    clients: &NodeClients,
    node: NodeId,
    path: &str,
) -> Result<Option<Response<Body>>, NoAnswer> {
    let request = Request::get(path).body(Body::empty()).map_err(|_| NoAnswer)?;
    let answer = clients.send(node, request).await.map_err(|_| NoAnswer)?;
    match answer.status() {
        StatusCode::NOT_FOUND => Ok(None),
        status if status.is_success() => Ok(Some(answer)),
        _ => Err(NoAnswer),
    }
}
