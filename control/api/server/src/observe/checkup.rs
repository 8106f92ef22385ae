//! What is wrong with nodes and between them. Each node checks its own paths; the manager that leads asks all, and compares
//! their clocks with its own.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_api::mesh::{Checkup, PeerPath};
use mesh_core::object::{Node, NodeState};
use mesh_dataplane::{PathStatus, PathStatuses};
use mesh_rpc::clock::now;
use tokio::time::timeout;

use crate::observe::nodes::Cluster;

/// How long a node may take.
const PATIENCE: Duration = Duration::from_secs(30);

/// Bytes of its answer, for each node that there is; its own problems may take sixteen times as many.
const ANSWER_MAX: usize = 1024;

/// Nodes that are asked at the same time.
const AT_ONCE: usize = 32;

/// How far clocks may be apart, the way of an answer included.
const SKEW_MAX: Duration = Duration::from_secs(2);

/// What is said of the path to a node that is down, in place of its ports: when it does not answer, and when it does.
const GONE: &str = "that node is down and does not answer";
const SILENT: &str =
    "that node is down, yet it answers: its meshd does not run, or reaches no manager at 2377/tcp";

/// The checkup of this node, from its paths and from whether it has a session with those that it encrypts for.
pub fn of_node(
    node: String,
    paths: Option<PathStatuses>,
    sessions: &Result<BTreeMap<Ipv4Addr, bool>, String>,
) -> Checkup {
    let unchecked = paths
        .is_none()
        .then(|| "its paths cannot be checked: its network is not made, or it uses IPsec".to_owned());
    let unencrypted =
        sessions.as_ref().err().map(|reason| format!("its encrypted networks reach no other node: {reason}"));
    let show =
        |(peer, status)| path(peer, &status, sessions.as_ref().ok().and_then(|all| all.get(&peer).copied()));
    Checkup {
        node,
        clock: now().0,
        advice: Vec::from_iter(unchecked),
        problems: Vec::from_iter(unencrypted),
        paths: paths.into_iter().flatten().map(show).collect(),
    }
}

fn path(peer: Ipv4Addr, status: &PathStatus, encrypted: Option<bool>) -> PeerPath {
    let keyless = (encrypted == Some(false)).then(|| {
        "nothing of encrypted networks comes back: 7946/udp is closed, or one has not heard of the other's key"
            .to_owned()
    });
    PeerPath {
        address: peer.to_string(),
        peer: String::new(),
        mtu: status.mtu.unwrap_or(0),
        round_trip: status.round_trip.map_or(0, |time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)),
        encrypted,
        problems: status.faults.iter().map(ToString::to_string).chain(keyless).collect(),
    }
}

/// The checkups of all nodes that have not left, by name. One that does not answer has that as its problem.
pub async fn gather(cluster: impl Cluster) -> Vec<Checkup> {
    let mut nodes: Vec<_> = cluster
        .store()
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected)
        .cloned()
        .collect();
    nodes.sort_by_key(|node| node.description.hostname.clone());
    // A machine that has joined anew has the address of its old entry.
    let (away, there): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.status.state.is_away());
    let by_address: BTreeMap<_, _> =
        away.into_iter().chain(there).map(|node| (node.status.data_path_addr.to_string(), node)).collect();
    let asked: Vec<_> = nodes.iter().map(|node| of_other(&cluster, node)).collect();
    let mut checkups: Vec<Checkup> = stream::iter(asked).buffered(AT_ONCE).collect().await;
    for path in checkups.iter_mut().flat_map(|checkup| &mut checkup.paths) {
        let Some(peer) = by_address.get(&path.address) else { continue };
        path.peer.clone_from(&peer.description.hostname);
        if peer.status.state.is_away() {
            path.problems = vec![if path.round_trip == 0 { GONE } else { SILENT }.to_owned()];
        }
    }
    checkups
}

async fn of_other(cluster: &impl Cluster, node: &Node) -> Checkup {
    let silent = |_| Err(format!("it has not answered within {} s", PATIENCE.as_secs()));
    let checkup = match timeout(PATIENCE, ask(cluster, node)).await.unwrap_or_else(silent) {
        Ok(mut checkup) => {
            checkup.problems.extend(skew(checkup.clock, now().0));
            checkup.problems.extend(
                (node.status.state == NodeState::Unknown)
                    .then(|| format!("it is not ready: {}", node.status.message)),
            );
            checkup
        }
        Err(reason) => Checkup { problems: vec![format!("not checked: {reason}")], ..Checkup::default() },
    };
    Checkup { node: node.description.hostname.clone(), ..checkup }
}

async fn ask(cluster: &impl Cluster, node: &Node) -> Result<Checkup, String> {
    if node.status.state.is_away() {
        return Err("it is down".to_owned());
    }
    let answer = cluster.checkup(node.id, ANSWER_MAX * (cluster.store().nodes().count() + 16)).await?;
    serde_json::from_slice(&answer).map_err(|_| "its answer is not what was asked for".to_owned())
}

/// What is wrong with a node's clock, both in nanoseconds.
fn skew(theirs: u64, ours: u64) -> Option<String> {
    let (apart, way) =
        (Duration::from_nanos(theirs.abs_diff(ours)), if theirs > ours { "ahead of" } else { "behind" });
    (apart > SKEW_MAX).then(|| {
        format!(
            "its clock is {} s {way} the leader's: certificates and restarts go by it, so run NTP",
            apart.as_secs()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_a_problem_from_two_seconds_either_way() {
        let told = |theirs: u64| skew(theirs * 1_000_000_000, 100_000_000_000).unwrap_or_default();
        assert_eq!([told(98), told(102)], ["", ""]);
        assert!(
            told(97).starts_with("its clock is 3 s behind")
                && told(160).starts_with("its clock is 60 s ahead")
        );
    }
}
