//! Measures the CPU, memory and disk usage of the nodes and of one service's tasks.

use std::sync::LazyLock;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use futures_util::future::join_all;
use mesh_api::map::{ClusterUsage, NodeUsage};
use mesh_core::command::Refusal;
use mesh_model::id::NodeId;
use mesh_model::object::TaskState;
use mesh_node_service::wire::decode;
use mesh_rpc::proto::Document;
use mesh_shares::Owner;
use mesh_shares::Shares;
use tokio::time::timeout;

use super::traffic::NODE_TIMEOUT;
use crate::cluster::ClusterApi;
use crate::cluster::nodes::NodeError;
use crate::error::ApiError;
use crate::http::extract::Params;

/// Maximum number of tasks that one node measures for one request.
const TASKS_MAX: usize = 50;
/// Limits the concurrent measurements. They are slow, so they must not share the permits of other queries.
static MEASUREMENTS: LazyLock<Shares> = LazyLock::new(|| Shares::new(8));

/// Handles `GET /mesh/v1/usage`.
///
/// Measures the CPU, memory and disk usage of the nodes for half a second, and returns a `ClusterUsage`.
///
/// - `service`: also measures the tasks of the service with this name or ID, up to 50 on each node.
pub(crate) async fn of_cluster(
    State(api): State<ClusterApi>,
    headers: HeaderMap,
    params: Params,
) -> Result<Json<ClusterUsage>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let _permit = MEASUREMENTS.take(&Owner::of(&headers)).await;
    let service = Some(params.text("service")).filter(|name| !name.is_empty());
    let service = service
        .map(|name| store.find_service(name))
        .transpose()
        .map_err(Refusal::from)?
        .map(|it| it.id);
    let query = async |node: NodeId| {
        let tasks = store
            .node_tasks(node)
            .filter(|it| Some(it.service) == service && it.status.state == TaskState::Running);
        let tasks: Vec<_> = tasks.map(|task| task.id.to_string()).take(TASKS_MAX).collect();
        let request = Document {
            json: serde_json::to_vec(&tasks).unwrap_or_default(),
        };
        let mut client = api
            .cluster
            .node_client(&store, node, NODE_TIMEOUT)
            .map_err(|_| NodeError::Down)?;
        let response = timeout(NODE_TIMEOUT, client.resources(request)).await;
        let response = response.map_err(|_| NodeError::TimedOut { limit: NODE_TIMEOUT })?;
        let mut usage: NodeUsage = decode(response.map_err(NodeError::Call)?.get_ref())?;
        usage.tasks.retain(|task| tasks.contains(&task.id));
        Ok::<_, NodeError>(NodeUsage {
            node: store.hostname(node),
            ..usage
        })
    };
    let nodes: Vec<_> = store.nodes().map(|node| node.id).collect();
    let mut all = ClusterUsage::default();
    for (node, result) in nodes
        .iter()
        .zip(join_all(nodes.iter().map(|node| query(*node))).await)
    {
        match result {
            Ok(usage) => all.nodes.push(usage),
            Err(reason) => {
                all.warnings
                    .push(format!("cannot measure node {}: {reason}", store.hostname(*node)));
            }
        }
    }
    Ok(Json(all))
}
