//! Finds the logs that the nodes still have of tasks that the task history no longer lists.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::id::{ServiceId, TaskId};
use mesh_core::object::Node;
use mesh_core::time::Timestamp;
use mesh_manager::node_clients::{NodeClients, RESPONSE_TIMEOUT};
use mesh_rpc::proto::Document;
use mesh_runtime::logs::TaskLog;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::cluster::nodes::{NodeError, decode};

/// Maximum time for a node to list its logs.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a node's list in bytes, which suffices for about 10,000 logs.
const RESPONSE_MAX: usize = 1 << 20;

/// Maximum time by which a file's modification time can precede the record that was written to it.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// The request for the logs of `services` that can have records since the time `since`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Query {
    pub services: BTreeSet<ServiceId>,
    /// Nanoseconds since the Unix epoch.
    pub since: u64,
}

/// A log that a node reports to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedLog {
    pub task: TaskId,
    pub service: ServiceId,
    /// The slot in the task's name.
    pub slot: String,
}

impl Query {
    /// Selects the matching logs of this node.
    pub fn select(&self, logs: Vec<TaskLog>) -> Vec<RetainedLog> {
        logs.into_iter()
            .filter(|log| {
                self.services.contains(&log.service) && log.changed + CLOCK_MARGIN >= Timestamp(self.since)
            })
            .map(|TaskLog { task, service, slot, .. }| RetainedLog { task, service, slot })
            .collect()
    }

    /// Requests the matching logs of `node`. Fails if the node does not respond, or if it reports a log of another
    /// service or a slot that is not alphanumeric.
    pub async fn send(&self, clients: &NodeClients, node: &Node) -> Result<Vec<RetainedLog>, NodeError> {
        if node.status.state.is_down_or_left() {
            return Err(NodeError::Down);
        }
        let json = serde_json::to_vec(self).map_err(|_| NodeError::InvalidResponse)?;
        let mut client = clients.client(node.id, RESPONSE_TIMEOUT).max_decoding_message_size(RESPONSE_MAX);
        let response = timeout(NODE_TIMEOUT, client.list_logs(Document { json })).await;
        let response = response.map_err(|_| NodeError::TimedOut { limit: NODE_TIMEOUT })?;
        let logs: Vec<RetainedLog> = decode(response.map_err(NodeError::Call)?.get_ref())?;
        let is_valid = |log: &RetainedLog| {
            self.services.contains(&log.service)
                && log.slot.len() <= 32
                && log.slot.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        if logs.iter().all(is_valid) { Ok(logs) } else { Err(NodeError::InvalidResponse) }
    }
}
