//! Collects the logs of a stack, a service or a task from all nodes.
//!
//! The leader first fetches the existing records and merges them by time. With `follow`, it then forwards new records
//! as they arrive. With `retained`, it also reads the [`retained_logs`] of tasks that are no longer in the store. That
//! is not the default, because Docker's CLI fails on a line whose task it cannot inspect.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::engine::frames::{self, FrameKind};
use mesh_core::command::Refusal;
use mesh_core::store::Store;
use mesh_manager::node_clients::{NodeClients, REQUESTS_MAX, RESPONSE_TIMEOUT};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::object::{NodeState, Task, TaskState};
use mesh_model::time::Timestamp;
use mesh_node_service::containers::logs::{Query as RetainedQuery, RetainedLog};
use mesh_node_service::wire;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::LogsRequest;
use mesh_runtime::logs::{LogQuery, LogRecord};
use mesh_shares::Owner;
use mesh_shares::{Permit, Shares};
use mesh_watch::StoreEvent;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::logs::{self, LogFormat};
use super::{logged_tasks, retained_logs};
use crate::cluster::ClusterApi;
use crate::cluster::nodes::NodeError;
use crate::error::ApiError;
use crate::http::extract::{Params, Path};

/// Maximum number of response chunks that are queued for a slow client.
const QUEUE_LENGTH: usize = 64;

/// Maximum time for a node to open a log stream, or to send the next stored record.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before reopening the log stream of a followed task.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of logs that are read from one node. The rest of the leader's calls to the node stay available.
const LOGS_PER_NODE: usize = REQUESTS_MAX as usize * 7 / 8;

/// Maximum number of logs that one node is opening at a time. A larger burst would delay the node's other work.
const OPENING_PER_NODE: usize = 16;

/// Returns the permits for the open logs of `node`, and for the logs that it is opening.
fn shares(node: NodeId) -> (Shares, Shares) {
    static SHARES: Mutex<BTreeMap<NodeId, (Shares, Shares)>> = Mutex::new(BTreeMap::new());
    let mut all = SHARES.lock();
    all.entry(node)
        .or_insert_with(|| (Shares::new(LOGS_PER_NODE), Shares::new(OPENING_PER_NODE)))
        .clone()
}

/// Takes a permit to read one log from `node`, unless `owner` has used up its share of [`LOGS_PER_NODE`].
fn log_permit(node: NodeId, owner: &Owner) -> Option<Permit> {
    shares(node).0.try_take(owner)
}

/// Handles `GET /services/ID/logs`.
pub async fn of_service(
    State(api): State<ClusterApi>,
    Path(id): Path,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.cluster.manager()?.store();
    let service = store.find_service(&id).map_err(Refusal::from)?;
    let scope = match params.text("slot") {
        "" => Scope::Service(service.id),
        slot => Scope::Slot(service.id, slot.to_owned()),
    };
    collect(
        &api,
        scope,
        service.spec.task.container.options.tty,
        Owner::of(&headers),
        &params,
    )
}

/// Handles `GET /tasks/ID/logs`.
pub async fn of_task(
    State(api): State<ClusterApi>,
    Path(id): Path,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.cluster.manager()?.store();
    let task = store.find_task(&id).map_err(Refusal::from)?;
    collect(
        &api,
        Scope::Task(task.id),
        task.spec.container.options.tty,
        Owner::of(&headers),
        &params,
    )
}

/// Handles `GET /mesh/v1/stacks/{name}/logs`.
///
/// Streams the logs of all services in a stack. The parameters are those of Docker's `GET /services/ID/logs`, and the
/// response is always multiplexed.
///
/// - `retained`: if true, includes the logs that the nodes still have of tasks that are no longer in the task history.
///   Their `details` include `slot`. `GET /services/ID/logs` has this parameter too, and the parameter `slot`, which
///   selects the tasks of one slot. The slot of a global service is a node's ID.
/// - `slots`: if true, the `details` of all tasks include `slot`, so that the client need not inspect a task that may
///   have been removed meanwhile. The logs of services and tasks have this parameter too.
pub async fn of_stack(
    State(api): State<ClusterApi>,
    Path(name): Path,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    if api
        .cluster
        .manager()?
        .store()
        .stack_services(&name)
        .next()
        .is_none()
    {
        return Err(ApiError::NotFound {
            kind: "stack",
            reference: name,
        });
    }
    collect(&api, Scope::Stack(name), false, Owner::of(&headers), &params)
}

