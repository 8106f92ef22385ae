//! Selects the logs that this node still has of a service's tasks, including those that the task history no longer lists.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::id::{ServiceId, TaskId};
use mesh_model::time::Timestamp;
use mesh_runtime::logs::TaskLog;
use serde::{Deserialize, Serialize};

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
            .map(
                |TaskLog {
                     task, service, slot, ..
                 }| RetainedLog { task, service, slot },
            )
            .collect()
    }
}
