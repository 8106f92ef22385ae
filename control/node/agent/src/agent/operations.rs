//! Runs operations on tasks, such as prepare, start and stop. Each operation is a separate Tokio task that reports its
//! result as `Event::Done`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::object::TaskCause;
use mesh_process::essential;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::error::chain;
use mesh_runtime::Runtime;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::images::ImageError;
use mesh_runtime::task::TaskLaunch;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::Agent;
use crate::handle::{Event, Outcome};
use crate::network::host_network;
use crate::tasks::image_fetcher::{FetchError, ImageFetcher};
use crate::tasks::state_machine::{Failure, Operation};
use crate::tasks::{drain, launch};

/// Backoff between attempts to remove a task.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_mins(1));

/// Time for which an image download continues after its task has been asked to stop.
const DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_mins(10);
/// Time after which an unfinished image download is reported in the task's status.
const DOWNLOAD_REPORT_DELAY: Duration = Duration::from_secs(1);
/// Interval between further reports of a download's progress. Each report is a write to the Raft log.
const DOWNLOAD_REPORT_INTERVAL: Duration = Duration::from_secs(5);

impl Agent {
    /// Shows in the status of `task` that its image is being downloaded, and the bytes `received` so far.
    pub(super) fn report_download(&mut self, task: TaskId, received: u64) {
        let progress = match received / 1_000_000 {
            0 => String::new(),
            megabytes => format!(" ({megabytes} MB received)"),
        };
        let message = format!("downloading the image to node {}{progress}", self.node.hostname);
        if let Some(entry) = self.tasks.get_mut(&task).filter(|entry| entry.run.busy.is_some())
            && entry.set_error(Some(TaskCause::Downloading), &message)
        {
            self.outbox.put(task, entry.status.clone());
        }
    }

    /// Starts `operation` for a task in the background.
    ///
    /// For `Operation::Prepare`, this converts the task's spec with `launch::launch` and passes the result to
    /// `Runtime::prepare`.
    pub(super) fn begin(&mut self, id: TaskId, operation: Operation) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        let (runtime, events) = (self.runtime.clone(), self.events.clone());
        let images = self.images.clone();
        let launch = (operation == Operation::Prepare)
            .then(|| launch::launch(&entry.task, &self.node, &self.set))
            .transpose();
        let stop_requested = entry.stop_requested.clone();
        let on_host = entry.uses_host_network();
        let netns = entry
            .run
            .prepared
            .as_ref()
            .filter(|_| !on_host)
            .map(|it| it.netns.clone());
        let grace_period = entry.task.spec.container.stop_grace();
        let drain = (operation == Operation::Drain).then(|| entry.begin_drain());
        let span = tracing::error_span!(parent: None, "task", name = %entry.task.name(), ?operation);
        let run = async move {
            let done = match operation {
                Operation::Prepare => match launch {
                    Ok(None) => Ok(Outcome::Cancelled),
                    Ok(Some(launch)) => prepare(&*runtime, launch, images, &stop_requested, &events).await,
                    Err(error) => Ok(Outcome::Failed(Failure {
                        error: error.to_string(),
                        origin: Origin::Spec,
                    })),
                },
                Operation::Start => runtime.start(&id).await.map(Outcome::Started),
                // Skip connection draining for a task that shares the node's network namespace. The task's connections
                // cannot be distinguished from the node's own.
                Operation::Flush if on_host => Ok(Outcome::Flushed),
                Operation::Drain => {
                    if let Some(((time, cancel_drain), netns)) = drain.zip(netns) {
                        drain::drain(&*runtime, &id, &netns, time, cancel_drain).await;
                    }
                    Ok(Outcome::Drained)
                }
                Operation::Flush => {
                    drain::flush(&*runtime, &id).await;
                    Ok(Outcome::Flushed)
                }
                Operation::Stop => drain::stop(&*runtime, &id, netns.as_deref(), grace_period)
                    .await
                    .map(|(code, error)| Outcome::Stopped { code, error }),
                Operation::Remove => Ok(remove(&*runtime, &id, &events).await),
            };
            let outcome = done.unwrap_or_else(|error| Outcome::Failed(failure(&error)));
            tracing::debug!(
                failed = matches!(outcome, Outcome::Failed(_)),
                "task operation finished"
            );
            // Ignore a send error, which means that the agent has stopped. A restarted agent reads the task's state
            // from the runtime.
            let _ = events.send(Event::Done { task: id, outcome });
        };
        essential::spawn("task operation", run.instrument(span));
    }
}

