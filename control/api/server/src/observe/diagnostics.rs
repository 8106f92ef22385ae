//! Collects the facts from which `mesh_problems` computes the list of problems, and serves `meshctl status` and
//! `meshctl doctor`.
//!
//! Each node reports what only it knows. The leader queries all nodes ([`reports`]).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::HeaderMap;
use mesh_api::status::{NodePaths, Problem, Status};
use mesh_core::store::Store;
use mesh_manager::jobs::monitor::{gateway_ports, monitoring, reports};
use mesh_model::object::Monitoring;
use mesh_node_service::diagnostics::local;
use mesh_problems::Depth;
use mesh_problems::paths::name_peers;
use mesh_problems::{Facts, NodeReport, forecast, summary};
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_shares::Owner;
use mesh_shares::Shares;

use super::ObserveApi;
use crate::error::ApiError;

/// The limit on concurrent cluster-wide checks. It bounds the memory that the nodes' reports occupy.
static CHECKS: LazyLock<Shares> = LazyLock::new(|| Shares::new(8));

/// Queries all nodes that are up. Fails unless this manager is part of a quorum.
pub(crate) async fn gather(api: &ObserveApi, depth: Depth) -> Result<Facts, ApiError> {
    let manager = api.cluster.manager()?;
    let store = manager.read().await?;
    let clients = api.cluster.node_clients().unwrap_or_default();
    let reports = reports::collect(&clients, &store, depth).await;
    let reachable_managers = Some(manager.reachable_managers().await);
    let store = manager.store();
    Ok(Facts {
        observed: observed_problems(api, &store),
        reachable_managers,
        store,
        now: now(),
        reports,
    })
}

/// Returns the problems that this manager has observed itself. `store` is its copy of the cluster state.
fn observed_problems(api: &ObserveApi, store: &Store) -> Vec<Problem> {
    let hostname = api.cluster.info().hostname;
    let alarm = api.cluster.manager().ok().and_then(|it| it.alarm());
    api.backend
        .monitor()
        .observed_problems(&hostname, store, alarm.as_deref())
}

/// Runs `work`, which takes time in proportion to the size of the cluster, on a blocking thread.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| ApiError::Cluster {
        message: error.to_string(),
        retry: true,
    })
}

async fn status(api: &ObserveApi, facts: Facts, depth: Depth) -> Result<Status, ApiError> {
    let hostname = api.cluster.info().hostname;
    let monitor = api.backend.monitor();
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
        monitor.date(&mut problems, &monitoring(&facts.store), facts.now);
        Status {
            cluster: Some(summary::cluster(&facts, &hostname)),
            stacks,
            problems,
            paths,
        }
    })
    .await
}

/// Returns the paths of the nodes that are up, sorted by hostname. Those of a node that did not report are unknown.
fn all_paths(Facts { store, reports, .. }: &Facts) -> Vec<NodePaths> {
    let describe = |(id, report): (_, &Result<NodeReport, _>)| {
        let node = store.node(id).filter(|it| !it.status.state.is_down_or_left())?;
        let mut paths = report.as_ref().map_or_default(|it| it.paths.clone());
        name_peers(store, node, &mut paths);
        let hostname = node.description.hostname.clone();
        let engine_version = node.description.engine_version.clone();
        Some(NodePaths {
            hostname,
            engine_version,
            paths,
        })
    };
    let mut all: Vec<_> = reports
        .iter()
        .map(|(id, report)| (*id, report))
        .filter_map(describe)
        .collect();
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
async fn test_gateway_ports(api: &ObserveApi) {
    let Ok(store) = api.cluster.manager().map(|it| it.store()) else {
        return;
    };
    let clients = api.cluster.node_clients().unwrap_or_default();
    let blocked = gateway_ports::find_blocked(&clients, api.cluster.info().node, &store).await;
    api.backend.monitor().set_blocked_ports(blocked);
}

/// Checks this node. A manager without a leader adds what its copy of the cluster state shows.
async fn check_node(api: &ObserveApi, depth: Depth) -> Result<Status, ApiError> {
    let info = api.cluster.info();
    let mut report = local(&*api.backend, depth).await?;
    let leaderless = api
        .cluster
        .manager()
        .ok()
        .filter(|it| it.peers().leader.is_none())
        .map(|it| it.store());
    if let Some(store) = leaderless
        && let Some(node) = info.node.and_then(|id| store.node(id))
    {
        name_peers(&store, node, &mut report.paths);
        let reports = BTreeMap::from([(node.id, Ok(report))]);
        let facts = Facts {
            observed: observed_problems(api, &store),
            store,
            now: now(),
            reachable_managers: None,
            reports,
        };
        return status(api, facts, depth).await;
    }
    let mut problems = mesh_problems::list_local(&info.hostname, &report);
    api.backend
        .monitor()
        .date(&mut problems, &Monitoring::default(), now());
    let engine_version = env!("CARGO_PKG_VERSION").to_owned();
    let paths = (depth == Depth::Active).then_some(NodePaths {
        hostname: info.hostname,
        engine_version,
        paths: report.paths,
    });
    Ok(Status {
        problems,
        paths: Vec::from_iter(paths),
        ..Status::default()
    })
}

/// Handles `GET /mesh/v1/cluster/status`.
///
/// Returns the `Status` of the cluster. The nodes report what they already know, and have 3 seconds to do so.
pub(crate) async fn cluster_status(
    State(api): State<ObserveApi>,
    headers: HeaderMap,
) -> Result<JsonResponse<Status>, ApiError> {
    check_cluster(&api, &headers, Depth::Passive)
        .await
        .map(JsonResponse)
}

/// Handles `GET /mesh/v1/cluster/diagnostics`.
///
/// Returns the `Status` of the cluster after active tests, which can take 30 seconds. It includes the paths between the
/// nodes, and advice on the loss of each node.
pub(crate) async fn cluster_diagnostics(
    State(api): State<ObserveApi>,
    headers: HeaderMap,
) -> Result<JsonResponse<Status>, ApiError> {
    check_cluster(&api, &headers, Depth::Active)
        .await
        .map(JsonResponse)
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