/// The stack, service, slot or task whose logs are requested.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Scope {
    Stack(String),
    Service(ServiceId),
    /// The tasks of a service that have this slot in their names.
    Slot(ServiceId, String),
    Task(TaskId),
}

impl Scope {
    /// Returns a log source for each requested task that has been assigned to a node.
    fn sources(&self, store: &Store) -> Vec<Source> {
        let source = |task: &Arc<Task>| {
            let node = task.node?;
            Some(Source {
                task: task.id,
                node,
                host: store.hostname(node),
                context: context(node, task.service, task.id),
                slot: task.slot_text(),
                stored: Some(Arc::clone(task)),
                had_started: task.status.state >= TaskState::Running,
                since: Timestamp::ZERO,
            })
        };
        match *self {
            Self::Stack(ref name) => store
                .stack_services(name)
                .map(|service| service.id)
                .flat_map(|id| Self::Service(id).sources(store))
                .collect(),
            Self::Service(id) => store.service_tasks(id).filter_map(source).collect(),
            Self::Slot(id, _) => store
                .service_tasks(id)
                .filter(|task| self.has_slot(&task.slot_text()))
                .filter_map(source)
                .collect(),
            Self::Task(id) => store.task(id).and_then(source).into_iter().collect(),
        }
    }

    fn has_slot(&self, slot: &str) -> bool {
        !matches!(self, Self::Slot(_, wanted) if wanted != slot)
    }

    /// Returns the services whose retained logs can be requested.
    fn services(&self, store: &Store) -> BTreeSet<ServiceId> {
        match self {
            Self::Stack(name) => store.stack_services(name).map(|service| service.id).collect(),
            Self::Service(id) | Self::Slot(id, _) => BTreeSet::from([*id]),
            Self::Task(_) => BTreeSet::new(),
        }
    }

    /// Returns whether the response may later have to include the logs of new tasks. This is true if the request is for
    /// a stack or service that still exists.
    fn can_gain_tasks(&self, store: &Store) -> bool {
        match self {
            Self::Stack(name) => store
                .stack_services(name)
                .map(|service| service.id)
                .next()
                .is_some(),
            Self::Service(id) | Self::Slot(id, _) => store.service(*id).is_some(),
            Self::Task(_) => false,
        }
    }
}

/// A task whose log is read.
#[derive(Debug, Clone)]
struct Source {
    task: TaskId,
    node: NodeId,
    /// The node's host name, for error messages.
    host: String,
    /// The node, service and task IDs that precede each line if the client requests `details`.
    context: String,
    slot: String,
    /// The task, unless it had already left the store when the request arrived.
    stored: Option<Arc<Task>>,
    /// Whether the task had started when the request arrived. If it had not, its log is followed from the beginning,
    /// regardless of `tail`.
    had_started: bool,
    /// The time from which to resume reading the task's log. All earlier records have been sent to the client.
    since: Timestamp,
}

impl Source {
    fn failure(&self, error: NodeError) -> Failure {
        Failure {
            host: self.host.clone(),
            error,
        }
    }
}

/// Returns a task's node ID, service ID and task ID as comma-separated `key=value` pairs. Docker clients use these IDs
/// to build the prefix of each log line.
fn context(node: NodeId, service: ServiceId, task: TaskId) -> String {
    format!(
        "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task}"
    )
}

