//! The diagnostics of `meshctl doctor`.
//!
//! Each node checks its own network paths. The leader collects the results from all nodes and compares their clocks
//! with its own. `meshctl` prints each finding after the name of the node or node pair.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use mesh_api::mesh::{Diagnostics, PathRoute, PeerPath};
use mesh_core::encryption::{Stage, is_public};
use mesh_core::label_findings::LabelFindings;
use mesh_core::object::Task;
use mesh_core::object::{Node, NodeDescription, NodeState};
use mesh_core::policy;
use mesh_core::port::Protocol;
use mesh_core::store::Store;
use mesh_dataplane::PathStatuses;
use mesh_policy::Label;
use mesh_rpc::clock::now;
use tokio::time::timeout;

use super::ObserveApi;
use super::nodes::{Cluster, Nodes};
use super::paths::{self, Directory};
use crate::cluster::LocalState;
use crate::cluster::nodes::NodeError;
use crate::error::ApiError;
use crate::http::response::{json_lines, line};

/// Maximum time for a node to return its diagnostics.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes allowed per cluster node in a diagnostics response. A response describes the network path to every other node,
/// so its size grows with the cluster. The size limit is `RESPONSE_BYTES_PER_NODE * (nodes + 128)`. Adding 128 leaves
/// space for the responding node to report its own problems.
const RESPONSE_BYTES_PER_NODE: usize = 1024;

/// Maximum number of nodes that are queried concurrently.
const CONCURRENCY: usize = 32;

/// Maximum tolerated difference between a node's clock and the leader's clock. A larger difference is reported as a
/// problem. The measured difference includes the time that the node's response takes to arrive.
const SKEW_MAX: Duration = Duration::from_secs(2);

/// The problem that is reported when a peer node is marked down and does not respond to probes. It replaces all other
/// problems with the network path to that peer, such as those about individual ports.
const PEER_UNREACHABLE: &str = "the peer is down and does not respond to probes";
/// The problem that is reported for a network path whose peer is marked down but still responds to probes.
const PEER_DOWN_BUT_REACHABLE: &str = "the peer is marked down but responds to probes: its meshd is not running, or cannot reach a manager \
     on 2377/tcp";
/// The advice for a node that has a relayed path.
const RELAYED: &str = "a manager relays traffic to some peers, which is slower and stops without the managers; for a \
     direct path, both nodes need a common IP version; if they have one, allow or forward 7946/udp to one of them";

/// Builds the diagnostics of this node, which has applied `stage`. `vxlan` holds the results of the VXLAN checks, or is
/// `None` if they did not run.
pub fn report(
    node: String,
    stage: Stage,
    vxlan: Option<PathStatuses>,
    sessions: &mesh_agent::helpers::encryption::Sessions,
) -> Diagnostics {
    let unchecked = (vxlan.is_none() && !stage.encrypts())
        .then(|| "cannot check network paths: this node uses IPsec, or its network is not set up".to_owned());
    let affected = if stage.encrypts() { "tasks" } else { "tasks on encrypted networks" };
    let failure =
        sessions.as_ref().err().map(|reason| format!("{affected} cannot reach other nodes: {reason}"));
    let paths = paths::describe(stage, &vxlan.unwrap_or_default(), sessions);
    let relayed = paths.iter().any(|path| path.route == PathRoute::Relayed).then(|| RELAYED.to_owned());
    Diagnostics {
        node,
        engine_version: env!("CARGO_PKG_VERSION").to_owned(),
        clock: now().0,
        advice: unchecked.into_iter().chain(relayed).collect(),
        problems: Vec::from_iter(failure),
        paths,
    }
}

/// Names the peers in the `paths` that `node` has reported. Unless `node` is down, adds the missing paths as unknown.
fn complete_paths(directory: &Directory<'_>, node: &Node, paths: &mut Vec<PeerPath>) {
    if !node.status.state.is_down_or_left() {
        let reported: BTreeSet<_> = paths.iter().map(|path| path.address.clone()).collect();
        let missing =
            directory.0.iter().filter(|(number, peer)| peer.id != node.id && !reported.contains(*number));
        paths.extend(missing.map(|(number, _)| PeerPath { address: number.clone(), ..PeerPath::default() }));
    }
    for path in paths {
        if !directory.name(path).is_some_and(|peer| peer.status.state.is_down_or_left()) {
            continue;
        }
        if path.round_trip != 0 {
            path.problems = vec![PEER_DOWN_BUT_REACHABLE.to_owned()];
        } else if !path.problems.is_empty() {
            path.problems = vec![PEER_UNREACHABLE.to_owned()];
        }
    }
}

