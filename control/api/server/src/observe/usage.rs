//! Measures the CPU, memory and disk usage of the nodes and of one service's tasks.

use std::sync::LazyLock;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use futures_util::future::join_all;
use mesh_api::map::{ClusterUsage, NodeUsage, TaskUsage, Utilization};
use mesh_core::command::Refusal;
use mesh_core::id::{NodeId, TaskId};
use mesh_core::object::TaskState;
use mesh_rpc::proto::Document;
use mesh_runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::traffic::NODE_TIMEOUT;
use crate::cluster::ClusterApi;
use crate::cluster::nodes::{NodeError, decode};
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::owner::Owner;
use crate::http::shares::Shares;

/// Time over which the CPU usage is averaged.
const PERIOD: Duration = Duration::from_millis(500);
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
    let (store, _permit) =
        (api.cluster.manager()?.read().await?, MEASUREMENTS.take(&Owner::of(&headers)).await);
    let service = Some(params.text("service")).filter(|name| !name.is_empty());
    let service =
        service.map(|name| store.find_service(name)).transpose().map_err(Refusal::from)?.map(|it| it.id);
    let query = async |node: NodeId| {
        let tasks = store
            .node_tasks(node)
            .filter(|it| Some(it.service) == service && it.status.state == TaskState::Running);
        let tasks: Vec<_> = tasks.map(|task| task.id.to_string()).take(TASKS_MAX).collect();
        let request = Document { json: serde_json::to_vec(&tasks).unwrap_or_default() };
        let mut client = api.cluster.node_client(&store, node, NODE_TIMEOUT).map_err(|_| NodeError::Down)?;
        let response = timeout(NODE_TIMEOUT, client.resources(request)).await;
        let response = response.map_err(|_| NodeError::TimedOut { limit: NODE_TIMEOUT })?;
        let mut usage: NodeUsage = decode(response.map_err(NodeError::Call)?.get_ref())?;
        usage.tasks.retain(|task| tasks.contains(&task.id));
        Ok::<_, NodeError>(NodeUsage { node: store.hostname(node), ..usage })
    };
    let (nodes, mut all): (Vec<_>, _) =
        (store.nodes().map(|node| node.id).collect(), ClusterUsage::default());
    for (node, result) in nodes.iter().zip(join_all(nodes.iter().map(|node| query(*node))).await) {
        match result {
            Ok(usage) => all.nodes.push(usage),
            Err(reason) => {
                all.warnings.push(format!("cannot measure node {}: {reason}", store.hostname(*node)));
            }
        }
    }
    Ok(Json(all))
}

/// Measures this node and the given tasks. `disk` holds the free and the total bytes.
pub(crate) async fn local(runtime: &dyn Runtime, disk: Option<(u64, u64)>, tasks: Vec<String>) -> NodeUsage {
    let before = cpu_ticks();
    let (tasks, ()) = tokio::join!(join_all(tasks.into_iter().map(|id| of_task(runtime, id))), sleep(PERIOD));
    let cpu =
        before.zip(cpu_ticks()).map(|(old, new)| (new.0.saturating_sub(old.0), new.1.saturating_sub(old.1)));
    let [cpu, memory, disk] = [cpu, memory_bytes(), disk].map(|pair| {
        let (free, capacity) = pair.unwrap_or_default();
        Utilization { used: capacity.saturating_sub(free), capacity }
    });
    NodeUsage { node: String::new(), cpu, memory, disk, tasks: tasks.into_iter().flatten().collect() }
}

async fn of_task(runtime: &dyn Runtime, id: String) -> Option<TaskUsage> {
    let task: TaskId = id.parse().ok()?;
    let before = runtime.usage(&task).await.ok()?;
    sleep(PERIOD).await;
    let after = runtime.usage(&task).await.ok()?;
    let cache =
        ["total_inactive_file", "inactive_file"].iter().find_map(|name| after.memory.parts.get(*name));
    Some(TaskUsage {
        id,
        cpus: after
            .cpu
            .total
            .saturating_sub(before.cpu.total)
            .div_duration_f64(after.time.since(before.time).max(PERIOD)),
        memory: Utilization {
            used: after.memory.bytes.saturating_sub(*cache.unwrap_or(&0)),
            capacity: after.memory.limit,
        },
        disk_bytes: after.disks.iter().map(|disk| disk.read + disk.written).sum(),
    })
}

/// Returns the numbers that follow `key` on its line of the file `path` (proc(5)).
fn numbers(path: &str, key: &str) -> Option<Vec<u64>> {
    let text = std::fs::read_to_string(path).ok()?;
    Some(
        text.lines()
            .find_map(|line| line.strip_prefix(key))?
            .split_whitespace()
            .flat_map(str::parse)
            .collect(),
    )
}

/// Returns the idle and the total time of all CPUs. The idle time includes waiting for I/O.
fn cpu_ticks() -> Option<(u64, u64)> {
    let ticks = numbers("/proc/stat", "cpu ")?;
    Some((ticks.get(3..5)?.iter().sum(), ticks.iter().take(8).sum()))
}

/// Returns the available and the total memory.
fn memory_bytes() -> Option<(u64, u64)> {
    let bytes = |key| Some(numbers("/proc/meminfo", key)?.first()? << 10);
    bytes("MemAvailable:").zip(bytes("MemTotal:"))
}
