//! The flows of all nodes, as the manager that leads gathers them.
//!
//! Each node filters its own. None is trusted: what it says is bounded in size, number and time, and bears its name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mesh_api::engine::filter::FilterError;
use mesh_api::mesh::Flow;
use mesh_core::id::NodeId;
use mesh_core::object::Node;
use mesh_core::store::Store;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::node::{EVENTS_MAX, PERIOD};
use super::query::FlowQuery;
use super::warning;
use crate::observe::nodes::{Cluster, Pieces};
use crate::observe::view::LatestNames;

/// How long a node may take for its list, or to begin with its events.
const PATIENCE: Duration = Duration::from_secs(10);

/// Pause between two looks at which nodes there are, and before one is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// Bytes of a line.
const LINE_MAX: usize = 2_048;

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
        sources.into_iter().map(|source| source.list(Arc::clone(cluster), query.target(share), share));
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
                || tasks.spawn(source.clone().follow(Arc::clone(&cluster), query.target(0), to.clone()));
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

    async fn list(self, cluster: Arc<impl Cluster>, target: String, limit: usize) -> Vec<Flow> {
        let mut flows = Vec::new();
        let read = async {
            let mut lines = self.open(&*cluster, &target).await?;
            while let Some(flow) = lines.next().await? {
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
    async fn follow(self, cluster: Arc<impl Cluster>, target: String, to: mpsc::Sender<Flow>) {
        let mut is_told = false;
        loop {
            let gap = match timeout(PATIENCE, self.open(&*cluster, &target)).await {
                Ok(Ok(lines)) => {
                    is_told = false;
                    self.pass_on(lines, &to).await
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
    async fn pass_on(&self, mut lines: Lines, to: &mpsc::Sender<Flow>) -> Gap {
        loop {
            let period = sleep(PERIOD);
            for _ in 0..2 * EVENTS_MAX {
                match lines.next().await {
                    // That nobody reads is seen by `follow_all`.
                    Ok(Some(flow)) => drop(to.send(self.signed(flow)).await),
                    Ok(None) => return Gap::Ended,
                    Err(gap) => return gap,
                }
            }
            period.await;
        }
    }

    async fn open(&self, cluster: &impl Cluster, target: &str) -> Result<Lines, Gap> {
        if self.is_down {
            return Err(Gap::Down);
        }
        let pieces = cluster.get(self.id, target).await.map_err(|reason| Gap::Unanswered { reason })?;
        Ok(Lines { pieces, unread: Bytes::new() })
    }

    fn signed(&self, flow: Flow) -> Flow {
        Flow { node: self.hostname.clone(), ..flow }
    }

    fn missing(&self, gap: &Gap) -> Flow {
        self.signed(warning(format!("its flows are missing: {gap}")))
    }
}

/// An answer of JSON lines.
struct Lines {
    pieces: Pieces,
    unread: Bytes,
}

impl Lines {
    async fn next(&mut self) -> Result<Option<Flow>, Gap> {
        loop {
            if let Some(end) = self.unread.iter().take(LINE_MAX).position(|byte| *byte == b'\n') {
                return read(&self.unread.split_to(end + 1)).map(Some).ok_or(Gap::Garbled);
            }
            if self.unread.len() >= LINE_MAX {
                return Err(Gap::Garbled);
            }
            match self.pieces.next().await {
                Some(Ok(piece)) => self.unread = [&self.unread[..], &piece].concat().into(),
                Some(Err(reason)) => return Err(Gap::Unanswered { reason }),
                None if self.unread.is_empty() => return Ok(None),
                None => return Err(Gap::Ended),
            }
        }
    }
}

/// A line as a flow. No word of one needs an escape or more than ASCII, so no node writes lines or colours on a terminal.
fn read(line: &[u8]) -> Option<Flow> {
    serde_json::from_slice(line).ok().filter(|_| line.iter().all(|byte| *byte < 0x7f && *byte != b'\\'))
}
