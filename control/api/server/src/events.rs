//! `GET /events`: what happens, as Docker's event stream. A manager tells of the cluster; every node of its own containers
//! ([`containers`]), and of what its Docker Engine has besides ([`engine_teller`]). Events of tasks are for those who ask for
//! `type=task`.
//!
//! Each manager tells from its own store, so the stream goes on when the leader changes. With `since` in the
//! past it begins with what the store knows of the time from then on ([`event::of_past`]); with `until` it ends
//! then.

mod containers;
mod engine_teller;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::Response;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use mesh_api::engine::filter::Filters;
use mesh_convert::event::{self, FILTERS, News};
use mesh_core::store::{Change, Delta, Store};
use mesh_core::time::Timestamp;
use mesh_rpc::clock::now;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::engine_teller::EngineTeller;
use super::backend::{Peers, ReplicatedStore, StoreEvent};
use super::error::ApiError;
use super::extract::Params;
use super::mesh::{json_lines, line};
use super::{Api, answer};

/// Events that wait for a slow reader before the store's news does.
const WAITING: usize = 64;

/// `GET /events`
pub async fn events(State(api): State<Api>, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    let (since, until) = (params.time("since")?, params.time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && until < since
    {
        return Err(ApiError::field("until", "it is before since"));
    }
    let (lines, reader) = mpsc::channel(WAITING);
    let audience = Audience { filters, since, until, lines };
    // Whoever has the answer's head misses nothing from then on: each of them listens before it looks.
    let (replicated, mut past) = (api.backend.manager(), Vec::new());
    let mut tellers: Vec<BoxFuture<'static, Result<(), Over>>> = Vec::new();
    if let Ok(replicated) = &replicated {
        tellers.push(tell_of_cluster(replicated, audience.clone(), &mut past).boxed());
    }
    let runtime = api.backend.runtime().ok();
    // It knows nothing of tasks.
    let engine = api.backend.engine().filter(|_| audience.filters.get("task").is_none());
    if let Some(engine) = engine {
        let tasks = match &runtime {
            Some(runtime) => runtime.list().await,
            None => Vec::new(),
        };
        let own = tasks.into_iter().map(|task| task.prepared.container_id).collect();
        tellers.push(EngineTeller::open(engine, own, audience.clone()).await.run().boxed());
    }
    if let Some(runtime) = &runtime {
        tellers.push(containers::tell(runtime, api.backend.health(), audience.clone(), &mut past).boxed());
    }
    past.sort_by_key(|news| news.event.time_nano);
    if let (true, Err(error)) = (tellers.is_empty(), replicated) {
        return Err(error);
    }
    let teller = audience.clone();
    let telling = async move {
        // What is past is told whole and in order, however slow the reader; then each tells what comes.
        for news in past {
            teller.tell(&news).await?;
        }
        try_join_all(tellers).await
    };
    tokio::spawn(async move {
        tokio::select! {
            // The reader went away, or one of those who tell; nothing is left to do.
            _ = telling => {}
            () = audience.lines.closed() => {}
            () = answer::closed(api.closing) => {}
        }
    });
    Ok(json_lines(Body::from_stream(ReceiverStream::new(reader).map(Ok::<_, Infallible>))))
}

/// Who listens, and to what. Clones are the same.
#[derive(Clone)]
struct Audience {
    filters: Filters,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    lines: mpsc::Sender<Bytes>,
}

/// Nobody listens any more, or there is nothing more to tell from.
struct Over;

impl Audience {
    async fn tell(&self, news: &News) -> Result<(), Over> {
        let time = Timestamp(u64::try_from(news.event.time_nano).unwrap_or(0));
        if self.until.is_some_and(|until| time > until) || !news.matches(&self.filters) {
            return Ok(());
        }
        self.lines.send(line(&news.event)).await.map_err(|_| Over)
    }
}

/// Sleeps until then; for ever without a time.
async fn sleep_until(time: Option<Timestamp>) {
    match time {
        // A moment is left for what happens at that very time.
        Some(time) => tokio::time::sleep(time.since(now()) + Duration::from_millis(10)).await,
        None => std::future::pending().await,
    }
}

/// Where news comes from.
struct Sources {
    store_events: BoxStream<'static, StoreEvent>,
    peers: BoxStream<'static, Peers>,
    replicated: Arc<dyn ReplicatedStore>,
}

/// Tells what happens in the cluster from when it is called. What the store knows of the past is put into `past`.
fn tell_of_cluster(
    replicated: &Arc<dyn ReplicatedStore>,
    audience: Audience,
    past: &mut Vec<News>,
) -> impl Future<Output = Result<(), Over>> + Send + use<> {
    // News is asked for first, the store looked at second.
    let news = Sources {
        store_events: replicated.events(),
        peers: replicated.follow_peers(),
        replicated: Arc::clone(replicated),
    };
    let mut teller = ClusterTeller { audience, store: replicated.store(), peers: replicated.peers() };
    past.extend(teller.audience.since.into_iter().flat_map(|since| event::of_past(&teller.store, since)));
    async move { teller.run(news).await }
}

/// Tells one reader of the cluster.
struct ClusterTeller {
    audience: Audience,
    /// The store up to which everything is told.
    store: Store,
    /// The managers, with the last leader that was known.
    peers: Peers,
}

impl ClusterTeller {
    async fn run(&mut self, news: Sources) -> Result<(), Over> {
        let Sources { mut store_events, mut peers, replicated } = news;
        let mut end = pin!(sleep_until(self.audience.until));
        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                news = store_events.next() => match news {
                    Some(StoreEvent::Applied(entry)) if entry.index <= self.store.index() => {}
                    Some(StoreEvent::Applied(entry)) => self.follow(entry.index, &entry.changes).await?,
                    Some(StoreEvent::Lagged) => {
                        let store = replicated.store();
                        self.follow(store.index(), &difference(&self.store, &store)).await?;
                    }
                    None => return Err(Over),
                },
                Some(seen) = peers.next() => self.follow_peers(seen).await?,
            }
        }
    }

    async fn follow(&mut self, index: u64, changes: &[Change]) -> Result<(), Over> {
        self.store.replay(index, changes);
        for change in changes {
            if let Some(news) = event::of_change(change, &self.store, now()) {
                self.audience.tell(&news).await?;
            }
        }
        Ok(())
    }

    async fn follow_peers(&mut self, seen: Peers) -> Result<(), Over> {
        let leader = seen.leader.or(self.peers.leader);
        let before = std::mem::replace(&mut self.peers, Peers { leader, ..seen });
        for node in self.store.clone().nodes() {
            if let Some(news) = event::of_peers(node, &before, &self.peers, now()) {
                self.audience.tell(&news).await?;
            }
        }
        Ok(())
    }
}

