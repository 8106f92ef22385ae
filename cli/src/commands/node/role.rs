//! The `meshctl node promote` and `meshctl node demote` commands, which change the role of nodes and wait for the
//! change to take effect.

use std::time::Duration;

use clap::Args;
use mesh_api::engine::ErrorCode;
use mesh_api::engine::node::Node;
use mesh_api::mesh::{Object, WatchEvent};
use tokio::time::timeout;

use super::{node_reference, update_spec};
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::watch::watch_until;

/// Maximum time to wait for a role change. A promoted node must renew its certificate, receive the Raft log and become
/// a voter.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Arguments of `meshctl node promote` and `demote`.
#[derive(Debug, Args)]
pub struct RoleArgs {
    /// Node names or IDs, or 'self' for the current node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Exit immediately instead of waiting for the role change to take effect
    #[arg(short, long)]
    detach: bool,
}

/// The role of a node. A promotion first changes the role in the node's spec, and takes effect later, when the node
/// becomes a Raft voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A node that votes in Raft.
    Manager,
    /// A node that does not vote in Raft.
    Worker,
}

impl Role {
    /// Returns the role's name in the API.
    fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }

    /// Parses a role name from the API. Anything other than `manager` is a worker.
    pub fn parse(role: &str) -> Self {
        if role == "manager" {
            Self::Manager
        } else {
            Self::Worker
        }
    }

    /// Returns the node's effective role, which can lag behind the role in its spec.
    fn current(node: &Node) -> Self {
        if node.manager_status.is_some() {
            Self::Manager
        } else {
            Self::Worker
        }
    }

    /// Returns Docker's success message for a change to this role.
    fn confirmation(self, name: &str) -> String {
        match self {
            Self::Manager => format!("Node {name} promoted to a manager in the swarm."),
            Self::Worker => format!("Manager {name} demoted in the swarm."),
        }
    }
}

