//! Applies the node's latest desired network configuration, and retries with backoff on failure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_rpc::backoff::Backoff;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::handle::Event;
use crate::network::node_network::{DesiredNetwork, NodeNetwork};

/// Backoff between attempts to apply the node's network configuration.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A node's desired network configuration, with a counter that identifies its version.
#[derive(Debug, Clone, Default)]
pub struct NumberedNetwork {
    /// Counter that increases with every change of the desired network configuration.
    pub generation: u64,
    /// The desired network configuration, or `None` until the agent has first computed it.
    pub view: Option<Arc<DesiredNetwork>>,
}

/// Applies each network configuration that arrives on `views` and reports the result to the agent, until `stop` is
/// cancelled. An update that is in progress at that point is finished first.
pub async fn run<N: NodeNetwork>(
    network: N,
    mut views: watch::Receiver<NumberedNetwork>,
    events: mpsc::UnboundedSender<Event>,
    stop: CancellationToken,
) {
    let mut backoff = BACKOFF;
    let mut reported = (0, BTreeSet::new(), true);
    let mut last_error = None;
    let mut failed_before = false;
    loop {
        let NumberedNetwork { generation, view } = views.borrow_and_update().clone();
        // Consume `view` here, so that the `Arc` is dropped right after `apply`. While it is held, the agent must clone
        // the configuration in order to modify it.
        let applied = match view {
            Some(view) => network.apply(&view).await,
            None => Ok(BTreeSet::new()),
        };
        let wait = match &applied {
            Ok(_) => {
                backoff.reset();
                None
            }
            Err(error) => {
                tracing::warn!(%error, "cannot apply the node's network configuration; retrying");
                Some(backoff.next_wait())
            }
        };
        let complete = applied.is_ok();
        // Report the error to the agent only after two failures in a row, so that a single transient failure has no
        // effect. The report makes the agent skip its usual wait for a network update before it stops a task.
        let reason = applied.as_ref().err().filter(|_| failed_before);
        let reason = reason.map(|error| (generation, error.to_string()));
        failed_before = !complete;
        // Send the agent an `Applied` event that lists the task endpoints that could not be set up. Skip the event if
        // applying the configuration failed without such a list. In that case, it is unknown which endpoints work.
        if let Some(failed) = applied.map_or_else(|error| error.endpoints, Some)
            && reported != (generation, failed.clone(), complete)
        {
            reported = (generation, failed.clone(), complete);
            // Ignore a send error, which only means that the agent has stopped.
            let _ = events.send(Event::Applied {
                generation,
                failed,
                complete,
            });
        }
        if let Some((generation, reason)) = reason
            .clone()
            .filter(|reason| last_error.as_ref() != Some(reason))
        {
            let _ = events.send(Event::ApplyFailed { generation, reason });
        }
        last_error = reason;
        tokio::select! {
            () = stop.cancelled() => return,
            changed = views.changed() => if changed.is_err() { return },
            () = network.outdated() => {}
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}
