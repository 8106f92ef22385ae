//! Forms a lab's cluster by running the same `meshctl` commands as a user would.

use std::io::{self, Write};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::LabError;
use crate::layout::{Layout, NodeName};
use crate::node_state::NodeState;
use crate::site::{SiteKind, ipv6_address};
use crate::state::{LabState, NodeRecord};

/// Timeout for every node to be listed as `Ready` with its configured role (manager or worker).
const READY_DEADLINE: Duration = Duration::from_mins(1);

/// The `node ls` format that [`first_unready_reason`] parses.
const COLUMNS: &str = "{{.Hostname}} {{.Status}} {{.ManagerStatus}}";

/// Initializes the cluster on the first node, joins the other nodes and waits until all are ready. Managers join one at
/// a time, because Raft applies one membership change at a time. Workers join concurrently.
///
/// `encryption` is the value for `swarm init --encryption`, if any.
pub fn create(
    layout: &Layout,
    state: &LabState,
    encryption: Option<&str>,
    mut progress: impl FnMut(&str),
) -> Result<(), LabError> {
    let Some((first, rest)) = state.nodes.split_first() else {
        return Ok(());
    };
    progress(&format!("{}: swarm init", first.name));
    let advertise = first.advertise_flag();
    let mut init = vec!["swarm", "init", "--ipv6", "on"];
    init.extend(advertise.as_deref());
    init.extend(encryption.into_iter().flat_map(|value| ["--encryption", value]));
    meshctl(layout, first.name, &init)?;
    let (managers, workers): (Vec<_>, Vec<_>) = rest.iter().partition(|record| record.manager);
    for record in managers {
        progress(&format!("{}: joining the swarm as a manager", record.name));
        join(layout, first.name, record)?;
    }
    for record in &workers {
        progress(&format!("{}: joining the swarm as a worker", record.name));
    }
    thread::scope(|scope| {
        let joins: Vec<_> = workers
            .iter()
            .map(|record| scope.spawn(|| join(layout, first.name, record)))
            .collect();
        joins.into_iter().try_for_each(|join| {
            join.join().map_err(|_| LabError::Thread {
                path: layout.socket(first.name),
            })?
        })
    })?;
    let wanted: Vec<&NodeRecord> = state.nodes.iter().collect();
    wait_ready(layout, first.name, &wanted)
}

/// Joins a new node to the cluster and waits until it is ready. Tries to join through each running node in turn. If
/// every attempt fails, returns the first error.
pub fn add_node(layout: &Layout, state: &LabState, record: &NodeRecord) -> Result<(), LabError> {
    let running = |other: &&NodeRecord| other.state() == NodeState::Running;
    let mut others: Vec<_> = state.nodes.iter().filter(running).collect();
    // Try the nodes that were created as managers first. They are the most likely to issue a join token, and their
    // errors are the most informative.
    others.sort_by_key(|other| !other.manager);
    let mut refused = None;
    for other in others {
        match join(layout, other.name, record) {
            Ok(()) => return wait_ready(layout, other.name, &[record]),
            Err(error) => refused = refused.or(Some(error)),
        }
    }
    let no_running_node = || LabError::Step {
        step: format!("{}: swarm join", record.name),
        message: "no other node of the lab is running".to_owned(),
    };
    Err(refused.unwrap_or_else(no_running_node))
}

/// Joins the node that `record` describes to the cluster, as a manager if `record.manager` is set and otherwise as a
/// worker. The manager `through` supplies the join token and receives the join request.
fn join(layout: &Layout, through: NodeName, record: &NodeRecord) -> Result<(), LabError> {
    let role = if record.manager { "manager" } else { "worker" };
    let token = meshctl(layout, through, &["swarm", "join-token", "-q", role])?;
    let to = match record.site {
        Some(site) if site.kind == SiteKind::Ipv6 => format!("[{}]:2377", ipv6_address(through.address())),
        _ => format!("{}:2377", through.address()),
    };
    let advertise = record.advertise_flag();
    let mut join = vec!["swarm", "join", "--token", "-", &to];
    join.extend(advertise.as_deref());
    meshctl_with_input(layout, record.name, &join, &token).map(|_| ())
}