/// Changes the role of each node in turn. Unless `--detach` is set, waits for each change before starting the next.
pub async fn run(args: &RoleArgs, role: Role, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut failed = false;
    for name in &args.nodes {
        match set_role(name, role, args.detach, client, output).await {
            Ok(()) => {}
            Err(error @ CliError::Unreachable { .. }) => return Err(error),
            Err(error) => {
                output.note(&error.to_string());
                failed = true;
            }
        }
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

async fn set_role(
    name: &str,
    role: Role,
    detach: bool,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let id = node_reference(name, client).await?;
    let before = client
        .node(&id)
        .await
        .map_err(|error| error.or_no_such("node", name))?;
    let in_spec = Role::parse(&before.spec.role) == role;
    if in_spec && Role::current(&before) == role {
        return Ok(output.line(&format!("Node {name} is already a {}.", role.as_str()))?);
    }
    if !in_spec {
        update_spec(&before.id, client, |spec| {
            role.as_str().clone_into(&mut spec.role);
            Ok(())
        })
        .await?;
    }
    if !detach {
        wait_for_role(&before, name, role, client, output).await?;
    }
    Ok(output.line(&role.confirmation(name))?)
}

/// Waits until the node has `role`, and fails after [`TIMEOUT`]. If the node is being promoted but is not ready, prints
/// a note and returns immediately. Ctrl-C ends the process but does not cancel the change.
pub async fn wait_for_role(
    node: &Node,
    name: &str,
    role: Role,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if role == Role::Manager && node.status.state != "ready" {
        output.note(&format!(
            "node {name} is {}; it will become a manager when it is ready again",
            node.status.state
        ));
        return Ok(());
    }
    let own = client.info().await?.swarm.node_id == node.id;
    let (wanted, missed) = match role {
        Role::Manager => ("a manager", "not yet a manager"),
        Role::Worker => ("a worker", "still a manager"),
    };
    output.note(&format!(
        "waiting until {name} is {wanted} (Ctrl-C does not cancel the change)"
    ));
    if let Ok(changed) = timeout(TIMEOUT, watch_role(&node.id, role, own, client)).await {
        return changed;
    }
    Err(CliError::TimedOut {
        what: format!("node {name} is {missed}"),
        seconds: TIMEOUT.as_secs(),
        hint: "check the node's status with `meshctl node ls`, and its meshd log for the cause",
    })
}

/// Watches the node `id` until it has `role`. `own` is `true` if the watched node is the node that meshctl is connected
/// to.
async fn watch_role(id: &str, role: Role, own: bool, client: &Client) -> Result<(), CliError> {
    let on_event = |event: WatchEvent| match node_change(&event, id) {
        Some(NodeChange::Role(current)) if current == role => Ok(Some(())),
        Some(NodeChange::Removed) if role == Role::Manager => Err(CliError::NoSuch {
            kind: "node",
            name: id.to_owned(),
        }),
        // A node that was removed from the cluster is no longer a manager, so stop waiting.
        Some(NodeChange::Removed) => Ok(Some(())),
        Some(NodeChange::Role(_)) | None => Ok(None),
    };
    match watch_until(client, "/mesh/v1/watch?kinds=node", on_event).await {
        // If meshctl is connected to the demoted node itself, the watch request fails once that node is a worker. This
        // error therefore means that the demotion is complete.
        Err(CliError::Daemon {
            code: Some(ErrorCode::NotManager),
            ..
        }) if own && role == Role::Worker => Ok(()),
        outcome => outcome,
    }
}

/// The state of a node as reported by a watch event.
#[derive(Debug, PartialEq, Eq)]
enum NodeChange {
    /// The node exists and has this effective role.
    Role(Role),
    /// The node was removed from the cluster.
    Removed,
}

fn node_change(event: &WatchEvent, id: &str) -> Option<NodeChange> {
    match event {
        WatchEvent::Put {
            object: Object::Node(node),
            ..
        } if node.id == id => Some(NodeChange::Role(Role::current(node))),
        WatchEvent::Delete { id: gone, .. } if gone == id => Some(NodeChange::Removed),
        WatchEvent::Synced { present, .. } if !present.iter().any(|one| one == id) => {
            Some(NodeChange::Removed)
        }
        WatchEvent::Put { .. } | WatchEvent::Delete { .. } | WatchEvent::Synced { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn event(text: &str) -> WatchEvent {
        decode(text.as_bytes()).unwrap()
    }

    #[test]
    fn confirmation_messages_match_docker() {
        assert_eq!(
            Role::Manager.confirmation("n2"),
            "Node n2 promoted to a manager in the swarm."
        );
        assert_eq!(
            Role::Worker.confirmation("n2"),
            "Manager n2 demoted in the swarm."
        );
    }

    #[test]
    fn node_role_change_or_removal_is_detected_from_watch_events() {
        let wanted = event(
            r#"{"Type":"Put","Index":1,"Object":{"Kind":"node","Value":{"ID":"a","Spec":{"Role":"manager"}}}}"#,
        );
        assert_eq!(
            node_change(&wanted, "a"),
            Some(NodeChange::Role(Role::Worker)),
            "the role in the spec must not count until the node is a voter"
        );
        let voting = event(
            r#"{"Type":"Put","Index":1,"Object":{"Kind":"node","Value":{"ID":"a","ManagerStatus":
            {"Reachability":"reachable","Addr":"192.0.2.11:2377"}}}}"#,
        );
        assert_eq!(node_change(&voting, "a"), Some(NodeChange::Role(Role::Manager)));
        assert_eq!(node_change(&voting, "b"), None);
        let there = WatchEvent::Synced {
            index: 1,
            present: vec!["a".to_owned()],
        };
        assert_eq!(
            (node_change(&there, "a"), node_change(&there, "b")),
            (None, Some(NodeChange::Removed))
        );
    }
}
