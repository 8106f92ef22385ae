//! Verifies that a new node works.

use std::time::Duration;

use mesh_api::engine::node::Node;
use mesh_api::status::Status;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Maximum time for a node to be admitted, and again to become ready.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Time for which a problem with a network path can be due to a node that does not know the new node yet.
const PATH_SETTLING_TIME: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a joining daemon has been admitted, and returns its node ID.
pub async fn node_id(daemon: &Client) -> Result<String, CliError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let state = daemon.info().await?.swarm;
        if !state.node_id.is_empty() {
            return Ok(state.node_id);
        }
        if Instant::now() > deadline {
            return Err(timed_out(format!(
                "the machine is {} ({})",
                state.local_node_state, state.error
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the cluster lists the node as ready, and as reachable if it is a manager.
pub async fn wait(cluster: &Client, id: &str) -> Result<Node, CliError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let node = cluster.node(id).await?;
        let is_reachable = node
            .manager_status
            .as_ref()
            .is_some_and(|it| it.reachability == "reachable");
        let state = match node.status.state.as_str() {
            "ready" if is_reachable || node.spec.role != "manager" => return Ok(node),
            "ready" => "not a reachable manager".to_owned(),
            other => format!("{other} ({})", node.status.message),
        };
        if Instant::now() > deadline {
            return Err(timed_out(format!(
                "node {} is {state}",
                node.description.hostname
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn timed_out(what: String) -> CliError {
    let hint = "run `systemctl status meshd` and `meshctl info` on the machine";
    CliError::TimedOut {
        what,
        seconds: TIMEOUT.as_secs(),
        hint,
    }
}

/// Prints the problems of the network paths from the new node to all other nodes. The port test has covered only one
/// manager.
pub async fn warn_about_paths(daemon: &Client, output: &mut Output) {
    let deadline = Instant::now() + PATH_SETTLING_TIME;
    let problems = loop {
        let problems = match daemon.http().get("/mesh/v1/diagnostics").await {
            Ok(status) => path_problems(&status),
            Err(error) => vec![format!("cannot check the paths to the other nodes: {error}")],
        };
        if problems.is_empty() || Instant::now() > deadline {
            break problems;
        }
        sleep(POLL_INTERVAL).await;
    };
    for problem in problems {
        output.note(&format!("WARNING: {problem}; see `meshctl doctor`"));
    }
}

fn path_problems(status: &Status) -> Vec<String> {
    let mut problems = Vec::new();
    for path in status.paths.iter().flat_map(|node| &node.paths) {
        problems.extend(
            path.problems
                .iter()
                .map(|it| format!("path to {}: {it}", path.describe_peer())),
        );
    }
    problems
}

pub fn describe(node: &Node) -> String {
    format!(
        "Node {} ({}) is a ready {} at {}.",
        node.description.hostname, node.id, node.spec.role, node.status.addr
    )
}
