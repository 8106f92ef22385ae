//! `GET /services/ID/logs` and `GET /tasks/ID/logs`: what tasks wrote on any node. The manager that leads asks the nodes:
//! first for what is there, put in order by time, and then for what comes, as it comes.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use mesh_api::engine::frames::{self, Decoder, FrameKind};
use mesh_convert::seconds_text;
use mesh_core::command::Refusal;
use mesh_core::id::{NodeId, ServiceId, TaskId};
use mesh_core::object::{Task, TaskState};
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use mesh_manager::node_clients::NodeClients;
use mesh_runtime::logs::{LogQuery, LogRecord, OutputStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::logs::{self, LogFormat};
use crate::Api;
use crate::backend::StoreEvent;
use crate::error::ApiError;
use crate::extract::{Params, Path};

/// Pieces of the answer that wait for a slow reader.
const WAITING: usize = 64;

/// How long a node may take to answer, or to go on with what it has written down.
const PATIENCE: Duration = Duration::from_secs(5);

/// The wait before a task is followed again whose node has gone away.
const RETRY: Duration = Duration::from_secs(1);

/// `GET /services/ID/logs`
pub async fn of_service(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.backend.manager()?.store();
    let service = store.find_service(&id).map_err(Refusal::from)?;
    collect(&api, Scope::Service(service.id), service.spec.task.container.options.tty, &params)
}

/// `GET /tasks/ID/logs`
pub async fn of_task(State(api): State<Api>, Path(id): Path, params: Params) -> Result<Response, ApiError> {
    let store = api.backend.manager()?.store();
    let task = store.find_task(&id).map_err(Refusal::from)?;
    collect(&api, Scope::Task(task.id), task.spec.container.options.tty, &params)
}

/// Whose logs are wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Service(ServiceId),
    Task(TaskId),
}

impl Scope {
    /// The tasks that have been given to a node.
    fn sources(self, store: &Store) -> Vec<Source> {
        let source = |task: &Task| {
            let (context, has_past) = (context(task), task.status.state >= TaskState::Running);
            let node = task.node?;
            let host =
                store.node(node).map_or_else(|| node.to_string(), |it| it.description.hostname.clone());
            Some(Source { task: task.id, node, host, context, has_past, since: Timestamp::ZERO })
        };
        match self {
            Self::Service(id) => store.service_tasks(id).filter_map(|task| source(task)).collect(),
            Self::Task(id) => store.task(id).and_then(|task| source(task)).into_iter().collect(),
        }
    }

    /// Whether there may be more tasks than there are.
    fn is_open(self, store: &Store) -> bool {
        matches!(self, Self::Service(id) if store.service(id).is_some())
    }
}

/// A task whose log is read.
#[derive(Debug, Clone)]
struct Source {
    task: TaskId,
    node: NodeId,
    /// What users call that node.
    host: String,
    /// What stands before each line, for clients that want to know whose it is.
    context: String,
    /// It had begun when the log was asked for: of any other, every line is new.
    has_past: bool,
    /// Everything before this was told.
    since: Timestamp,
}

impl Source {
    /// Why its log is not whole.
    fn failure(&self, reason: &str) -> Failure {
        format!("node {}: {reason}", self.host)
    }
}

/// What Docker's clients take the prefix of a line from.
fn context(task: &Task) -> String {
    let node = task.node.map(|node| node.to_string()).unwrap_or_default();
    format!(
        "com.docker.swarm.node.id={node},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
        task.service, task.id
    )
}

fn collect(api: &Api, scope: Scope, tty: bool, params: &Params) -> Result<Response, ApiError> {
    let format = LogFormat { frames: !tty, timestamps: params.switch("timestamps") };
    let (to, pieces) = mpsc::channel(WAITING);
    let collector = Collector {
        api: api.clone(),
        clients: api.backend.node_clients().ok_or(ApiError::NotManager)?,
        scope,
        query: logs::query(params)?,
        format,
        details: params.switch("details"),
        to: to.clone(),
    };
    tokio::spawn(async move {
        tokio::select! {
            // The reader went away; nothing is left to do.
            _ = collector.run() => {}
            () = to.closed() => {}
        }
    });
    Ok(logs::answer(api, format, ReceiverStream::new(pieces).map(Ok::<_, io::Error>)))
}

/// The reader went away.
struct Gone;

/// The log of a task could not be read to its end, in words.
type Failure = String;

/// What a node tells of the log of a task.
type Records = BoxStream<'static, io::Result<LogRecord>>;