/// Returns a problem description if a live node has not reached the encryption setting in the cluster's spec.
fn unfinished_switch(store: &Store) -> Option<String> {
    let wanted = if store.wants_encryption() { Stage::On } else { Stage::Off };
    let status = mesh_convert::encryption::show(store);
    (store.encryption() != wanted || !status.waiting.is_empty()).then(|| {
        let summary =
            format!("turning encryption {} has not finished (stage {})", wanted.name(), status.stage);
        [vec![summary], status.waiting].concat().join("; ")
    })
}

/// Returns a warning if `node` is behind NAT and a service relies on `mesh.allow` to keep tasks from a published port.
fn unguarded_nat(store: &Store, node: &Node) -> Option<String> {
    let address = node.status.nat_addr?;
    let mut published = store.services().filter(|service| !service.endpoint.ports.is_empty());
    let service = published
        .find(|it| policy::of_service(it, policy::default_mode(store), &[Label::Allow]).is_some())?;
    Some(format!(
        "the node is behind NAT at {address}; if its router forwards published ports from another address, tasks \
         can bypass mesh.allow there; restrict services such as {} with mesh.clients",
        service.spec.name
    ))
}

/// Returns a warning if `node` advertises a public address and a service publishes a port to all clients.
fn open_to_internet(store: &Store, node: &Node) -> Option<String> {
    let address = Some(node.status.addr).filter(|address| is_public(*address))?;
    let service = store.services().find(|service| {
        let (labels, mut ports) = (service.spec.labels.parsed(), service.endpoint.ports.iter());
        (labels.audit || labels.rules(Label::Clients).is_none())
            && ports.any(|it| !labels.is_loopback_only(it.published.get(), it.protocol == Protocol::Udp))
    })?;
    Some(format!(
        "{address} is a public address, and published ports such as those of {} bypass the host's firewall; \
         restrict private services with mesh.clients",
        service.spec.name
    ))
}

/// Returns a warning if `node` exchanges plaintext task traffic on a public address.
fn public_plaintext(store: &Store, node: &Node) -> Option<String> {
    let address = node.status.data_path_addr;
    (is_public(address) && !store.wants_encryption()).then(|| {
        format!(
            "{address} is a public address, and traffic between nodes is neither encrypted nor authenticated; run \
             `meshctl swarm update --encryption on`"
        )
    })
}

/// Collects the diagnostics of all nodes that have not left the cluster, sorted by host name. A node that is down or
/// does not respond is listed with that problem.
async fn gather(cluster: impl Cluster) -> Vec<Diagnostics> {
    let mut nodes: Vec<_> = cluster
        .store()
        .nodes()
        .filter(|node| node.status.state != NodeState::Disconnected)
        .cloned()
        .collect();
    nodes.sort_by_key(|node| node.description.hostname.clone());
    let requests: Vec<_> = nodes.iter().map(|node| check_node(&cluster, node)).collect();
    let mut reports: Vec<Diagnostics> = stream::iter(requests).buffered(CONCURRENCY).collect().await;
    let store = cluster.store();
    let directory = Directory::of(&store);
    for (node, report) in nodes.iter().zip(&mut reports) {
        complete_paths(&directory, node, &mut report.paths);
        report.advice.extend(public_plaintext(&store, node));
        report.advice.extend(unguarded_nat(&store, node));
        report.advice.extend(open_to_internet(&store, node));
    }
    // The remaining findings belong to no single node, so the first report lists them.
    if let Some(report) = reports.first_mut() {
        report.problems.extend(unfinished_switch(&store));
        let blocked = store.blocked_volumes().into_iter();
        report.problems.extend(blocked.map(|(name, obstacle)| store.describe_obstacle(name, obstacle)));
        report.advice.extend(store.volumes().filter_map(|volume| store.split_volume_warning(volume)));
        let pinned =
            |task: &Task| Some(format!("task {}: {}", task.slot_name(), store.describe_directory_pin(task)?));
        report.problems.extend(store.tasks().filter_map(|task| pinned(task)));
        report.problems.extend(LabelFindings::of(&store).invalid);
        report.problems.extend(mesh_core::routes::no_gateway_warning(&store).map(str::to_owned));
        report.problems.extend(certificate_problems(&store));
    }
    reports
}

