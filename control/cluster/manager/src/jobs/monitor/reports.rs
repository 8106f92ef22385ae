//! Collects the nodes' reports, for the periodic check and for `meshctl status`, and compares the nodes' clocks with the
//! leader's.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_api::status::{Problem, ProblemKind, Severity};
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_model::time::Timestamp;
use mesh_problems::paths::name_peers;
use mesh_problems::{Depth, NodeReport};
use mesh_rpc::clock::now;
use mesh_rpc::proto::DiagnosticsRequest;

use crate::node_clients::{NodeClient, NodeClients, QueryError, query};

/// Maximum size of a node's report in bytes.
const REPORT_MAX: usize = 2 << 20;
/// Maximum number of nodes that are queried concurrently.
const CONCURRENCY: usize = 64;
/// Maximum tolerated difference between a node's clock and the leader's clock.
const SKEW_MAX: Duration = Duration::from_secs(2);

/// Returns the report of each node that is up, or the reason why it is missing.
pub async fn collect(
    clients: &NodeClients,
    store: &Store,
    depth: Depth,
) -> BTreeMap<NodeId, Result<NodeReport, String>> {
    let up = store.nodes().filter(|node| !node.status.state.is_down_or_left());
    let requests: Vec<_> = up
        .map(|node| async move {
            let report = fetch(clients, store, node, depth).await;
            (node.id, report.map_err(|error| error.to_string()))
        })
        .collect();
    stream::iter(requests)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await
}

async fn fetch(
    clients: &NodeClients,
    store: &Store,
    node: &Node,
    depth: Depth,
) -> Result<NodeReport, QueryError> {
    let request = DiagnosticsRequest {
        is_passive: depth == Depth::Passive,
    };
    let send = |client: NodeClient| async move {
        client
            .max_decoding_message_size(REPORT_MAX)
            .diagnostics(request)
            .await
    };
    let requested_at = now();
    let mut report: NodeReport = query(clients, store, node.id, report_timeout(depth), send).await?;
    report
        .problems
        .splice(..0, skew(report.clock, requested_at, now()));
    name_peers(store, node, &mut report.paths);
    Ok(report)
}

/// Returns the time within which a node must report.
fn report_timeout(depth: Depth) -> Duration {
    match depth {
        Depth::Passive => Duration::from_secs(3),
        Depth::Active => Duration::from_secs(30),
    }
}

/// Returns a problem if a node's clock (`theirs`) is more than [`SKEW_MAX`] outside the time from the leader's request
/// to the arrival of the response.
fn skew(theirs: Timestamp, sent: Timestamp, received: Timestamp) -> Option<Problem> {
    let (apart, direction) = if theirs > received {
        (theirs.since(received), "ahead of")
    } else {
        (sent.since(theirs), "behind")
    };
    (apart > SKEW_MAX).then(|| {
        let cause = format!(
            "its clock is {} s {direction} the leader's, but certificates and task restarts depend on the time",
            apart.as_secs()
        );
        Problem::new(ProblemKind::ClockSkew, Severity::Warning, cause, "timedatectl set-ntp true (on all nodes)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_excludes_time_of_request() {
        let at = |seconds: u64| Timestamp(seconds * 1_000_000_000);
        let cause = |theirs| skew(at(theirs), at(100), at(110)).map_or_default(|it| it.cause);
        assert_eq!([cause(98), cause(105), cause(112)], ["", "", ""]);
        assert!(cause(97).contains("clock is 3 s behind") && cause(170).contains("clock is 60 s ahead"));
    }
}