/// Waits until `node ls` shows each of `nodes` as `Ready` with its configured role. Runs `node ls` on `observer` and on
/// every manager in `nodes`. Fails after [`READY_DEADLINE`].
fn wait_ready(layout: &Layout, observer: NodeName, nodes: &[&NodeRecord]) -> Result<(), LabError> {
    let deadline = Instant::now() + READY_DEADLINE;
    let managers = nodes
        .iter()
        .filter(|record| record.manager)
        .map(|record| record.name);
    for manager in std::iter::once(observer).chain(managers.filter(|name| *name != observer)) {
        loop {
            let reason = match meshctl(layout, manager, &["node", "ls", "--format", COLUMNS]) {
                Ok(listing) => first_unready_reason(&listing, nodes),
                Err(error) => Some(error.to_string()),
            };
            let Some(message) = reason else { break };
            if Instant::now() > deadline {
                return Err(LabError::Step {
                    step: format!("{manager}: node ls"),
                    message,
                });
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(())
}

/// Checks that each of `nodes` is `Ready` and has its configured role. `listing` is the output of `node ls`, formatted
/// with the template [`COLUMNS`]. Returns a message about the first node that fails the check, or `None` if all pass.
fn first_unready_reason(listing: &str, nodes: &[&NodeRecord]) -> Option<String> {
    nodes.iter().find_map(|record| {
        let name = record.name.to_string();
        let listed = listing.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let mut same = listed.filter(|columns| columns.first() == Some(&name.as_str()));
        let is_ready = |columns: Vec<&str>| {
            let manager = columns
                .get(2)
                .is_some_and(|status| ["Leader", "Reachable"].contains(status));
            columns.get(1) == Some(&"Ready") && manager == record.manager
        };
        let role = if record.manager { "manager" } else { "worker" };
        (!same.any(is_ready)).then(|| format!("{name} is not a ready {role} yet"))
    })
}

/// Runs `meshctl` against a node's socket and returns its standard output. If the command fails, the error contains its
/// standard error.
fn meshctl(layout: &Layout, node: NodeName, arguments: &[&str]) -> Result<String, LabError> {
    meshctl_with_input(layout, node, arguments, "")
}

/// Runs `meshctl` against a node's socket with `input` as its standard input, and returns its standard output. If the
/// command fails, the error contains its standard error.
///
/// `input` must fit into the smallest pipe buffer (4 KiB), because it is written before the command starts.
fn meshctl_with_input(
    layout: &Layout,
    node: NodeName,
    arguments: &[&str],
    input: &str,
) -> Result<String, LabError> {
    let own = std::env::current_exe().map_err(LabError::file("find", "/proc/self/exe"))?;
    let socket = format!("unix://{}", layout.socket(node).display());
    let run = || {
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(input.as_bytes())?;
        drop(writer);
        Command::new(&own)
            .args(["-H", &socket])
            .args(arguments)
            .stdin(reader)
            .output()
    };
    let output = run().map_err(LabError::file("run", &own))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(LabError::Step {
        step: format!(
            "{node}: {}",
            arguments
                .first()
                .zip(arguments.get(1))
                .map_or(String::new(), |(a, b)| format!("{a} {b}"))
        ),
        message: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u8, manager: bool) -> NodeRecord {
        let name = NodeName::numbered(number).unwrap();
        NodeRecord::new(name, manager, None)
    }

    #[test]
    fn readiness_check_requires_ready_status_and_correct_role() {
        let (one, two, three) = (record(1, true), record(2, true), record(3, false));
        let wanted = [&one, &two, &three];
        let listing = |two: &str, three: &str| format!("n1 Ready Leader\n{two}\n{three}\n");
        assert_eq!(
            first_unready_reason(&listing("n2 Ready Reachable", "n3 Ready "), &wanted),
            None
        );
        let lacking = [
            ("n2 Ready Unreachable", "n3 Ready ", "n2"),
            ("n2 Ready ", "n3 Ready ", "n2"),
            ("n2 Down Reachable", "n3 Ready ", "n2"),
            ("n2 Ready Reachable", "n3 Down ", "n3"),
            ("n2 Ready Reachable", "n3 Ready Reachable", "n3"),
            ("n2 Ready Reachable", "n33 Ready ", "n3"),
        ];
        for (second, third, node) in lacking {
            let message_text = first_unready_reason(&listing(second, third), &wanted).expect(second);
            assert!(
                message_text.starts_with(&format!("{node} ")),
                "{second}, {third}: {message_text}"
            );
        }
    }

    #[test]
    fn readiness_check_ignores_stale_entry_of_rejoined_node() {
        let two = record(2, true);
        assert_eq!(
            first_unready_reason("n2 Down \nn2 Ready Reachable", &[&two]),
            None
        );
        assert!(first_unready_reason("n2 Down Unreachable", &[&two]).is_some());
    }
}