/// The changes that lead from one store to a later one, several of one object taken together.
fn difference(before: &Store, after: &Store) -> Vec<Change> {
    let nodes = deltas(before.nodes(), after.nodes(), |node| (node.id, node.meta.version));
    let networks = deltas(before.networks(), after.networks(), |network| (network.id, network.meta.version));
    let services = deltas(before.services(), after.services(), |service| (service.id, service.meta.version));
    let tasks = deltas(before.tasks(), after.tasks(), |task| (task.id, task.meta.version));
    let secrets = deltas(before.secrets().iter(), after.secrets().iter(), |it| (it.id, it.meta.version));
    let configs = deltas(before.configs().iter(), after.configs().iter(), |it| (it.id, it.meta.version));
    (nodes.into_iter().map(Change::Node))
        .chain(networks.into_iter().map(Change::Network))
        .chain(secrets.into_iter().map(Change::Secret))
        .chain(configs.into_iter().map(Change::Config))
        .chain(services.into_iter().map(Change::Service))
        .chain(tasks.into_iter().map(Change::Task))
        .collect()
}

fn deltas<'a, T: 'a, K: Ord>(
    before: impl Iterator<Item = &'a Arc<T>>,
    after: impl Iterator<Item = &'a Arc<T>>,
    key: impl Fn(&T) -> (K, u64),
) -> Vec<Delta<T>> {
    let mut old: BTreeMap<K, &Arc<T>> = before.map(|object| (key(object).0, object)).collect();
    let mut deltas = Vec::new();
    for new in after {
        let (id, version) = key(new);
        let old = old.remove(&id);
        if old.is_none_or(|old| key(old).1 != version) {
            deltas.push(Delta { old: old.cloned(), new: Some(Arc::clone(new)) });
        }
    }
    deltas.extend(old.into_values().map(|gone| Delta { old: Some(Arc::clone(gone)), new: None }));
    deltas
}
