//! Collects the facts from which `mesh_problems` computes the list of problems, and serves `meshctl status` and
//! `meshctl doctor`.
//!
//! Each node reports what only it knows. The leader queries all nodes, and compares their clocks with its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::HeaderMap;
use futures_util::{StreamExt, stream};
use mesh_api::mesh::PeerPath;
use mesh_api::status::{NodePaths, Problem, ProblemKind, Severity, Status, SubjectKind};
use mesh_core::object::{Monitoring, Node, NodeState};
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use mesh_manager::node_clients::NodeClient;
use mesh_problems::{Facts, NodeReport, edges, forecast, summary};
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_rpc::proto::DiagnosticsRequest;

use super::ObserveApi;
use super::gateway_ports::{self, GatewayPort, PortState};
use super::paths::Directory;
use crate::cluster::LocalState;
use crate::cluster::nodes::{NodeError, query};
use crate::error::ApiError;
use crate::http::owner::Owner;
use crate::http::shares::Shares;

/// Maximum size of a node's report in bytes.
const REPORT_MAX: usize = 2 << 20;
/// Maximum number of nodes that are queried concurrently.
const CONCURRENCY: usize = 64;
/// Maximum tolerated difference between a node's clock and the leader's clock.
const SKEW_MAX: Duration = Duration::from_secs(2);
/// A disk is nearly full if less than one part in this many is free.
const DISK_PARTS: u64 = 10;

/// The limit on concurrent cluster-wide checks. It bounds the memory that the nodes' reports occupy.
static CHECKS: LazyLock<Shares> = LazyLock::new(|| Shares::new(8));

/// The effort that a check takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// The nodes report what they already know.
    Passive,
    /// The nodes also send probes to each other, and inspect their settings and connections.
    Active,
}

impl Depth {
    /// Returns the time within which a node must report.
    fn timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Active { 30 } else { 3 })
    }
}

/// Returns this node's report.
pub(crate) async fn local(api: &ObserveApi, depth: Depth) -> Result<NodeReport, ApiError> {
    let mut report = api.backend.report(depth).await?;
    let fault =
        |cause| Problem::new(ProblemKind::NodeFault, Severity::Warning, cause, "meshctl info (on the node)");
    if let LocalState::Pending { error } | LocalState::Error { error } = api.cluster.info().state {
        report.problems.push(fault(error));
    }
    report.problems.extend(api.cluster.manager().ok().and_then(|it| it.alarm()).map(fault));
    if let Some((free, size)) = api.backend.disk_space().filter(|(free, size)| *free < size / DISK_PARTS) {
        let cause =
            format!("only {} MB of the {} MB on meshd's disk are free", free / 1_000_000, size / 1_000_000);
        let next = "meshctl image prune --all (on the node), or enlarge the disk";
        report.problems.push(Problem::new(ProblemKind::DiskFull, Severity::Warning, cause, next));
    }
    if let Some(recorder) = api.backend.traffic()? {
        report.edges = recorder.read(|it| edges::outcomes(it.history, it.now)).await;
    } else {
        let cause = "failing requests are not detected, because meshd runs with --traffic-metrics off";
        let next = "restart meshd without that option";
        report.problems.push(Problem::new(ProblemKind::NodeFault, Severity::Advice, cause, next));
    }
    Ok(NodeReport { clock: now(), lacks_restic: mesh_runtime::restic::program().is_none(), ..report })
}

/// Returns a problem if a node's clock (`theirs`) is more than [`SKEW_MAX`] outside the time from the leader's request
/// to the arrival of the response.
fn skew(theirs: Timestamp, sent: Timestamp, received: Timestamp) -> Option<Problem> {
    let (apart, direction) =
        if theirs > received { (theirs.since(received), "ahead of") } else { (sent.since(theirs), "behind") };
    (apart > SKEW_MAX).then(|| {
        let cause = format!(
            "its clock is {} s {direction} the leader's, but certificates and task restarts depend on the time",
            apart.as_secs()
        );
        Problem::new(ProblemKind::ClockSkew, Severity::Warning, cause, "timedatectl set-ntp true (on all nodes)")
    })
}

