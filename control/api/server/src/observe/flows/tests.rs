//! Tests how network flows are collected from nodes that send invalid or no responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::Flow;
use mesh_core::store::Store;
use mesh_core::testing::VirtualCluster;
use mesh_model::id::NodeId;
use mesh_node_service::network::flows::query::{FlowMode, FlowQuery};
use mesh_node_service::network::flows::{FLOW_MAX, warning};
use mesh_rpc::proto::FlowsRequest;

use super::cluster::{WARNINGS_MAX, gather, merge};
use crate::cluster::nodes::NodeError;
use crate::observe::nodes::{Cluster, Flows};

fn query(mode: FlowMode) -> FlowQuery {
    FlowQuery::new(Filters::default(), mode, Some(3)).unwrap()
}

/// A fake one-node cluster. Its node responds to every request for flows with the result of `respond`.
struct OneNode {
    store: Store,
    respond: fn() -> Result<Flows, NodeError>,
    deposed: Arc<AtomicBool>,
}

impl OneNode {
    fn new(respond: fn() -> Result<Flows, NodeError>) -> Self {
        let mut cluster = VirtualCluster::new(1, 1);
        cluster.run_for(Duration::from_secs(1));
        Self {
            store: cluster.store.clone(),
            respond,
            deposed: Arc::default(),
        }
    }

    async fn list(self) -> Vec<Flow> {
        gather(self, query(FlowMode::Tracked { rtt: false }))
            .unwrap()
            .collect()
            .await
    }
}

impl Cluster for OneNode {
    fn store(&self) -> Store {
        self.store.clone()
    }

    fn is_local_leader(&self) -> bool {
        !self.deposed.load(Ordering::Relaxed)
    }

    async fn flows(&self, _: NodeId, _: FlowsRequest) -> Result<Flows, NodeError> {
        (self.respond)()
    }
}

fn endless(service: &str) -> Flows {
    stream::repeat(Flow {
        service: service.to_owned(),
        node: "other".to_owned(),
        ..Flow::default()
    })
    .map(Ok)
    .boxed()
}

#[tokio::test(start_paused = true)]
async fn flow_query_warns_if_node_response_is_missing_or_invalid() {
    let silent = OneNode::new(|| Ok(stream::pending().boxed())).list().await;
    assert_eq!(
        silent[0].warning,
        "flows are missing: the node did not respond within 10 s"
    );
    let long = OneNode::new(|| Ok(endless(&"x".repeat(FLOW_MAX)))).list().await;
    assert_eq!(
        long[0].warning,
        "flows are missing: the node sent an invalid response"
    );
    assert_eq!(OneNode::new(|| Ok(endless("\u{1b}[31m"))).list().await, long);
    let many = OneNode::new(|| Ok(endless("web"))).list().await;
    assert_eq!(
        (&many[0].node, &many[3 + WARNINGS_MAX..]),
        (&long[0].node, &long[..])
    );
}

#[tokio::test(start_paused = true)]
async fn flow_stream_warns_once_per_outage_and_ends_on_leader_change() {
    let cluster = OneNode::new(|| Err(NodeError::ConnectionLost));
    let deposed = Arc::clone(&cluster.deposed);
    let events = gather(cluster, query(FlowMode::Follow)).unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    deposed.store(true, Ordering::Relaxed);
    let warnings: Vec<_> = events.map(|flow| flow.warning).collect().await;
    assert_eq!(
        warnings,
        [
            "flows are missing: the connection to the node was lost",
            "flow stream ended because the leader changed"
        ]
    );
}

#[test]
fn merged_lists_are_sorted_by_time_or_state() {
    let event = |time: &str| Flow {
        event: "new".to_owned(),
        time: time.to_owned(),
        ..Flow::default()
    };
    let [first, second, third] = ["00:01Z", "00:01.5Z", "00:01.55Z"].map(event);
    let gap = warning("gap".to_owned());
    let lists = vec![
        vec![third.clone(), gap.clone()],
        vec![first.clone(), second.clone()],
    ];
    assert_eq!(merge(lists), [first, second, third, gap]);
    let [open, closed] = ["replied", "closing"].map(|state| Flow {
        state: state.to_owned(),
        ..Flow::default()
    });
    assert_eq!(
        merge(vec![vec![closed.clone()], vec![open.clone()]]),
        [open, closed]
    );
}

#[test]
fn restarts_of_several_nodes_are_one_warning() {
    let restart = |node: &str, time: &str| Flow {
        node: node.to_owned(),
        time: time.to_owned(),
        ..warning(time.to_owned())
    };
    let lists = vec![vec![restart("n1", "00:02Z")], vec![restart("n2", "00:01Z")]];
    assert_eq!(merge(lists), [restart("n1, n2", "00:02Z")]);
}