struct Collector {
    api: Api,
    clients: NodeClients,
    scope: Scope,
    query: LogQuery,
    format: LogFormat,
    details: bool,
    to: mpsc::Sender<Bytes>,
}

impl Collector {
    async fn run(self) -> Result<(), Gone> {
        let Ok(replicated) = self.api.backend.manager() else { return Ok(()) };
        // News is asked for first, the store looked at second: no task is missed.
        let mut news = replicated.events();
        let mut sources = self.scope.sources(&replicated.store());
        let mut failures = self.tell_past(&mut sources).await?;
        if !self.query.follow {
            return self.tell_failures(&failures).await;
        }
        let mut known: BTreeSet<TaskId> = sources.iter().map(|source| source.task).collect();
        // They are read on from where they broke off.
        failures.clear();
        let mut followed: FuturesUnordered<_> =
            sources.into_iter().map(|source| self.follow(source)).collect();
        while !followed.is_empty() || self.scope.is_open(&replicated.store()) {
            tokio::select! {
                Some(ended) = followed.next() => failures.extend(ended?.err()),
                event = news.next() => match event {
                    Some(StoreEvent::Applied(_) | StoreEvent::Lagged) => {
                        let now = self.scope.sources(&replicated.store());
                        for source in now.into_iter().filter(|source| known.insert(source.task)) {
                            followed.push(self.follow(Source { has_past: false, ..source }));
                        }
                    }
                    None => break,
                },
            }
        }
        self.tell_failures(&failures).await
    }

