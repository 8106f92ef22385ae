//! Tests how network flows are collected from the nodes: filtering, rate limits, and nodes that send invalid or no
//! responses.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_api::engine::filter::{FilterError, Filters};
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::store::Store;
use mesh_core::testing::VirtualCluster;
use mesh_core::time::Timestamp;
use mesh_dataplane::{FlowEvent, FlowKind, FlowPath, FlowProtocol, FlowRecord};
use mesh_rpc::proto::FlowsRequest;
use tokio::sync::broadcast;

use super::cluster::{FLOW_MAX, WARNINGS_MAX, gather, merge};
use super::node::{EVENTS_MAX, Follower, FollowerItem};
use super::query::{FlowMode, FlowQuery};
use crate::cluster::nodes::NodeError;
use crate::observe::nodes::{Cluster, Flows};

fn query(text: &str, follow: bool) -> Result<FlowQuery, FilterError> {
    let mut filters = Filters::default();
    for (name, value) in text.split(' ').filter_map(|filter| filter.split_once('=')) {
        filters.add(name, value);
    }
    FlowQuery::new(filters, if follow { FlowMode::Follow } else { FlowMode::Tracked { rtt: false } }, Some(3))
}

fn record() -> FlowRecord {
    let path = FlowPath {
        protocol: FlowProtocol::Tcp,
        kind: FlowKind::Published,
        network: None,
        client: "192.0.2.200:40000".parse().unwrap(),
        frontend: "192.0.2.11:8080".parse().unwrap(),
        backend: "10.0.0.3:80".parse().unwrap(),
        endpoint: 1,
        service: Some("web".to_owned()),
        task: None,
        caller: Some("app".to_owned()),
        caller_task: None,
        ingress_node: None,
    };
    FlowRecord { at: 0, event: FlowEvent::New, path, figures: None, label: None }
}

#[test]
fn flow_is_selected_only_if_it_matches_every_filter() {
    let wants = |text| query(text, true).map(|query| query.wants_event(&record())).ok();
    for text in [
        "",
        "service=app",
        "caller=app target=web",
        "service=web service=db",
        "port=80 address=192.0.2.200",
        "event=new protocol=tcp",
    ] {
        assert_eq!(wants(text), Some(true), "{text}");
    }
    for text in [
        "caller=web",
        "target=app",
        "service=web kind=vip",
        "service=db",
        "port=81",
        "address=192.0.2.20",
        "event=closed",
        "reason=no-backend",
    ] {
        assert_eq!(wants(text), Some(false), "{text}");
    }
    for text in
        ["colour=red", "port=http", "address=web", "protocol=sctp", "state=closing", "reason=bad-luck"]
    {
        assert_eq!(wants(text), None, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn flow_events_over_rate_limit_are_reported_as_lost() {
    let (records, receiver) = broadcast::channel(2048);
    let mut follower = Follower::new(receiver, Weak::new(), query("", true).unwrap()).await;
    for _ in 0..EVENTS_MAX + 2000 {
        records.send(record()).unwrap();
    }
    for _ in 0..EVENTS_MAX {
        assert_eq!(follower.next().await, Some(FollowerItem::Event(record())));
    }
    assert_eq!(follower.next().await, Some(FollowerItem::Lost(2000)));
    records.send(record()).unwrap();
    assert_eq!(follower.next().await, Some(FollowerItem::Event(record())));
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
        Self { store: cluster.store.clone(), respond, deposed: Arc::default() }
    }

    async fn list(self) -> Vec<Flow> {
        gather(self, query("", false).unwrap()).unwrap().collect().await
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
    stream::repeat(Flow { service: service.to_owned(), node: "other".to_owned(), ..Flow::default() })
        .map(Ok)
        .boxed()
}

#[tokio::test(start_paused = true)]
async fn flow_query_warns_if_node_response_is_missing_or_invalid() {
    let silent = OneNode::new(|| Ok(stream::pending().boxed())).list().await;
    assert_eq!(silent[0].warning, "flows are missing: the node did not respond within 10 s");
    let long = OneNode::new(|| Ok(endless(&"x".repeat(FLOW_MAX)))).list().await;
    assert_eq!(long[0].warning, "flows are missing: the node sent an invalid response");
    assert_eq!(OneNode::new(|| Ok(endless("\u{1b}[31m"))).list().await, long);
    let many = OneNode::new(|| Ok(endless("web"))).list().await;
    assert_eq!((&many[0].node, &many[3 + WARNINGS_MAX..]), (&long[0].node, &long[..]));
}

#[tokio::test(start_paused = true)]
async fn flow_stream_warns_once_per_outage_and_ends_on_leader_change() {
    let cluster = OneNode::new(|| Err(NodeError::ConnectionLost));
    let deposed = Arc::clone(&cluster.deposed);
    let events = gather(cluster, query("", true).unwrap()).unwrap();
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
fn requests_cannot_be_selected_through_flow_filters() {
    assert!(query("requests=true", true).is_err() && query("event=request", true).is_err());
    let requests = |json| FlowQuery::of_requests(Filters::parse(json).unwrap());
    assert!(requests(r#"{"kind":["vip"]}"#).is_err());
    let sent = FlowQuery::of_leader(&requests(r#"{"target":["db"]}"#).unwrap().request(0)).unwrap();
    assert!(sent.requests && sent.wants_request("app", "db", 80) && !sent.wants_request("db", "app", 80));
}

#[test]
fn every_mode_reaches_the_node() {
    let past = FlowMode::Past { since: Timestamp::ZERO, until: Some(Timestamp(7)) };
    for mode in [past, FlowMode::Follow, FlowMode::Tracked { rtt: true }, FlowMode::Tracked { rtt: false }] {
        let sent = FlowQuery::new(Filters::default(), mode, None).unwrap().request(1);
        assert_eq!(FlowQuery::of_leader(&sent).unwrap().mode, mode);
    }
}

#[test]
fn merged_lists_are_sorted_by_time_or_state() {
    let event = |time: &str| Flow { event: "new".to_owned(), time: time.to_owned(), ..Flow::default() };
    let [first, second, third] = ["00:01Z", "00:01.5Z", "00:01.55Z"].map(event);
    let gap = super::warning("gap".to_owned());
    let lists = vec![vec![third.clone(), gap.clone()], vec![first.clone(), second.clone()]];
    assert_eq!(merge(lists), [first, second, third, gap]);
    let [open, closed] =
        ["replied", "closing"].map(|state| Flow { state: state.to_owned(), ..Flow::default() });
    assert_eq!(merge(vec![vec![closed.clone()], vec![open.clone()]]), [open, closed]);
}

#[test]
fn restarts_of_several_nodes_are_one_warning() {
    let restart = |node: &str, time: &str| Flow {
        node: node.to_owned(),
        time: time.to_owned(),
        ..super::warning(time.to_owned())
    };
    let lists = vec![vec![restart("n1", "00:02Z")], vec![restart("n2", "00:01Z")]];
    assert_eq!(merge(lists), [restart("n1, n2", "00:02Z")]);
}
