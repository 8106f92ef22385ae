//! Keeps the report of this node's volumes current. The session sends it to the leader with the node's description.
//! Also removes the anonymous volumes of old tasks, and the files of interrupted backups and restores.

use std::sync::Arc;
use std::time::Duration;

use mesh_runtime::volume::anonymous::{Histories, Pruner};
use mesh_runtime::volume::transfer::remove_leftovers;
use mesh_runtime::volume::{Volumes, report};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::handle::{AgentHandle, Event};
use crate::host::node_description::Describer;

/// Interval at which the volumes are listed, to notice changes that did not go through meshd's API.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before a failed listing is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reports the volumes through `describer` until `stop` is cancelled.
pub async fn run(
    describer: Describer,
    volumes: Arc<dyn Volumes>,
    agent: AgentHandle,
    stop: CancellationToken,
) {
    let scan = async {
        tokio::join!(
            keep_reporting(&describer, &*volumes),
            keep_pruning(&agent, &*volumes),
            clean_up(&*volumes)
        );
    };
    stop.run_until_cancelled(scan).await;
    describer.volumes.send_replace(None);
}

async fn keep_reporting(describer: &Describer, volumes: &dyn Volumes) {
    loop {
        // Keep the previous report after a failure. An empty report would mean that the volumes are gone.
        let listed =
            report(volumes).await.inspect_err(|error| tracing::debug!(%error, "cannot list the volumes"));
        let delay = if listed.is_ok() { SCAN_INTERVAL } else { RETRY_DELAY };
        if let Ok(new) = listed {
            describer.volumes.send_if_modified(|old| old.replace(new.clone()) != Some(new));
        }
        let _elapsed = timeout(delay, describer.volumes_changed.notified()).await;
    }
}

/// Deletes the files that the previous meshd left next to the volumes, as soon as the volumes can be listed.
async fn clean_up(volumes: &dyn Volumes) {
    let listed = loop {
        match volumes.list().await {
            Ok(listed) => break listed,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    for volume in listed {
        if let Err(error) = remove_leftovers(volume).await {
            tracing::warn!(%error, "cannot delete the files of an interrupted backup or restore");
        }
    }
}

async fn keep_pruning(agent: &AgentHandle, volumes: &dyn Volumes) {
    let mut pruner = Pruner::default();
    loop {
        sleep(SCAN_INTERVAL).await;
        let Some(histories) = volumes.list().await.ok().and_then(Histories::of) else { continue };
        // Ask after listing, so that the answer includes the service of every listed volume that still has one.
        let (reply, retention) = oneshot::channel();
        drop(agent.events.send(Event::GetRetention(reply)));
        let Ok(Some((names, limit))) = retention.await else { continue };
        let (limit, exists) =
            (usize::try_from(limit).unwrap_or(usize::MAX), |id| names.services.contains_key(&id));
        if let Err(error) = pruner.prune(volumes, histories, limit, exists).await {
            tracing::warn!(%error, "cannot remove old anonymous volumes");
        }
    }
}