fn collect(
    api: &ClusterApi,
    scope: Scope,
    tty: bool,
    owner: Owner,
    params: &Params,
) -> Result<Response, ApiError> {
    // As in Docker, logs are sent in stdout/stderr frames unless the container has a terminal. The query parameter
    // `frames` turns framing on even with a terminal. `meshctl` always sets that parameter.
    let format = LogFormat {
        frames: !tty || params.flag("frames"),
        timestamps: params.flag("timestamps"),
    };
    let (sender, chunks) = mpsc::channel(QUEUE_LENGTH);
    let collector = Collector {
        api: api.clone(),
        clients: api.cluster.node_clients().ok_or(ApiError::NotManager)?,
        owner,
        scope,
        query: logs::query(params)?,
        format,
        details: params.flag("details"),
        slots: params.flag("slots"),
        retained: params.flag("retained"),
        sender: sender.clone(),
    };
    tokio::spawn(async move {
        tokio::select! {
            // Ignore the result, because the collector fails only if the client has disconnected.
            _ = collector.run() => {}
            () = sender.closed() => {}
        }
    });
    Ok(logs::log_response(
        api,
        format,
        ReceiverStream::new(chunks).map(Ok::<_, io::Error>),
    ))
}

/// The error returned when the client has disconnected.
struct ClientDisconnected;

/// The reason why a task's log is incomplete.
#[derive(Debug, thiserror::Error)]
#[error("node {host}: {error}")]
struct Failure {
    host: String,
    error: NodeError,
}

/// A stream of one task's log records from its node.
type Records = BoxStream<'static, Result<LogRecord, Status>>;

struct Collector {
    api: ClusterApi,
    clients: NodeClients,
    owner: Owner,
    scope: Scope,
    query: LogQuery,
    format: LogFormat,
    details: bool,
    /// Whether the details of every task include its slot. Otherwise, the client inspects the task.
    slots: bool,
    /// Whether to include the tasks that are no longer in the store.
    retained: bool,
    sender: mpsc::Sender<Bytes>,
}

impl Collector {
    async fn run(self) -> Result<(), ClientDisconnected> {
        let Ok(replicated) = self.api.cluster.manager() else {
            return Ok(());
        };
        // Subscribe before reading the store, so that no new task is missed.
        let mut store_events = replicated.events();
        let store = replicated.store();
        let mut sources = self.scope.sources(&store);
        let mut known: BTreeSet<TaskId> = sources.iter().map(|source| source.task).collect();
        let (retained, mut failures) = self.find_retained(&store).await;
        drop(store);
        sources.extend(retained.into_iter().filter(|source| known.insert(source.task)));
        let unread = self.send_existing(&mut sources).await?;
        // With `follow`, discard the errors from the first read of each task's log. The code below continues each log
        // where that read stopped, so the missing records are requested again.
        if !self.query.follow {
            failures.extend(unread);
            return self.send_failures(&failures).await;
        }
        let mut followed: FuturesUnordered<_> =
            sources.into_iter().map(|source| self.follow(source)).collect();
        while !followed.is_empty() || self.scope.can_gain_tasks(&replicated.store()) {
            tokio::select! {
                Some(ended) = followed.next() => failures.extend(ended?.err()),
                event = store_events.next() => match event {
                    Some(StoreEvent::Applied(_) | StoreEvent::Lagged) => {
                        let now = self.scope.sources(&replicated.store());
                        for source in now.into_iter().filter(|source| known.insert(source.task)) {
                            followed.push(self.follow(Source { had_started: false, ..source }));
                        }
                    }
                    None => break,
                },
            }
        }
        self.send_failures(&failures).await
    }

    /// Returns the logs of tasks that are not in `store`, if the client has requested them. Also returns a failure for
    /// each node that could not list its logs.
    async fn find_retained(&self, store: &Store) -> (Vec<Source>, Vec<Failure>) {
        let query = RetainedQuery {
            services: self.scope.services(store),
            since: self.query.since.0,
        };
        let members = store
            .nodes()
            .filter(|node| node.status.state != NodeState::Disconnected);
        let nodes: Vec<_> = members
            .filter(|_| self.retained && !query.services.is_empty())
            .collect();
        let lists = join_all(
            nodes
                .iter()
                .map(|node| retained_logs::send(&query, &self.clients, node)),
        )
        .await;
        let (mut sources, mut failures) = (Vec::new(), Vec::new());
        for (node, list) in nodes.iter().map(|node| node.id).zip(lists) {
            let source = |RetainedLog { task, service, slot }| Source {
                task,
                node,
                host: store.hostname(node),
                context: context(node, service, task),
                slot,
                stored: None,
                had_started: true,
                since: Timestamp::ZERO,
            };
            match list {
                Ok(logs) => {
                    sources.extend(
                        logs.into_iter()
                            .filter(|log| store.task(log.task).is_none() && self.scope.has_slot(&log.slot))
                            .map(source),
                    );
                }
                Err(error) => failures.push(Failure {
                    host: store.hostname(node),
                    error,
                }),
            }
        }
        (sources, failures)
    }