async fn fetch(api: &ObserveApi, store: &Store, node: &Node, depth: Depth) -> Result<NodeReport, NodeError> {
    let (request, begun) = (DiagnosticsRequest { is_passive: depth == Depth::Passive }, now());
    let send = |client: NodeClient| async move {
        client.max_decoding_message_size(REPORT_MAX).diagnostics(request).await
    };
    let mut report: NodeReport = query(&*api.cluster, store, node.id, depth.timeout(), send).await?;
    report.problems.splice(..0, skew(report.clock, begun, now()));
    name_peers(store, node, &mut report.paths);
    Ok(report)
}

/// Names the peers in the `paths` that `node` has reported, and adds the missing paths as unknown.
fn name_peers(store: &Store, node: &Node, paths: &mut Vec<PeerPath>) {
    let directory = Directory::of(store);
    let mut unreported: BTreeSet<_> =
        directory.0.iter().filter(|(_, peer)| peer.id != node.id).map(|it| it.0).collect();
    paths.retain(|path| unreported.remove(&path.address));
    paths.extend(
        unreported.into_iter().map(|number| PeerPath { address: number.clone(), ..PeerPath::default() }),
    );
    for path in paths {
        directory.name(path);
    }
}

/// Queries all nodes that are up. Fails unless this manager is part of a quorum.
pub(crate) async fn gather(api: &ObserveApi, depth: Depth) -> Result<Facts, ApiError> {
    let manager = api.cluster.manager()?;
    let store = &manager.read().await?;
    let up = store.nodes().filter(|node| !node.status.state.is_down_or_left());
    let requests: Vec<_> = up
        .map(|node| async move {
            (node.id, fetch(api, store, node, depth).await.map_err(|error| error.to_string()))
        })
        .collect();
    let reports = stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await;
    Ok(Facts {
        reachable_managers: Some(manager.reachable_managers().await),
        store: manager.store(),
        now: now(),
        reports,
        observed: api.backend.monitor().observed_problems(),
    })
}

/// Runs `work`, which takes time in proportion to the size of the cluster, on a blocking thread.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| ApiError::Cluster { message: error.to_string(), retry: true })
}

/// Returns the cluster's incidents and receivers.
pub(super) fn monitoring(store: &Store) -> Monitoring {
    store.cluster().map(|it| it.monitoring.clone()).unwrap_or_default()
}

async fn status(api: &ObserveApi, facts: Facts, depth: Depth) -> Result<Status, ApiError> {
    let (hostname, tracker) = (api.cluster.info().hostname, api.backend.monitor().tracker());
    compute(move || {
        let mut problems = mesh_problems::list(&facts);
        let stacks = summary::stacks(&facts, &problems);
        let mut paths = Vec::new();
        if depth == Depth::Active {
            problems.extend(mesh_problems::missing_health_checks(&facts.store));
            if facts.reachable_managers.is_some() {
                problems.extend(forecast::node_losses(&facts, &mut SystemEntropy));
            }
            paths = all_paths(&facts);
        }
        tracker.date(&mut problems, &monitoring(&facts.store), facts.now);
        Status { cluster: Some(summary::cluster(&facts, &hostname)), stacks, problems, paths }
    })
    .await
}

/// Returns the paths of the nodes that are up, sorted by hostname. Those of a node that did not report are unknown.
fn all_paths(Facts { store, reports, .. }: &Facts) -> Vec<NodePaths> {
    let describe = |(id, report): (_, &Result<NodeReport, _>)| {
        let node = store.node(id).filter(|it| it.status.state != NodeState::Disconnected)?;
        let mut paths = report.as_ref().map(|it| it.paths.clone()).unwrap_or_default();
        name_peers(store, node, &mut paths);
        let (hostname, engine_version) =
            (node.description.hostname.clone(), node.description.engine_version.clone());
        Some(NodePaths { hostname, engine_version, paths })
    };
    let mut all: Vec<_> = reports.iter().map(|(id, report)| (*id, report)).filter_map(describe).collect();
    all.sort_by(|one, other| one.hostname.cmp(&other.hostname));
    all
}

async fn check_cluster(api: &ObserveApi, headers: &HeaderMap, depth: Depth) -> Result<Status, ApiError> {
    let _permit = CHECKS.take(&Owner::of(headers)).await;
    if depth == Depth::Active {
        test_gateway_ports(api).await;
    }
    status(api, gather(api, depth).await?, depth).await
}

