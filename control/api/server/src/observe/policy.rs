//! The endpoint behind `meshctl policy ls`.

use std::collections::BTreeMap;

use axum::Json as JsonResponse;
use axum::extract::State;
use futures_util::{StreamExt, stream};
use mesh_api::policy::{PolicyReport, PolicyRule};
use mesh_core::features::policy::{self, default_mode};
use mesh_core::store::Store;
use mesh_dataplane::policy::{PolicyCount, Verdict};
use mesh_manager::node_clients::RESPONSE_TIMEOUT;
use mesh_model::id::NodeId;
use mesh_node_service::wire::decode;
use mesh_policy::{Label, Policy};
use mesh_rpc::proto::Done;

use crate::cluster::ClusterApi;
use crate::cluster::nodes::NodeError;
use crate::error::ApiError;

/// Maximum number of nodes that are queried concurrently.
const CONCURRENCY: usize = 32;

/// Handles `GET /mesh/v1/policy`.
///
/// Returns the network policy rules as a `PolicyReport`. Each rule's count is the sum over all nodes.
pub async fn list(State(api): State<ClusterApi>) -> Result<JsonResponse<PolicyReport>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let default = default_mode(&store);
    let mut policies: Vec<_> = store
        .services()
        .filter_map(|it| {
            mesh_core::features::rehearsal::confine(&store, it, policy::of_service(it, default, &Label::ALL))
        })
        .collect();
    policies.sort_by(|one, other| one.service.cmp(&other.service));
    let nodes = store.nodes().filter(|_| !policies.is_empty());
    let requests: Vec<_> = nodes.map(|node| counts_of(&api, &store, node.id)).collect();
    let (mut totals, mut warnings) = (BTreeMap::<_, u64>::new(), Vec::new());
    let responses = stream::iter(requests)
        .buffered(CONCURRENCY)
        .collect::<Vec<_>>()
        .await;
    for (node, response) in store.nodes().zip(responses) {
        for PolicyCount {
            service,
            label,
            verdict,
            count,
        } in response.unwrap_or_else(|error| {
            warnings.push(format!(
                "the counts of node {} are missing: {error}",
                store.hostname(node.id)
            ));
            Vec::new()
        }) {
            let total = totals.entry((service, label, verdict)).or_default();
            *total = total.saturating_add(count);
        }
    }
    let rules = policies.iter().flat_map(|policy| rows(policy, &totals)).collect();
    Ok(JsonResponse(PolicyReport {
        default: default.to_string(),
        rules,
        warnings,
    }))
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
            count: totals
                .get(&(policy.service.clone(), list.label, verdict))
                .copied()
                .unwrap_or(0),
        };
        rows.extend(
            list.rules
                .iter()
                .map(|rule| row(rule.to_string(), "allow", Verdict::Allowed(rule.clone()))),
        );
        let (action, verdict) = if list.audit {
            ("audit", Verdict::Audited)
        } else {
            ("deny", Verdict::Denied)
        };
        rows.push(row(String::new(), action, verdict));
    }
    rows
}

async fn counts_of(api: &ClusterApi, store: &Store, node: NodeId) -> Result<Vec<PolicyCount>, NodeError> {
    let mut client = api.cluster.node_client(store, node, RESPONSE_TIMEOUT)?;
    Ok(decode(
        client
            .policy_counts(Done {})
            .await
            .map_err(NodeError::Call)?
            .get_ref(),
    )?)
}