/// Converts a runtime error into a task failure, which records whether the node, the task or its spec is at fault. The
/// error's origin is kept, except that `Origin::Node` becomes `Origin::Task` unless the node lacks something that every
/// task needs (see `RuntimeError::is_shortage`).
fn failure(error: &RuntimeError) -> Failure {
    let origin = match error.origin() {
        Origin::Node if !error.is_shortage() => Origin::Task,
        origin => origin,
    };
    Failure {
        error: error.to_string(),
        origin,
    }
}

/// Prepares a task, after downloading its image if the runtime lacks it. Returns `Outcome::Cancelled` if
/// `stop_requested` is cancelled during the download.
async fn prepare(
    runtime: &dyn Runtime,
    mut launch: TaskLaunch,
    images: Option<Arc<ImageFetcher>>,
    stop_requested: &CancellationToken,
    agent: &UnboundedSender<Event>,
) -> Result<Outcome, RuntimeError> {
    host_network::add_node_files(&mut launch).await?;
    let launch = &launch;
    let images = match (runtime.prepare(launch).await, images) {
        (Err(RuntimeError::NoSuchImage { .. }), Some(images)) => images,
        (prepared, _) => return prepared.map(Outcome::Prepared),
    };
    let fetched = tokio::spawn(
        fetch(
            Arc::clone(&images),
            launch.id,
            launch.image.clone(),
            stop_requested.clone(),
        )
        .in_current_span(),
    );
    let fetched = async { fetched.await.unwrap_or(Err(FetchError::NoManager)) };
    let mut fetching = pin!(stop_requested.run_until_cancelled(fetched));
    let mut delay = DOWNLOAD_REPORT_DELAY;
    let fetched = loop {
        if let Ok(fetched) = timeout(delay, &mut fetching).await {
            break fetched;
        }
        let _ = agent.send(Event::AwaitsImage {
            task: launch.id,
            received: images.received(&launch.image),
        });
        delay = DOWNLOAD_REPORT_INTERVAL;
    };
    match fetched {
        Some(Ok(())) => runtime.prepare(launch).await.map(Outcome::Prepared),
        Some(Err(error)) => Err(fetch_to_runtime_error(&launch.image, error)),
        None => Ok(Outcome::Cancelled),
    }
}

/// Downloads an image. The download continues for `DOWNLOAD_GRACE_PERIOD` after the task is asked to stop, because a
/// replacement task usually needs the same image.
async fn fetch(
    images: Arc<ImageFetcher>,
    task: TaskId,
    image: String,
    stop_requested: CancellationToken,
) -> Result<(), FetchError> {
    let given_up = async {
        stop_requested.cancelled().await;
        sleep(DOWNLOAD_GRACE_PERIOD).await;
    };
    tokio::select! {
        fetched = images.fetch(task, &image) => fetched,
        () = given_up => Err(FetchError::NoManager),
    }
}

/// Converts an image download error into a `RuntimeError`. The [`failure`] function later uses the error's variant to
/// decide whether the node or the task is at fault.
fn fetch_to_runtime_error(image: &str, error: FetchError) -> RuntimeError {
    let image = image.to_owned();
    match error {
        FetchError::Registry(RuntimeError::Registry(error)) => {
            RuntimeError::ImageUnavailable { image, error }
        }
        FetchError::Registry(error) | FetchError::Store(error) => error,
        // The image was downloaded from another node, but one of its layers cannot be unpacked. Report this as an
        // invalid image rather than as a failed download.
        FetchError::InvalidImage(error @ ImageError::Layer { .. }) => error.into(),
        FetchError::BothFailed { node, .. }
            if matches!(*node, FetchError::InvalidImage(ImageError::Layer { .. })) =>
        {
            fetch_to_runtime_error(&image, *node)
        }
        reason => RuntimeError::NotFetched {
            image,
            reason: chain(&reason),
        },
    }
}

/// Removes a task from the runtime. Retries with backoff until the removal succeeds or the agent stops.
async fn remove(runtime: &dyn Runtime, task: &TaskId, agent: &UnboundedSender<Event>) -> Outcome {
    let mut backoff = BACKOFF;
    while let Err(error) = runtime.remove(task).await {
        let wait = backoff.next_wait();
        tracing::warn!(%error, ?wait, "cannot remove a task; retrying");
        tokio::select! {
            () = agent.closed() => break,
            () = sleep(wait) => {}
        }
    }
    Outcome::Removed
}