/// Tests the ports of the gateways from other nodes, and keeps the results for the following checks.
pub(super) async fn test_gateway_ports(api: &ObserveApi) {
    let Ok(store) = api.cluster.manager().map(|it| it.store()) else { return };
    let ports =
        if store.has_gateway() { gateway_ports::check(&*api.cluster, &store).await } else { Vec::new() };
    api.backend
        .monitor()
        .set_blocked_ports(ports.into_iter().filter_map(|it| blocked_port(&store, it)).collect());
}

fn blocked_port(store: &Store, GatewayPort { node, port, state }: GatewayPort) -> Option<Problem> {
    let PortState::Blocked(reason) = state else { return None };
    let cause = format!("a firewall may block the gateway's port {port}: {reason}");
    let next = format!("allow {port}/tcp in the node's firewall, which only published ports bypass");
    let problem = Problem::new(ProblemKind::Gateway, Severity::Warning, cause, next);
    Some(problem.of(SubjectKind::Node.named(store.hostname(node))))
}

/// Checks this node. A manager without a leader adds what its copy of the cluster state shows.
async fn check_node(api: &ObserveApi, depth: Depth) -> Result<Status, ApiError> {
    let (info, mut report) = (api.cluster.info(), local(api, depth).await?);
    let leaderless = api.cluster.manager().ok().filter(|it| it.peers().leader.is_none()).map(|it| it.store());
    if let Some(store) = leaderless
        && let Some(node) = info.node.and_then(|id| store.node(id))
    {
        name_peers(&store, node, &mut report.paths);
        let reports = BTreeMap::from([(node.id, Ok(report))]);
        let facts = Facts { store, now: now(), reachable_managers: None, reports, observed: Vec::new() };
        return status(api, facts, depth).await;
    }
    let mut problems = mesh_problems::list_local(&info.hostname, &report);
    api.backend.monitor().tracker().date(&mut problems, &Monitoring::default(), now());
    let engine_version = env!("CARGO_PKG_VERSION").to_owned();
    let paths = (depth == Depth::Active).then_some(NodePaths {
        hostname: info.hostname,
        engine_version,
        paths: report.paths,
    });
    Ok(Status { problems, paths: Vec::from_iter(paths), ..Status::default() })
}

/// Handles `GET /mesh/v1/cluster/status`.
///
/// Returns the `Status` of the cluster. The nodes report what they already know, and have 3 seconds to do so.
pub(crate) async fn cluster_status(
    State(api): State<ObserveApi>,
    headers: HeaderMap,
) -> Result<JsonResponse<Status>, ApiError> {
    check_cluster(&api, &headers, Depth::Passive).await.map(JsonResponse)
}

/// Handles `GET /mesh/v1/cluster/diagnostics`.
///
/// Returns the `Status` of the cluster after active tests, which can take 30 seconds. It includes the paths between the
/// nodes, and advice on the loss of each node.
pub(crate) async fn cluster_diagnostics(
    State(api): State<ObserveApi>,
    headers: HeaderMap,
) -> Result<JsonResponse<Status>, ApiError> {
    check_cluster(&api, &headers, Depth::Active).await.map(JsonResponse)
}

/// Handles `GET /mesh/v1/status`.
///
/// Returns a `Status` with the node's own problems. A manager without a leader adds what its copy of the cluster state
/// shows.
pub(crate) async fn node_status(State(api): State<ObserveApi>) -> Result<JsonResponse<Status>, ApiError> {
    check_node(&api, Depth::Passive).await.map(JsonResponse)
}

/// Handles `GET /mesh/v1/diagnostics`.
///
/// Returns the same `Status` as `GET /mesh/v1/status`, after active tests of the node and its paths to other nodes.
pub(crate) async fn node_diagnostics(
    State(api): State<ObserveApi>,
) -> Result<JsonResponse<Status>, ApiError> {
    check_node(&api, Depth::Active).await.map(JsonResponse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_excludes_time_of_request() {
        let at = |seconds: u64| Timestamp(seconds * 1_000_000_000);
        let cause = |theirs| skew(at(theirs), at(100), at(110)).map(|it| it.cause).unwrap_or_default();
        assert_eq!([cause(98), cause(105), cause(112)], ["", "", ""]);
        assert!(cause(97).contains("clock is 3 s behind") && cause(170).contains("clock is 60 s ahead"));
    }
}
