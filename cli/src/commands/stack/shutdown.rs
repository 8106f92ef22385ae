//! Waits for the tasks of removed or stopped services to end.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::mesh::{Object, WatchEvent};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::watch::watch_until;

/// Waits until all tasks of the `services` with these IDs have ended. Warns of the tasks on nodes that are down, instead
/// of waiting for them.
pub async fn wait_for_tasks(
    services: &[String],
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut tasks = ActiveTasks {
        services: services.iter().map(String::as_str).collect(),
        ..ActiveTasks::default()
    };
    let down = watch_until(client, "/mesh/v1/watch?kinds=node,task", |event| {
        tasks.apply(event);
        Ok(tasks.only_on_down_nodes())
    })
    .await?;
    for node in down {
        output.note(&format!(
            "WARNING: node {node} is down; its tasks may run until it reconnects"
        ));
    }
    Ok(())
}

/// Tracks, from watch events, which tasks of a set of services have not ended yet.
#[derive(Default)]
struct ActiveTasks<'a> {
    services: BTreeSet<&'a str>,
    /// The node's ID for each task's ID.
    tasks: BTreeMap<String, String>,
    /// The host name for the ID of each node that is down.
    down_nodes: BTreeMap<String, String>,
    /// Whether the watch has delivered its initial snapshot.
    synced: bool,
}

impl ActiveTasks<'_> {
    /// Returns the host names of the tasks' nodes if they are all down. The set is empty if all tasks have ended.
    fn only_on_down_nodes(&self) -> Option<BTreeSet<String>> {
        if !self.synced {
            return None;
        }
        let nodes = self.tasks.values();
        nodes.map(|id| self.down_nodes.get(id).cloned()).collect()
    }

    fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Put {
                object: Object::Task(task),
                ..
            } => {
                let has_ended = matches!(
                    task.status.state.as_str(),
                    "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
                );
                if has_ended {
                    self.tasks.remove(&task.id);
                } else if self.services.contains(task.service_id.as_str()) {
                    self.tasks.insert(task.id, task.node_id);
                }
            }
            WatchEvent::Put {
                object: Object::Node(node),
                ..
            } => {
                if node.status.state == "down" {
                    self.down_nodes.insert(node.id, node.description.hostname);
                } else {
                    self.down_nodes.remove(&node.id);
                }
            }
            WatchEvent::Put { .. } => {}
            WatchEvent::Delete { id, .. } => {
                self.tasks.remove(&id);
            }
            WatchEvent::Synced { present, .. } => {
                self.tasks.retain(|id, _| present.contains(id));
                self.synced = true;
            }
        }
    }
}
