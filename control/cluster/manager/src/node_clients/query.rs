//! Requests a JSON document from a node.

use std::time::Duration;

use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_rpc::proto::Document;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Response, Status};

use super::{CallFailure, NodeClient, NodeClients, RESPONSE_TIMEOUT};

/// The reason why a node has not supplied a document. No message contains text from the node.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("the node is down")]
    Down,
    #[error("its meshd is not connected to the leader")]
    NotConnected,
    #[error("the node did not respond within {} s", limit.as_secs())]
    TimedOut { limit: Duration },
    #[error("the node sent an invalid response")]
    InvalidResponse,
    #[error("{}", .0.summary())]
    Call(CallFailure),
}

/// Makes the call `send` to `node`, and decodes the JSON response. Fails if the node is down or not connected, if the
/// call fails, or if it takes longer than `limit`.
pub async fn query<T: DeserializeOwned, F: Future<Output = Result<Response<Document>, Status>>>(
    clients: &NodeClients,
    store: &Store,
    node: NodeId,
    limit: Duration,
    send: impl FnOnce(NodeClient) -> F,
) -> Result<T, QueryError> {
    if store
        .node(node)
        .is_none_or(|node| node.status.state.is_down_or_left())
    {
        return Err(QueryError::Down);
    }
    if !clients.is_connected(node) {
        return Err(QueryError::NotConnected);
    }
    let response = timeout(limit, send(clients.client(node, RESPONSE_TIMEOUT)))
        .await
        .map_err(|_| QueryError::TimedOut { limit })?
        .map_err(|status| QueryError::Call(CallFailure(status)))?;
    serde_json::from_slice(&response.get_ref().json).map_err(|_| QueryError::InvalidResponse)
}
