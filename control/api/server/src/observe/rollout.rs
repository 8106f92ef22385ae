//! Streams the rollout status of a service or a stack.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::State;
use axum::response::Response;
use futures_util::{FutureExt, StreamExt};
use mesh_api::mesh::StackStatus;
use mesh_convert::rollout::{removed, show, show_stack};
use mesh_core::command::Refusal;
use mesh_core::status::rollout::Observer;
use mesh_core::store::{Change, Delta, Store};
use mesh_model::id::ServiceId;
use mesh_rpc::clock::now;
use mesh_watch::{ReplicatedStore, StoreEvent};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::cluster::ClusterApi;
use crate::error::ApiError;
use crate::http::extract::{IsDeployer, Params, Path};
use crate::http::response::{json_lines, line, until_closed};

/// Interval at which a status is computed without a change, because monitoring periods end by themselves.
const TICK: Duration = Duration::from_millis(250);

/// Interval at which an unchanged status is sent again, so that the client can tell how long the cluster has been away.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Handles `GET /mesh/v1/services/ID/rollout`.
///
/// Returns the service's `Rollout` as one line.
///
/// - `follow`: also streams a line for each change.
/// - `since`: the service's version before the client's change. Earlier failures are then not reported as `Failed`.
/// - `run`: the iteration of a scheduled job whose result the client awaits.
/// - `rebalance`: whether the rollout lasts until a rebalance has ended.
pub async fn of_service(
    State(api): State<ClusterApi>,
    Path(id): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let service = store.find_service(&id).map_err(Refusal::from)?.clone();
    let mut observer = Observer::new(params.number("since")?.unwrap_or(0));
    observer.run = params.number("run")?;
    observer.awaits_rebalance = params.flag("rebalance");
    respond(
        &api,
        &params,
        observer,
        vec![service.id],
        move |observer, store| {
            let shown = store
                .service(service.id)
                .map(|it| show(&observer.rollout(store, it, now()), it, observer, store));
            line(&shown.unwrap_or_else(|| removed(service.spec.name.as_str())))
        },
    )
}

/// Handles `GET /mesh/v1/stacks/{name}`.
///
/// Returns the stack's `StackStatus` as one line.
///
/// - `follow`: also streams a line for each change.
pub async fn of_stack(
    State(api): State<ClusterApi>,
    Path(name): Path,
    IsDeployer(is_deployer): IsDeployer,
    params: Params,
) -> Result<Response, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let observer = Observer::new(store.revisions(&name).next_back().map_or(0, |it| it.since));
    let services = store.stack_services(&name).map(|it| it.id).collect();
    respond(&api, &params, observer, services, move |observer, store| {
        line(&StackStatus {
            is_deployer,
            ..show_stack(&name, observer, store, now())
        })
    })
}

fn respond(
    api: &ClusterApi,
    params: &Params,
    observer: Observer,
    services: Vec<ServiceId>,
    show: impl Fn(&Observer, &Store) -> Bytes + Send + 'static,
) -> Result<Response, ApiError> {
    let (lines, reader) = mpsc::channel(1);
    tokio::spawn(follow(api.cluster.manager()?, observer, services, show, lines));
    let lines = ReceiverStream::new(reader).take(if params.flag("follow") { usize::MAX } else { 1 });
    Ok(json_lines(until_closed(&api.closing, lines.map(Ok))))
}

/// Sends the status until the client has gone, or this manager has lost its leader and so may have a stale store.
async fn follow(
    replicated: Arc<dyn ReplicatedStore>,
    mut observer: Observer,
    services: Vec<ServiceId>,
    show: impl Fn(&Observer, &Store) -> Bytes,
    lines: mpsc::Sender<Bytes>,
) {
    let mut events = replicated.events();
    let mut store = replicated.store();
    for service in services.iter().filter_map(|id| store.service(*id)) {
        observer.observe(
            &store,
            &Change::Service(Delta {
                old: None,
                new: Some(service.clone()),
            }),
        );
        for task in store.service_tasks(service.id) {
            observer.observe(
                &store,
                &Change::Task(Delta {
                    old: Some(task.clone()),
                    new: Some(task.clone()),
                }),
            );
        }
    }
    let is_observed = |change: &&Change| match change {
        Change::Task(Delta { new: Some(task), .. }) => services.contains(&task.service),
        Change::Service(Delta {
            new: Some(service), ..
        }) => services.contains(&service.id),
        _ => false,
    };
    let mut last = Bytes::new();
    let mut sent_at = Instant::now();
    loop {
        let begun = Instant::now();
        let status = show(&observer, &store);
        // A large service must not take more than a fifth of a CPU.
        let pause = begun.elapsed() * 4;
        if status != last || sent_at.elapsed() >= HEARTBEAT {
            let Ok(()) = lines.send(status.clone()).await else {
                return;
            };
            last = status;
            sent_at = Instant::now();
        }
        sleep(pause).await;
        let mut next = timeout(TICK, events.next()).await.ok();
        store = replicated.store();
        while let Some(event) = next {
            match event {
                Some(StoreEvent::Applied(entry)) => {
                    entry
                        .changes
                        .iter()
                        .filter(is_observed)
                        .for_each(|change| observer.observe(&store, change));
                }
                Some(StoreEvent::Lagged) => {}
                None => return,
            }
            next = events.next().now_or_never();
        }
        if lines.is_closed() || replicated.peers().leader.is_none() {
            return;
        }
    }
}
