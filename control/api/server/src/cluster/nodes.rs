//! Looks up other nodes and interprets their responses, which are not trusted.

use std::time::Duration;

use mesh_core::store::{LookupError, Store, pick_one};
use mesh_manager::node_clients::{self, CallFailure, NodeClient, QueryError};
use mesh_model::id::NodeId;
use mesh_model::object::{Node, NodeState, ObjectKind};
use mesh_node_service::ServiceError;
use mesh_rpc::proto::Document;
use serde::de::DeserializeOwned;
use tonic::{Response, Status};

use super::ClusterBackend;
use crate::error::ApiError;

/// The reason why a node's part of a cluster-wide response is missing.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{}", QueryError::Down)]
    Down,
    #[error("{}", QueryError::NotConnected)]
    NotConnected,
    #[error("{}", QueryError::TimedOut { limit: *limit })]
    TimedOut { limit: Duration },
    #[error("{}", QueryError::InvalidResponse)]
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
    #[error("{}", CallFailure(.0.clone()).summary())]
    Call(Status),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<QueryError> for NodeError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Down => Self::Down,
            QueryError::NotConnected => Self::NotConnected,
            QueryError::TimedOut { limit } => Self::TimedOut { limit },
            QueryError::InvalidResponse => Self::InvalidResponse,
            QueryError::Call(CallFailure(status)) => Self::Call(status),
        }
    }
}

impl From<ServiceError> for NodeError {
    fn from(error: ServiceError) -> Self {
        Self::Api(error.into())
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
    Ok(node_clients::query(&clients, store, node, limit, send).await?)
}

/// Finds the node to remove. Unlike [`Store::find_node`], fails if a node that has left has the same host name.
pub fn find_for_removal(store: &Store, reference: &str) -> Result<NodeId, LookupError> {
    let named = store
        .nodes()
        .map(AsRef::as_ref)
        .filter(|node: &&Node| node.description.hostname == reference);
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
