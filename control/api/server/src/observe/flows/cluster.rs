//! Runs on the leader and collects the network flows that all nodes have observed.
//!
//! Each node filters its own flows. Nodes are not trusted, so the leader limits the size, number and rate of the flow
//! reports. It also labels each report with the node that sent it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::engine::filter::FilterError;
use mesh_api::mesh::Flow;
use mesh_core::store::Store;
use mesh_model::id::NodeId;
use mesh_model::object::Node;
use mesh_node_service::network::flows::query::{FlowMode, FlowQuery};
use mesh_node_service::network::flows::{EVENTS_MAX, FLOW_MAX, PERIOD, warning};
use mesh_rpc::proto::FlowsRequest;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::cluster::nodes::NodeError;
use crate::observe::nodes::{Cluster, Flows};

/// Maximum time for a node to return its list of flows, or to open its stream of flow events.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks for added or removed nodes. The same duration is used as the delay before reconnecting to a
/// node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of flow events that the leader queues for a slow client. While the queue is full, the leader stops
/// reading from the nodes, which then drop events and count them as lost.
const QUEUE_LENGTH: usize = 256;

/// Maximum number of warnings that a node may append to a list.
pub(super) const WARNINGS_MAX: usize = 8;

/// Returns the matching flows of all nodes, with a warning for each node whose flows are incomplete. Fails if a `node`
/// filter matches no node.
///
/// An event stream ends with a warning when this manager loses leadership. Dropping the stream cancels the requests to
/// the nodes.
pub fn gather(cluster: impl Cluster, query: FlowQuery) -> Result<BoxStream<'static, Flow>, FilterError> {
    let (store, cluster) = (cluster.store(), Arc::new(cluster));
    query.check_nodes(&store.nodes().map(AsRef::as_ref).collect::<Vec<&Node>>())?;
    if query.mode != FlowMode::Follow {
        return Ok(list_all(&cluster, &query));
    }
    let (to, events) = mpsc::channel(QUEUE_LENGTH);
    tokio::spawn(follow_all(cluster, query, to));
    Ok(ReceiverStream::new(events).boxed())
}

/// Lists the flows of all nodes that `query` selects. `query.limit` is divided equally among those nodes.
fn list_all(cluster: &Arc<impl Cluster>, query: &FlowQuery) -> BoxStream<'static, Flow> {
    let sources = Source::all(&cluster.store(), query);
    let share = query.limit.div_ceil(sources.len().max(1));
    let lists = sources
        .into_iter()
        .map(|source| source.list(Arc::clone(cluster), query.request(share), share));
    // Fetch the flows from all nodes before sending anything to the API client. Otherwise, the requests to the nodes
    // could time out while a slow client reads the response.
    stream::once(futures_util::future::join_all(lists))
        .map(merge)
        .flat_map(stream::iter)
        .boxed()
}

/// Merges the nodes' lists. Events are sorted by time, open flows precede closed ones, and warnings come last.
/// The warnings about restarts become one, which has the latest time.
pub(super) fn merge(lists: Vec<Vec<Flow>>) -> Vec<Flow> {
    fn order(flow: &Flow) -> (bool, bool, &str) {
        // Without the final `Z`, times with fractions of different lengths sort correctly as text.
        let time = if flow.event.is_empty() {
            ""
        } else {
            flow.time.trim_end_matches('Z')
        };
        (
            !flow.warning.is_empty(),
            matches!(flow.state.as_str(), "closing" | "refused"),
            time,
        )
    }
    let mut flows: Vec<_> = lists.into_iter().flatten().collect();
    let restarts: Vec<_> = flows
        .extract_if(.., |it| !it.warning.is_empty() && !it.time.is_empty())
        .collect();
    let node = restarts
        .iter()
        .map(|it| it.node.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    flows.extend(
        restarts
            .into_iter()
            .max_by_key(|it| it.time.clone())
            .map(|latest| Flow { node, ..latest }),
    );
    flows.sort_by(|one, other| order(one).cmp(&order(other)));
    flows
}

/// Forwards flow events to the channel `to` for as long as this manager is the leader. The events come from all nodes
/// that `query` selects, including nodes that join later.
async fn follow_all(cluster: Arc<impl Cluster>, query: FlowQuery, to: mpsc::Sender<Flow>) {
    let (mut tasks, mut followed) = (JoinSet::new(), BTreeMap::<Source, AbortHandle>::new());
    while cluster.is_local_leader() {
        let mut before = std::mem::take(&mut followed);
        for source in Source::all(&cluster.store(), &query) {
            let start = || {
                tasks.spawn(
                    source
                        .clone()
                        .follow(Arc::clone(&cluster), query.request(0), to.clone()),
                )
            };
            let task = before.remove(&source).unwrap_or_else(start);
            followed.insert(source, task);
        }
        before.values().for_each(AbortHandle::abort);
        while tasks.try_join_next().is_some() {}
        if timeout(POLL_INTERVAL, to.closed()).await.is_ok() {
            return;
        }
    }
    // Ignore a send error, which only means that the client has disconnected.
    let _ = to
        .send(warning("flow stream ended because the leader changed".to_owned()))
        .await;
}

/// A node from which the leader reads network flows. `is_down` is part of the equality comparison, so that the leader
/// reopens the node's event stream when the node goes down or recovers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    hostname: String,
    id: NodeId,
    is_down: bool,
}