fn certificate_problems(store: &Store) -> impl Iterator<Item = String> {
    mesh_core::certificates::statuses(store, now()).filter_map(|(host, status)| {
        let (problem, state, issuer) = (status.problem?, status.state, status.issuer);
        let expiry = status.not_after.map_or_else(|| "-".to_owned(), mesh_convert::time_text);
        Some(format!("certificate {host} is {state} (issuer {issuer}, expiry {expiry}): {problem}"))
    })
}

async fn check_node(cluster: &impl Cluster, node: &Node) -> Diagnostics {
    let timed_out = |_| Err(NodeError::TimedOut { limit: NODE_TIMEOUT });
    let mut report = match timeout(NODE_TIMEOUT, fetch(cluster, node)).await.unwrap_or_else(timed_out) {
        Ok(mut report) => {
            report.problems.extend(skew(report.clock, now().0));
            report.problems.extend(
                (node.status.state == NodeState::Unknown)
                    .then(|| format!("the node is not ready: {}", node.status.message)),
            );
            report
        }
        Err(reason) => {
            Diagnostics { problems: vec![format!("not checked: {reason}")], ..Diagnostics::default() }
        }
    };
    let NodeDescription { hostname, engine_version, versions, .. } = &node.description;
    let version = cluster.store().cluster_version();
    if versions.max > version {
        report.advice.push(format!(
            "meshd supports cluster version {}, but the cluster still runs at version {version}; run `meshctl \
             swarm upgrade finalize` when all nodes are upgraded",
            versions.max
        ));
    }
    Diagnostics { node: hostname.clone(), engine_version: engine_version.clone(), ..report }
}

async fn fetch(cluster: &impl Cluster, node: &Node) -> Result<Diagnostics, NodeError> {
    if node.status.state.is_down_or_left() {
        return Err(NodeError::Down);
    }
    let response = cluster
        .diagnostics(node.id, RESPONSE_BYTES_PER_NODE * (cluster.store().nodes().count() + 128))
        .await?;
    serde_json::from_slice(&response).map_err(|_| NodeError::InvalidResponse)
}

/// Returns a problem description if a node's clock (`theirs`) differs from the leader's (`ours`) by more than
/// `SKEW_MAX`. Both times are in nanoseconds.
fn skew(theirs: u64, ours: u64) -> Option<String> {
    let (apart, direction) =
        (Duration::from_nanos(theirs.abs_diff(ours)), if theirs > ours { "ahead of" } else { "behind" });
    (apart > SKEW_MAX).then(|| {
        format!(
            "clock is {} s {direction} the leader's: run NTP, because certificates and task restarts depend on \
             the time",
            apart.as_secs()
        )
    })
}

/// Handles `GET /mesh/v1/diagnostics`.
///
/// Checks the node and its network paths to the other nodes. The response is one line of JSON that holds a
/// `Diagnostics` object.
pub(crate) async fn of_node(State(api): State<ObserveApi>) -> Result<Response, ApiError> {
    Ok(json_lines(Body::from(line(&local(&api).await?))))
}

/// Runs this node's diagnostics.
pub(crate) async fn local(api: &ObserveApi) -> Result<Diagnostics, ApiError> {
    let mut report = api.backend.diagnostics().await?;
    if let LocalState::Pending { error } | LocalState::Error { error } = api.cluster.info().state {
        report.problems.push(error);
    }
    Ok(report)
}

/// Handles `GET /mesh/v1/cluster/diagnostics`.
///
/// Checks all nodes and the network paths between them. The response has one line of JSON per node, each holding a
/// `Diagnostics` object.
pub(crate) async fn of_cluster(State(api): State<ObserveApi>) -> Result<Response, ApiError> {
    let lines: Vec<_> = gather(Nodes::of(&api)?).await.iter().map(line).collect();
    Ok(json_lines(Body::from(lines.concat())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_over_two_seconds_is_reported() {
        let finding = |theirs: u64| skew(theirs * 1_000_000_000, 100_000_000_000).unwrap_or_default();
        assert_eq!([finding(98), finding(102)], ["", ""]);
        assert!(
            finding(97).starts_with("clock is 3 s behind") && finding(160).starts_with("clock is 60 s ahead")
        );
    }
}