    /// Tells what the tasks have written so far, by time.
    async fn tell_past(&self, sources: &mut [Source]) -> Result<Vec<Failure>, Gone> {
        let begun = join_all(sources.iter().map(|source| self.begin(source))).await;
        let (mut heads, mut failures) = (Vec::new(), Vec::new());
        for (place, begun) in begun.into_iter().enumerate() {
            match begun {
                Ok(begun) => heads.extend(begun.map(|(first, records)| (first, place, records))),
                Err(failure) => failures.push(failure),
            }
        }
        while let Some(first) = (0..heads.len()).min_by_key(|at| heads[*at].0.time) {
            let (record, place, records) = &mut heads[first];
            let source = &mut sources[*place];
            self.tell(source, record).await?;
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

    /// The beginning of what a task has written so far, and the rest.
    async fn begin(&self, source: &Source) -> Result<Option<(LogRecord, Records)>, Failure> {
        let mut records = self.open(source, false).await?;
        Ok(next(source, &mut records).await?.map(|first| (first, records)))
    }

    /// Tells what a task writes from now on, until it has ended. What breaks off then is asked for once more.
    async fn follow(&self, mut source: Source) -> Result<Result<(), Failure>, Gone> {
        let mut is_last = false;
        loop {
            let read = self.read_on(&mut source).await?;
            let store = self.api.backend.manager().map(|replicated| replicated.store());
            let runs = |task: &Task| task.status.state <= TaskState::Running;
            // A node that restarts ends the stream of a task that runs on.
            let goes_on = store.is_ok_and(|store| store.task(source.task).is_some_and(|task| runs(task)));
            if !goes_on && (read.is_ok() || is_last) {
                return Ok(read);
            }
            is_last = !goes_on;
            sleep(RETRY).await;
        }
    }

    async fn read_on(&self, source: &mut Source) -> Result<Result<(), Failure>, Gone> {
        let mut records = match self.open(source, true).await {
            Ok(records) => records,
            Err(failure) => return Ok(Err(failure)),
        };
        while let Some(record) = records.next().await {
            match record {
                Ok(record) => self.tell(source, &record).await?,
                Err(error) => return Ok(Err(source.failure(&error.to_string()))),
            }
        }
        Ok(Ok(()))
    }

    async fn tell(&self, source: &mut Source, record: &LogRecord) -> Result<(), Gone> {
        source.since = Timestamp(record.time.0.saturating_add(1));
        let piece = self.format.write(record, self.details.then_some(source.context.as_str()));
        self.to.send(piece).await.map_err(|_| Gone)
    }

    /// As Docker does: at the end, as an error in the stream.
    async fn tell_failures(&self, failures: &[Failure]) -> Result<(), Gone> {
        if failures.is_empty() || !self.format.frames {
            return Ok(());
        }
        // Tasks of one node mostly have one trouble.
        let reasons: BTreeSet<&str> = failures.iter().map(String::as_str).collect();
        let text = format!(
            "warning: incomplete log stream. some logs could not be retrieved for the following reasons: {}",
            reasons.into_iter().collect::<Vec<_>>().join(", ")
        );
        self.to.send(frames::encode(FrameKind::Error, text.as_bytes()).into()).await.map_err(|_| Gone)
    }

    /// Asks the node for the log of a task.
    async fn open(&self, source: &Source, follow: bool) -> Result<Records, Failure> {
        let target = format!("/containers/{}/logs?{}", source.task, parameters(self.query, source, follow));
        let request = Request::get(target).body(Body::empty());
        let request = request.map_err(|error| source.failure(&error.to_string()))?;
        let asked = timeout(PATIENCE, self.clients.send(source.node, request)).await;
        let answer = asked.map_err(|_| source.failure("it does not answer"))?;
        let answer = answer.map_err(|error| error.to_string())?;
        match answer.status() {
            StatusCode::OK => Ok(records(answer.into_body())),
            // It never ran, or that was long ago.
            StatusCode::NOT_FOUND => Ok(futures_util::stream::empty().boxed()),
            status => Err(source.failure(&status.to_string())),
        }
    }
}

/// What a node is asked for.
fn parameters(query: LogQuery, source: &Source, follow: bool) -> String {
    let LogQuery { stdout, stderr, since, until, tail, .. } = query;
    let until = until.map(|until| format!("&until={}", seconds_text(until))).unwrap_or_default();
    // What was told already is no part of what is there.
    let tail = match tail {
        Some(tail) if source.since == Timestamp::ZERO && (source.has_past || !follow) => {
            format!("&tail={tail}")
        }
        _ => String::new(),
    };
    let since = seconds_text(since.max(source.since));
    format!(
        "frames=1&timestamps=1&stdout={stdout}&stderr={stderr}&since={since}{until}{tail}&follow={follow}"
    )
}

/// The next record of what a task has written so far; `None`: that was all.
async fn next(source: &Source, records: &mut Records) -> Result<Option<LogRecord>, Failure> {
    let next = timeout(PATIENCE, records.try_next()).await;
    let next = next.map_err(|_| source.failure("it stopped in the middle of a log"))?;
    next.map_err(|error| source.failure(&error.to_string()))
}

/// The records in a node's answer.
fn records(body: Body) -> Records {
    let pieces = body.into_data_stream().map_err(io::Error::other);
    let records =
        futures_util::stream::try_unfold((pieces, Decoder::default()), async |(mut pieces, mut decoder)| {
            loop {
                if let Some((kind, text)) = decoder.next_frame().map_err(io::Error::other)? {
                    let record =
                        record(kind, text).ok_or_else(|| io::Error::other("a line without a time"))?;
                    return Ok(Some((record, (pieces, decoder))));
                }
                match pieces.try_next().await? {
                    Some(piece) => decoder.push(&piece),
                    None => return Ok(None),
                }
            }
        });
    records.boxed()
}

/// Reads a line with its time in front.
fn record(kind: FrameKind, mut text: Vec<u8>) -> Option<LogRecord> {
    let blank = text.iter().position(|byte| *byte == b' ')?;
    let rest = text.split_off(blank.saturating_add(1));
    let time: jiff::Timestamp = std::str::from_utf8(&text).ok()?.trim_end().parse().ok()?;
    let stream = if kind == FrameKind::Stdout { OutputStream::Stdout } else { OutputStream::Stderr };
    Some(LogRecord { time: Timestamp(u64::try_from(time.as_nanosecond()).ok()?), stream, text: rest.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_begins_later_is_followed_from_its_first_line() {
        let (task, node) = (TaskId::from_bits(1), NodeId::from_bits(1));
        let source = |has_past| Source {
            task,
            node,
            host: String::new(),
            context: String::new(),
            has_past,
            since: Timestamp::ZERO,
        };
        let query = LogQuery { tail: Some(0), ..LogQuery::default() };
        assert!(parameters(query, &source(true), true).contains("&tail=0"));
        assert!(!parameters(query, &source(false), true).contains("tail"));
    }

    #[tokio::test]
    async fn a_nodes_answer_is_read_back() {
        let told = LogRecord {
            time: Timestamp(1_500_000_001),
            stream: OutputStream::Stderr,
            text: Bytes::from_static(b"a b\n"),
        };
        let format = LogFormat { frames: true, timestamps: true };
        let answer = [format.write(&told, None), format.write(&told, None)].concat();
        let pieces = answer.chunks(7).map(|piece| Ok::<_, io::Error>(Bytes::copy_from_slice(piece)));
        let body = Body::from_stream(futures_util::stream::iter(pieces.collect::<Vec<_>>()));
        let found: Vec<_> = records(body).map(|record| record.unwrap()).collect().await;
        assert_eq!(found, [told.clone(), told]);
    }
}
