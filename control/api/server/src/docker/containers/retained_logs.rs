//! Finds the logs that the nodes still have of tasks that the task history no longer lists.

use std::time::Duration;

use mesh_manager::node_clients::{NodeClients, RESPONSE_TIMEOUT};
use mesh_model::object::Node;
use mesh_node_service::containers::logs::{Query, RetainedLog};
use mesh_node_service::wire::decode;
use mesh_rpc::proto::Document;
use tokio::time::timeout;

use crate::cluster::nodes::NodeError;

/// Maximum time for a node to list its logs.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a node's list in bytes, which suffices for about 10,000 logs.
const RESPONSE_MAX: usize = 1 << 20;

/// Requests the matching logs of `node`. Fails if the node does not respond, or if it reports a log of another
/// service or a slot that is not alphanumeric.
pub async fn send(query: &Query, clients: &NodeClients, node: &Node) -> Result<Vec<RetainedLog>, NodeError> {
    if node.status.state.is_down_or_left() {
        return Err(NodeError::Down);
    }
    let json = serde_json::to_vec(query).map_err(|_| NodeError::InvalidResponse)?;
    let mut client = clients
        .client(node.id, RESPONSE_TIMEOUT)
        .max_decoding_message_size(RESPONSE_MAX);
    let response = timeout(NODE_TIMEOUT, client.list_logs(Document { json })).await;
    let response = response.map_err(|_| NodeError::TimedOut { limit: NODE_TIMEOUT })?;
    let logs: Vec<RetainedLog> = decode(response.map_err(NodeError::Call)?.get_ref())?;
    let is_valid = |log: &RetainedLog| {
        query.services.contains(&log.service)
            && log.slot.len() <= 32
            && log.slot.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    if logs.iter().all(is_valid) {
        Ok(logs)
    } else {
        Err(NodeError::InvalidResponse)
    }
}