    /// Sends the existing log records of all tasks in `sources`, in time order. Returns an error message for each log
    /// that could not be read completely.
    async fn send_existing(&self, sources: &mut [Source]) -> Result<Vec<Failure>, ClientDisconnected> {
        let opened = join_all(sources.iter().map(|source| self.open_existing(source))).await;
        let (mut heads, mut failures) = (Vec::new(), Vec::new());
        for (index, opened) in opened.into_iter().enumerate() {
            match opened {
                Ok(opened) => heads.extend(opened.map(|(first, records)| (first, index, records))),
                Err(failure) => failures.push(failure),
            }
        }
        while let Some(first) = (0..heads.len()).min_by_key(|at| heads[*at].0.time) {
            let (record, index, records) = &mut heads[first];
            let source = &mut sources[*index];
            self.send_record(source, record).await?;
            match next(source, records).await {
                Ok(Some(next)) => *record = next,
                ended => {
                    failures.extend(ended.err());
                    drop(heads.swap_remove(first));
                }
            }
        }
        Ok(failures)
    }

    /// Opens a task's existing log. Returns its first record and the remaining stream, or `None` if the log is empty.
    async fn open_existing(&self, source: &Source) -> Result<Option<(LogRecord, Records)>, Failure> {
        let mut records = self.open(source, false).await?;
        Ok(next(source, &mut records).await?.map(|first| (first, records)))
    }

    /// Sends a task's new log records to the client until the task ends. Reopens the log stream if it breaks. Once the
    /// task has ended, makes at most one more attempt to read the rest.
    async fn follow(&self, mut source: Source) -> Result<Result<(), Failure>, ClientDisconnected> {
        let mut is_last = false;
        loop {
            let read = self.stream_new_records(&mut source).await?;
            let store = self.api.cluster.manager().map(|replicated| replicated.store());
            let runs = |task: &Task| task.status.state <= TaskState::Running;
            // Look up in the cluster store whether the task is still running. The end of its log stream does not prove
            // that the task has ended, because a daemon restart on the task's node also ends the stream.
            let is_running = store.is_ok_and(|store| store.task(source.task).is_some_and(|task| runs(task)));
            if !is_running && (read.is_ok() || is_last) {
                return Ok(read);
            }
            is_last = !is_running;
            sleep(RETRY_DELAY).await;
        }
    }

    async fn stream_new_records(
        &self,
        source: &mut Source,
    ) -> Result<Result<(), Failure>, ClientDisconnected> {
        let mut records = match self.open(source, true).await {
            Ok(records) => records,
            Err(failure) => return Ok(Err(failure)),
        };
        while let Some(record) = records.next().await {
            match record {
                Ok(record) => self.send_record(source, &record).await?,
                Err(status) => return Ok(Err(source.failure(NodeError::Call(status)))),
            }
        }
        Ok(Ok(()))
    }

    async fn send_record(&self, source: &mut Source, record: &LogRecord) -> Result<(), ClientDisconnected> {
        let has_slot = self.slots || source.stored.is_none();
        let is_first_line = source.since == Timestamp::ZERO;
        if self.details
            && !has_slot
            && is_first_line
            && let Some(task) = &source.stored
        {
            logged_tasks::keep(task);
        }
        source.since = Timestamp(record.time.0.saturating_add(1));
        let details = self.details.then(|| {
            if has_slot {
                format!("{},slot={}", source.context, source.slot)
            } else {
                source.context.clone()
            }
        });
        let chunk = self.format.write(record, details.as_deref());
        self.sender.send(chunk).await.map_err(|_| ClientDisconnected)
    }

