//! The endpoint behind `meshctl policy ls`, and the part of `meshctl explain` that runs on the node of a task.

use std::collections::BTreeMap;
use std::net::IpAddr;

use axum::Json as JsonResponse;
use axum::extract::State;
use futures_util::{StreamExt, stream};
use mesh_api::policy::{PolicyReport, PolicyRule};
use mesh_core::id::NodeId;
use mesh_core::policy::{self, default_mode};
use mesh_core::port::Protocol;
use mesh_core::store::Store;
use mesh_dataplane::policy::{Connection, PolicyCount, Verdict};
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_policy::{Label, Policy};
use mesh_rpc::proto::Done;
use mesh_runtime::task::ExistingTask;
use mesh_runtime::{netns, sockets};
use serde::{Deserialize, Serialize};

use super::ObserveApi;
use crate::cluster::ClusterApi;
use crate::cluster::nodes::{NodeError, decode};
use crate::error::{ApiError, conflict};

/// Maximum number of nodes that are queried concurrently.
const CONCURRENCY: usize = 32;
/// Maximum number of listening sockets that a node reports for one task.
const LISTENERS_MAX: usize = 256;

/// Handles `GET /mesh/v1/policy`.
///
/// Returns the network policy rules as a `PolicyReport`. Each rule's count is the sum over all nodes.
pub async fn list(State(api): State<ClusterApi>) -> Result<JsonResponse<PolicyReport>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let default = default_mode(&store);
    let mut policies: Vec<_> =
        store.services().filter_map(|service| policy::of_service(service, default, &Label::ALL)).collect();
    policies.sort_by(|one, other| one.service.cmp(&other.service));
    let nodes = store.nodes().filter(|_| !policies.is_empty());
    let requests: Vec<_> = nodes.map(|node| counts_of(&api, &store, node.id)).collect();
    let (mut totals, mut warnings) = (BTreeMap::<_, u64>::new(), Vec::new());
    let responses = stream::iter(requests).buffered(CONCURRENCY).collect::<Vec<_>>().await;
    for (node, response) in store.nodes().zip(responses) {
        for PolicyCount { service, label, verdict, count } in response.unwrap_or_else(|error| {
            warnings.push(format!("the counts of node {} are missing: {error}", store.hostname(node.id)));
            Vec::new()
        }) {
            let total = totals.entry((service, label, verdict)).or_default();
            *total = total.saturating_add(count);
        }
    }
    let rules = policies.iter().flat_map(|policy| rows(policy, &totals)).collect();
    Ok(JsonResponse(PolicyReport { default: default.to_string(), rules, warnings }))
}

/// Returns one row per rule of `policy`, plus one row per policy label for the traffic that matches none of its rules.
fn rows(policy: &Policy, totals: &BTreeMap<(String, Label, Verdict), u64>) -> Vec<PolicyRule> {
    let mut rows = Vec::new();
    for list in &policy.lists {
        let row = |rule: String, action: &str, verdict| PolicyRule {
            service: policy.service.clone(),
            label: list.label.key().to_owned(),
            rule,
            action: action.to_owned(),
            count: totals.get(&(policy.service.clone(), list.label, verdict)).copied().unwrap_or(0),
        };
        rows.extend(
            list.rules.iter().map(|rule| row(rule.to_string(), "allow", Verdict::Allowed(rule.clone()))),
        );
        let (action, verdict) =
            if list.audit { ("audit", Verdict::Audited) } else { ("deny", Verdict::Denied) };
        rows.push(row(String::new(), action, verdict));
    }
    rows
}

async fn counts_of(api: &ClusterApi, store: &Store, node: NodeId) -> Result<Vec<PolicyCount>, NodeError> {
    let mut client = api.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
    Ok(decode(client.policy_counts(Done {}).await.map_err(NodeError::Call)?.get_ref())?)
}

/// A node's results of checking a hypothetical connection to or from a local task.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeFindings {
    /// The verdict of each network policy label that applies, such as `mesh.allow`, in the order of evaluation.
    pub verdicts: Vec<(Label, Verdict)>,
    /// The addresses and ports on which the task listens with the connection's protocol.
    pub listeners: Vec<(IpAddr, u16)>,
    /// Whether the listen queues of all sockets on the connection's port are full.
    pub is_queue_full: bool,
    /// Number of times that any listen queue of the task has overflowed, if it could be read.
    pub overflows: Option<u64>,
    /// Whether the connection's endpoint has an IPv6 address.
    pub has_ipv6: bool,
}

/// Checks `connection` against the network policy in this node's eBPF programs, and lists the listening sockets of the
/// local `task`. If `connection.endpoint` is 0, as for a task without networks, the endpoint is looked up by
/// the task's network namespace.
pub async fn check(
    api: &ObserveApi,
    task: &ExistingTask,
    mut connection: Connection,
) -> Result<NodeFindings, ApiError> {
    let dataplane = api.backend.dataplane()?;
    if connection.endpoint == 0 {
        connection.endpoint = dataplane.endpoint_in(&task.prepared.netns).unwrap_or(0);
    }
    let failed = |error: std::io::Error| conflict(format!("cannot check the connection: {error}; try again"));
    let verdicts = dataplane.policy_verdicts(&connection).map_err(failed)?;
    let protocol = if connection.udp { Protocol::Udp } else { Protocol::Tcp };
    let read = move || Ok((sockets::listeners_of(protocol), sockets::listen_overflows()));
    let (mut listeners, overflows) = netns::run_in(&task.prepared.netns, read).await.map_err(failed)?;
    let is_queue_full = listeners.iter().filter(|it| it.port == connection.port).all(|it| it.is_full);
    listeners.sort_by_key(|listener| (listener.port != connection.port, listener.port));
    let listeners =
        listeners.iter().take(LISTENERS_MAX).map(|listener| (listener.address, listener.port)).collect();
    let has_ipv6 =
        dataplane.applied_state().is_some_and(|state| state.ipv6_address(connection.endpoint).is_some());
    Ok(NodeFindings { verdicts, listeners, is_queue_full, overflows, has_ipv6 })
}
