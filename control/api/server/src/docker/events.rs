//! `GET /events`: Docker's event stream.
//!
//! Managers report cluster events. Every node reports events of its own containers ([`containers`]) and forwards the
//! other events of its Docker Engine ([`engine_events`]). Task events are sent only to clients that filter for
//! `type=task`. Events from the [`audit`] trail require `type=audit` or the parameter `audit`, which meshctl sets.
//! Only that parameter adds the `history` event, which reports that past events are missing.
//!
//! Each manager reads its own store, so the stream survives a leader change. With `since`, the stream starts with the
//! events in the manager's [`mesh_watch::EventHistory`]. With `until`, it ends at that time.

mod audit;
mod containers;
mod engine_events;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::Response;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{FutureExt, StreamExt};
use mesh_api::engine::filter::Filters;
use mesh_convert::event::{FILTERS, FilterableEvent, lost_events};
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_watch::ClusterEvents;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::engine_events::EngineEventForwarder;
use super::DockerApi;
use crate::error::ApiError;
use crate::http::Credential;
use crate::http::extract::Params;
use crate::http::response::{self, json_lines, line};

/// Maximum number of events that are queued for a slow client.
const QUEUE_LENGTH: usize = 64;

/// Handles `GET /events`.
pub async fn events(
    State(api): State<DockerApi>,
    Extension(credential): Extension<Credential>,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    let (since, until) = (params.time("since")?, params.time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && until < since
    {
        return Err(ApiError::field(
            "until",
            "must not be earlier than the `since` time",
        ));
    }
    let (lines, reader) = mpsc::channel(QUEUE_LENGTH);
    let subscriber = Subscriber {
        filters,
        since,
        until,
        lines,
    };
    // Subscribe to each event source before reading its current state, and before sending the response headers.
    // Otherwise the client could miss an event.
    let (replicated, mut past) = (api.cluster.manager(), Vec::new());
    let mut senders: Vec<BoxFuture<'static, Result<(), StreamClosed>>> = Vec::new();
    if let Ok(replicated) = &replicated {
        let mut source = ClusterEvents::subscribe(Arc::clone(replicated));
        let types = subscriber.filters.get("type");
        if let (Some(since), Some(history)) = (since, api.backend.event_history())
            && let Some(recorded) = history.snapshot().await
        {
            let wants_tasks = types.is_some_and(|types| types.contains("task"));
            let wants_history =
                types.is_none_or(|types| types.iter().any(|it| it != "audit" && it != "container"));
            let lost = recorded
                .lost_until
                .max(recorded.tasks_lost_until.filter(|_| wants_tasks));
            let lost = lost.filter(|end| *end >= since && wants_history && params.flag("audit"));
            past.extend(lost.map(|end| lost_events(end.min(until.unwrap_or(end)))));
            past.extend(recorded.events.into_iter().filter(|item| item.time() >= since));
            source.store = recorded.store;
        }
        senders.push(send_cluster_events(source, subscriber.clone()).boxed());
        let wants_audit = types.map_or(params.flag("audit"), |types| types.contains("audit"));
        if wants_audit && credential != Credential::DiscoverySocket {
            let sender = audit::send_audit_events(Arc::clone(replicated), subscriber.clone(), &mut past);
            senders.push(sender.boxed());
        }
    }
    let runtime = api.backend.runtime().ok();
    // Omit the Docker Engine's events if the client has set the `task` filter, because the engine does not support that
    // filter.
    let engine = api
        .backend
        .engine()
        .filter(|_| subscriber.filters.get("task").is_none());
    if let Some(engine) = engine {
        let tasks = match &runtime {
            Some(runtime) => runtime.list().await,
            None => Vec::new(),
        };
        let own = tasks.into_iter().map(|task| task.prepared.container_id).collect();
        senders.push(
            EngineEventForwarder::open(engine, own, subscriber.clone())
                .await
                .run()
                .boxed(),
        );
    }
    if let Some(runtime) = &runtime {
        senders.push(
            containers::send_container_events(runtime, api.backend.health(), subscriber.clone(), &mut past)
                .boxed(),
        );
    }
    past.sort_by_key(|item| item.event.time_nano);
    if let (true, Err(error)) = (senders.is_empty(), replicated) {
        return Err(error);
    }
    let replay = subscriber.clone();
    let sending = async move {
        // Send the past events that the client requested with `since`, and then start sending live events.
        for item in past {
            replay.emit(&item).await?;
        }
        try_join_all(senders).await
    };
    tokio::spawn(async move {
        tokio::select! {
            // Ignore the result of the `sending` future. It fails only if the client has disconnected or an event
            // source has closed.
            _ = sending => {}
            () = subscriber.lines.closed() => {}
            () = response::closed(api.closing) => {}
        }
    });
    Ok(json_lines(Body::from_stream(
        ReceiverStream::new(reader).map(Ok::<_, Infallible>),
    )))
}

/// One client's event filters and output channel. Clones share the channel.
#[derive(Clone)]
struct Subscriber {
    filters: Filters,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    lines: mpsc::Sender<Bytes>,
}

/// The error returned when the client has disconnected or an event source has closed.
struct StreamClosed;

impl Subscriber {
    async fn emit(&self, news: &FilterableEvent) -> Result<(), StreamClosed> {
        if self.until.is_some_and(|until| news.time() > until) || !news.matches(&self.filters) {
            return Ok(());
        }
        self.lines.send(line(&news.event)).await.map_err(|_| StreamClosed)
    }
}

/// Sleeps until just after `time`, or forever if it is `None`.
async fn sleep_until(time: Option<Timestamp>) {
    match time {
        // Sleep 10 ms past `time`, so that events that occur exactly at `time` can still be sent to the client.
        Some(time) => tokio::time::sleep(time.since(now()) + Duration::from_millis(10)).await,
        None => std::future::pending().await,
    }
}

/// Sends cluster events to a client until the time in its `until` parameter.
async fn send_cluster_events(mut source: ClusterEvents, subscriber: Subscriber) -> Result<(), StreamClosed> {
    let mut end = pin!(sleep_until(subscriber.until));
    loop {
        let events = tokio::select! {
            () = &mut end => return Ok(()),
            events = source.next() => events.ok_or(StreamClosed)?,
        };
        for item in events {
            subscriber.emit(&item).await?;
        }
    }
}