    /// Sends a final error frame that explains why some logs are incomplete, as Docker does. Sends nothing if the
    /// response is a raw stream without frames.
    async fn send_failures(&self, failures: &[Failure]) -> Result<(), ClientDisconnected> {
        if failures.is_empty() || !self.format.frames {
            return Ok(());
        }
        // Remove duplicate error messages, because reading the logs of tasks on the same node usually fails for the
        // same reason.
        let reasons: BTreeSet<_> = failures.iter().map(Failure::to_string).collect();
        let text = format!(
            "warning: incomplete log stream. some logs could not be retrieved for the following reasons: {}",
            reasons.into_iter().collect::<Vec<_>>().join(", ")
        );
        self.sender
            .send(frames::encode(FrameKind::Error, text.as_bytes()).into())
            .await
            .map_err(|_| ClientDisconnected)
    }

    /// Requests a task's log from its node.
    async fn open(&self, source: &Source, follow: bool) -> Result<Records, Failure> {
        let permit = log_permit(source.node, &self.owner);
        let permit = permit.ok_or_else(|| source.failure(NodeError::TooManyLogs))?;
        let decode = move |record| {
            let _held = &permit;
            wire::decode_log(record)
        };
        let query = Some(seal(&remaining_query(self.query, source, follow)));
        let mut node = self
            .clients
            .client(source.node, RESPONSE_TIMEOUT)
            .max_decoding_message_size(2 * wire::LOG_TEXT_MAX);
        let call = async {
            let _opening = shares(source.node).1.take(&self.owner).await;
            node.logs(LogsRequest {
                container: source.task.to_string(),
                query,
            })
            .await
        };
        let response = timeout(NODE_TIMEOUT, call).await;
        match response.map_err(|_| source.failure(NodeError::TimedOut { limit: NODE_TIMEOUT }))? {
            Ok(records) => Ok(records.into_inner().map_ok(decode).boxed()),
            // Treat a missing log as empty. The task never ran, or its log has been deleted.
            Err(status) if status.code() == Code::NotFound => Ok(futures_util::stream::empty().boxed()),
            Err(status) => Err(source.failure(NodeError::Call(status))),
        }
    }
}

/// Returns a log query that selects only the records of `source` that the client has not received yet.
fn remaining_query(query: LogQuery, source: &Source, follow: bool) -> LogQuery {
    // The client's `tail` option selects the last N records of a log. Ignore that option when resuming an interrupted
    // read, or when following a task that started after the request. In both cases, the client must receive every new
    // record.
    let tail = query
        .tail
        .filter(|_| source.since == Timestamp::ZERO && (source.had_started || !follow));
    LogQuery {
        since: query.since.max(source.since),
        tail,
        follow,
        ..query
    }
}

/// Returns the next record of a task's existing log, or `None` at the end of the log. Fails if the stream breaks or
/// stalls.
async fn next(source: &Source, records: &mut Records) -> Result<Option<LogRecord>, Failure> {
    let next = timeout(NODE_TIMEOUT, records.try_next()).await;
    let next = next.map_err(|_| source.failure(NodeError::LogStalled))?;
    next.map_err(|status| source.failure(NodeError::Call(status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_option_is_ignored_for_tasks_started_after_the_request() {
        let (task, node) = (TaskId::from_bits(1), NodeId::from_bits(1));
        let source = |had_started| Source {
            task,
            node,
            host: String::new(),
            context: String::new(),
            slot: String::new(),
            stored: None,
            had_started,
            since: Timestamp::ZERO,
        };
        let query = LogQuery {
            tail: Some(0),
            ..LogQuery::default()
        };
        assert_eq!(remaining_query(query, &source(true), true).tail, Some(0));
        assert_eq!(remaining_query(query, &source(false), true).tail, None);
    }

    #[test]
    fn followed_logs_of_one_user_leave_calls_to_node_for_others() {
        let (node, ann) = (NodeId::from_bits(404), Owner::new("user ann"));
        let held: Vec<_> = std::iter::from_fn(|| log_permit(node, &ann)).collect();
        assert_eq!(held.len(), 2688);
        assert!(log_permit(node, &Owner::new("user bob")).is_some());
        assert!(log_permit(NodeId::from_bits(405), &ann).is_some());
    }
}
