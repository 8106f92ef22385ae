//! The flows of all nodes, as the manager that leads gathers them.
//!
//! Each node filters its own. None is trusted: what it says is bounded in size, number and time, and bears its name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::engine::filter::FilterError;
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::object::Node;
use mesh_core::store::Store;
use mesh_rpc::proto::FlowsRequest;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::node::{EVENTS_MAX, PERIOD};
use super::query::FlowQuery;
use super::warning;
use crate::observe::nodes::{Cluster, Flows};
use crate::observe::view::LatestNames;

/// How long a node may take for its list, or to begin with its events.
const PATIENCE: Duration = Duration::from_secs(10);

/// Pause between two looks at which nodes there are, and before one is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum size of one flow in bytes.
pub const FLOW_MAX: usize = 2_048;

/// Events that wait for a slow reader; the nodes count what they cannot tell meanwhile.
const WAITING: usize = 256;

/// Why flows of a node are missing.
#[derive(Debug, thiserror::Error)]
enum Gap {
    #[error("it is down")]
    Down,
    #[error("it has not answered within {} s", PATIENCE.as_secs())]
    Silent,
    #[error("its answer is not what was asked for")]
    Garbled,
    #[error("it has ended its answer")]
    Ended,
    #[error("{reason}")]
    Unanswered { reason: String },
}

/// The flows that `query` asks for, and a warning for each node of which some are missing. Events end with a warning when this
/// manager leads no more. Nodes are asked as long as the stream is there.
pub fn gather(cluster: impl Cluster, query: FlowQuery) -> Result<BoxStream<'static, Flow>, FilterError> {
    let (store, cluster) = (cluster.store(), Arc::new(cluster));
    query.check_nodes(&store.nodes().map(AsRef::as_ref).collect::<Vec<&Node>>())?;
    let flows = if query.follow {
        let (to, events) = mpsc::channel(WAITING);
        tokio::spawn(follow_all(Arc::clone(&cluster), query, to));
        ReceiverStream::new(events).boxed()
    } else {
        list_all(&cluster, &query)
    };
    let mut names = LatestNames::default();
    let with_task =
        move |flow: Flow| Flow { task: names.of(Some(&cluster.store())).task(flow.endpoint), ..flow };
    Ok(flows.map(with_task).boxed())
}

/// Each node has an equal share of the limit.
fn list_all(cluster: &Arc<impl Cluster>, query: &FlowQuery) -> BoxStream<'static, Flow> {
    let sources = Source::all(&cluster.store(), query);
    let share = query.limit.div_ceil(sources.len().max(1));
    let lists =
        sources.into_iter().map(|source| source.list(Arc::clone(cluster), query.request(share), share));
    // All are read before any is told, so that a slow reader takes nothing of a node's time.
    stream::once(futures_util::future::join_all(lists)).flat_map(stream::iter).flat_map(stream::iter).boxed()
}

/// Follows nodes as they come and go.
async fn follow_all(cluster: Arc<impl Cluster>, query: FlowQuery, to: mpsc::Sender<Flow>) {
    let (mut tasks, mut followed) = (JoinSet::new(), BTreeMap::<Source, AbortHandle>::new());
    while cluster.leads() {
        let mut before = std::mem::take(&mut followed);
        for source in Source::all(&cluster.store(), &query) {
            let start =
                || tasks.spawn(source.clone().follow(Arc::clone(&cluster), query.request(0), to.clone()));
            let task = before.remove(&source).unwrap_or_else(start);
            followed.insert(source, task);
        }
        before.values().for_each(AbortHandle::abort);
        while tasks.try_join_next().is_some() {}
        if timeout(PAUSE, to.closed()).await.is_ok() {
            return;
        }
    }
    // An error means that nobody reads any more.
    let _ = to.send(warning("another manager leads now".to_owned())).await;
}

/// A node that is asked. One that goes down or comes back is another source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    hostname: String,
    id: NodeId,
    is_down: bool,
}

impl Source {
    /// Those that are wanted, by name.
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
            is_down: node.status.state.is_away(),
        }
    }

    async fn list(self, cluster: Arc<impl Cluster>, request: FlowsRequest, limit: usize) -> Vec<Flow> {
        let mut flows = Vec::new();
        let read = async {
            let mut reported = self.open(&*cluster, &request).await?;
            while let Some(flow) = next(&mut reported).await? {
                // One line beyond the limit says that there are more.
                if flows.len() > limit {
                    return Err(Gap::Garbled);
                }
                flows.push(self.signed(flow));
            }
            Ok(())
        };
        if let Err(gap) = timeout(PATIENCE, read).await.unwrap_or(Err(Gap::Silent)) {
            flows.push(self.missing(&gap));
        }
        flows
    }

    /// Passes events on until it is aborted. Each gap is told once.
    async fn follow(self, cluster: Arc<impl Cluster>, request: FlowsRequest, to: mpsc::Sender<Flow>) {
        let mut is_told = false;
        loop {
            let gap = match timeout(PATIENCE, self.open(&*cluster, &request)).await {
                Ok(Ok(reported)) => {
                    is_told = false;
                    self.pass_on(reported, &to).await
                }
                Ok(Err(gap)) => gap,
                Err(_) => Gap::Silent,
            };
            if !std::mem::replace(&mut is_told, true) && to.send(self.missing(&gap)).await.is_err() {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads no faster than twice what a node may tell.
    async fn pass_on(&self, mut reported: Flows, to: &mpsc::Sender<Flow>) -> Gap {
        loop {
            let period = sleep(PERIOD);
            for _ in 0..2 * EVENTS_MAX {
                match next(&mut reported).await {
                    // That nobody reads is seen by `follow_all`.
                    Ok(Some(flow)) => drop(to.send(self.signed(flow)).await),
                    Ok(None) => return Gap::Ended,
                    Err(gap) => return gap,
                }
            }
            period.await;
        }
    }

    async fn open(&self, cluster: &impl Cluster, request: &FlowsRequest) -> Result<Flows, Gap> {
        if self.is_down {
            return Err(Gap::Down);
        }
        cluster.flows(self.id, request.clone()).await.map_err(|reason| Gap::Unanswered { reason })
    }

    fn signed(&self, flow: Flow) -> Flow {
        Flow { node: self.hostname.clone(), ..flow }
    }

    fn missing(&self, gap: &Gap) -> Flow {
        self.signed(warning(format!("its flows are missing: {gap}")))
    }
}

/// Returns the next flow from a node, or `None` at the end of the stream.
///
/// Rejects flows that are too large or whose JSON form needs escapes or non-ASCII characters. Valid flows never do, and
/// the check keeps a node from writing control sequences to the user's terminal.
async fn next(flows: &mut Flows) -> Result<Option<Flow>, Gap> {
    let flow = flows.next().await.transpose().map_err(|reason| Gap::Unanswered { reason })?;
    let json = serde_json::to_vec(&flow).map_err(|_| Gap::Garbled)?;
    let is_valid = json.len() < FLOW_MAX && json.iter().all(|byte| *byte < 0x7f && *byte != b'\\');
    if is_valid { Ok(flow) } else { Err(Gap::Garbled) }
}