impl Source {
    /// Returns the nodes whose flows `query` requests, sorted by host name.
    fn all(store: &Store, query: &FlowQuery) -> Vec<Self> {
        let wanted = store.nodes().filter(|node| query.wants_node(node));
        let mut sources: Vec<_> = wanted.map(|node| Self::of(node)).collect();
        sources.sort_unstable();
        sources
    }

    fn of(node: &Node) -> Self {
        Self {
            hostname: node.description.hostname.clone(),
            id: node.id,
            is_down: node.status.state.is_down_or_left(),
        }
    }

    async fn list(self, cluster: Arc<impl Cluster>, request: FlowsRequest, limit: usize) -> Vec<Flow> {
        let mut flows = Vec::new();
        let read = async {
            let mut reported = self.open(&*cluster, &request).await?;
            while let Some(flow) = next(&mut reported).await? {
                if flows.len() >= limit + WARNINGS_MAX {
                    return Err(NodeError::InvalidResponse);
                }
                flows.push(self.with_node_name(flow));
            }
            Ok(())
        };
        if let Err(failure) = timeout(NODE_TIMEOUT, read)
            .await
            .unwrap_or(Err(NodeError::TimedOut { limit: NODE_TIMEOUT }))
        {
            flows.push(self.missing(&failure));
        }
        flows
    }

    /// Forwards the node's flow events to `to` until the tokio task is aborted. Reconnects after a failure, and sends
    /// one warning per outage.
    async fn follow(self, cluster: Arc<impl Cluster>, request: FlowsRequest, to: mpsc::Sender<Flow>) {
        let mut is_reported = false;
        loop {
            let failure = match timeout(NODE_TIMEOUT, self.open(&*cluster, &request)).await {
                Ok(Ok(reported)) => {
                    is_reported = false;
                    self.forward(reported, &to).await
                }
                Ok(Err(failure)) => failure,
                Err(_) => NodeError::TimedOut { limit: NODE_TIMEOUT },
            };
            if !std::mem::replace(&mut is_reported, true) && to.send(self.missing(&failure)).await.is_err() {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forwards flow events from `reported` to `to` until the stream fails or ends. Reading is throttled to twice the
    /// node's rate limit, as protection against a node that ignores the limit.
    async fn forward(&self, mut reported: Flows, to: &mpsc::Sender<Flow>) -> NodeError {
        loop {
            let period = sleep(PERIOD);
            for _ in 0..2 * EVENTS_MAX {
                match next(&mut reported).await {
                    // Ignore a send error, which means that the client has disconnected. `follow_all` handles the
                    // disconnect.
                    Ok(Some(flow)) => drop(to.send(self.with_node_name(flow)).await),
                    Ok(None) => return NodeError::Ended,
                    Err(failure) => return failure,
                }
            }
            period.await;
        }
    }

    async fn open(&self, cluster: &impl Cluster, request: &FlowsRequest) -> Result<Flows, NodeError> {
        if self.is_down {
            return Err(NodeError::Down);
        }
        cluster.flows(self.id, request.clone()).await
    }

    fn with_node_name(&self, flow: Flow) -> Flow {
        Flow {
            node: self.hostname.clone(),
            ..flow
        }
    }

    fn missing(&self, failure: &NodeError) -> Flow {
        self.with_node_name(warning(format!("flows are missing: {failure}")))
    }
}

/// Returns the next flow from a node, or `None` at the end of the stream.
///
/// Fails if the flow's JSON is too large, or contains escapes or non-ASCII characters. A valid flow contains neither.
/// The check keeps a node from writing control sequences to the user's terminal.
async fn next(flows: &mut Flows) -> Result<Option<Flow>, NodeError> {
    let flow = flows.next().await.transpose()?;
    let json = serde_json::to_vec(&flow).map_err(|_| NodeError::InvalidResponse)?;
    let is_valid = json.len() < FLOW_MAX && json.iter().all(|byte| *byte < 0x7f && *byte != b'\\');
    if is_valid {
        Ok(flow)
    } else {
        Err(NodeError::InvalidResponse)
    }
}
