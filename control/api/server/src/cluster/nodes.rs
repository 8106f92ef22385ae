//! Looks up other nodes and interprets their responses, which are not trusted.

use std::time::Duration;

use mesh_core::id::NodeId;
use mesh_core::object::{Node, NodeState};
use mesh_core::store::{LookupError, ObjectKind, Store, pick_one};
use mesh_manager::node_clients::{NodeClient, NodeRequestError, RESPONSE_TIMEOUT};
use mesh_rpc::proto::Document;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use super::ClusterBackend;
use crate::error::ApiError;

/// The reason why a node's part of a cluster-wide response is missing.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("the node is down")]
    Down,
    #[error("its meshd is not connected to the leader")]
    NotConnected,
    #[error("the node did not respond within {} s", limit.as_secs())]
    TimedOut { limit: Duration },
    #[error("the node sent an invalid response")]
    InvalidResponse,
    #[error("the node closed the stream")]
    Ended,
    #[error("the log stream stalled")]
    LogStalled,
    #[error("this client is reading too many logs from the node")]
    TooManyLogs,
    #[error("the connection to the node was lost")]
    ConnectionLost,
    #[error("its meshd runs with --traffic-metrics off")]
    TrafficMetricsOff,
    #[error("{}", describe(.0))]
    Call(Status),
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// Describes a failed gRPC call to a node. The node's own error text is omitted, because it could contain terminal
/// escape sequences.
fn describe(status: &Status) -> String {
    match NodeRequestError::of(status) {
        Some(error) => error.to_string(),
        None => format!("the node responded with {}", ApiError::from(status.clone()).status()),
    }
}

/// Makes the call `send` to `node`, and decodes the JSON response. Fails if the node is down or not connected, if the
/// call fails, or if it takes longer than `limit`.
pub async fn query<T: DeserializeOwned, F: Future<Output = Result<Response<Document>, Status>>>(
    cluster: &dyn ClusterBackend,
    store: &Store,
    node: NodeId,
    limit: Duration,
    send: impl FnOnce(NodeClient) -> F,
) -> Result<T, NodeError> {
    let clients = cluster.node_clients().ok_or(ApiError::NotManager)?;
    if store.node(node).is_none_or(|node| node.status.state.is_down_or_left()) {
        return Err(NodeError::Down);
    }
    if !clients.is_connected(node) {
        return Err(NodeError::NotConnected);
    }
    let response = timeout(limit, send(clients.client(node, RESPONSE_TIMEOUT))).await;
    let response = response.map_err(|_| NodeError::TimedOut { limit })?.map_err(NodeError::Call)?;
    decode(response.get_ref()).map_err(|_| NodeError::InvalidResponse)
}

/// Encodes `value` as JSON for a message to another node.
pub fn encode(value: &impl Serialize) -> Document {
    Document { json: serde_json::to_vec(value).unwrap_or_default() }
}

/// Decodes the JSON in a message from another node.
pub fn decode<T: DeserializeOwned>(document: &Document) -> Result<T, ApiError> {
    let message = "another node sent an invalid message".to_owned();
    serde_json::from_slice(&document.json).map_err(|_| ApiError::Cluster { message, retry: false })
}

/// Returns the next message of a stream. Fails if the stream ends or stalls for [`RESPONSE_TIMEOUT`].
pub async fn expect_message<T>(messages: &mut Streaming<T>) -> Result<T, ApiError> {
    let message = timeout(RESPONSE_TIMEOUT, messages.message()).await.unwrap_or(Ok(None))?;
    let missing = "the other node closed the connection or did not send data in time; try again";
    message.ok_or_else(|| ApiError::Cluster { message: missing.to_owned(), retry: true })
}

/// Finds the node to remove. Unlike [`Store::find_node`], fails if a node that has left has the same host name.
pub fn find_for_removal(store: &Store, reference: &str) -> Result<NodeId, LookupError> {
    let named =
        store.nodes().map(AsRef::as_ref).filter(|node: &&Node| node.description.hostname == reference);
    let describe = |node: &&Node| {
        let state = match node.status.state {
            NodeState::Unknown => "Unknown",
            NodeState::Ready => "Ready",
            NodeState::Down | NodeState::Disconnected => "Down",
        };
        format!("{} is {state}", node.id)
    };
    let is_id = reference.parse().is_ok_and(|id| store.node(id).is_some());
    match pick_one(ObjectKind::Node, reference, named, || None, describe) {
        Err(several @ LookupError::Ambiguous { .. }) if !is_id => Err(several),
        _ => Ok(store.find_node(reference)?.id),
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::{VirtualCluster, join_request};

    use super::*;

    #[test]
    fn reused_host_name_is_ambiguous_for_removal() {
        let mut cluster = VirtualCluster::new(2, 1);
        let old = find_for_removal(&cluster.store, "n2").unwrap();
        cluster.leave_cluster(old).unwrap();
        let mut twin = join_request(3);
        twin.description.hostname = "n2".to_owned();
        let new = cluster.join(twin).unwrap();
        let error = find_for_removal(&cluster.store, "n2").unwrap_err().to_string();
        assert!(error.contains(&format!("{old} is Down, {new} is ")), "{error}");
        assert_eq!(find_for_removal(&cluster.store, &old.to_string()), Ok(old));
    }
}
