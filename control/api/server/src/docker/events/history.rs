//! A manager's in-memory history of cluster events, from which `GET /events?since=TIME` is served.

use std::collections::VecDeque;
use std::sync::Arc;

use mesh_convert::event::{self, FilterableEvent};
use mesh_core::store::Store;
use mesh_core::time::Timestamp;
use tokio::sync::{mpsc, oneshot};

use super::cluster::ClusterEvents;
use crate::cluster::store::ReplicatedStore;

/// Maximum number of events in the history. Task events are counted separately, so that a crashing service does not
/// displace the other events. Docker keeps 256 events.
const EVENTS_MAX: usize = 1024;

/// The recorded events, and the state of the store after the last recorded change.
type Snapshot = (Vec<FilterableEvent>, Store);

/// A handle to the task that records a manager's cluster events. The task ends when all handles have been dropped or
/// the store has stopped.
#[derive(Clone)]
pub struct EventHistory(mpsc::Sender<oneshot::Sender<Snapshot>>);

impl EventHistory {
    /// Starts recording the events of `replicated`. The history begins with the events that can be reconstructed from
    /// the existing objects.
    pub fn record(replicated: Arc<dyn ReplicatedStore>) -> Self {
        let (handle, mut requests) = mpsc::channel::<oneshot::Sender<Snapshot>>(1);
        let mut source = ClusterEvents::subscribe(replicated);
        tokio::spawn(async move {
            let mut recent = Recent::default();
            recent.extend(event::replay_since(&source.store, Timestamp::ZERO));
            loop {
                // Record all pending changes before serving a request, so that a snapshot is never outdated.
                tokio::select! {
                    biased;
                    events = source.next() => match events {
                        Some(events) => recent.extend(events),
                        None => return,
                    },
                    request = requests.recv() => match request {
                        Some(reply) => drop(reply.send((recent.all(), source.store.clone()))),
                        None => return,
                    },
                }
            }
        });
        Self(handle)
    }

    /// Returns the recorded events and the state of the store after the last recorded change. Returns `None` if the
    /// store has stopped.
    pub(super) async fn snapshot(&self) -> Option<Snapshot> {
        let (reply, snapshot) = oneshot::channel();
        self.0.send(reply).await.ok()?;
        snapshot.await.ok()
    }
}

/// The most recent events, oldest first.
#[derive(Default)]
struct Recent {
    tasks: VecDeque<FilterableEvent>,
    others: VecDeque<FilterableEvent>,
}

impl Recent {
    fn extend(&mut self, events: Vec<FilterableEvent>) {
        for item in events {
            let queue = if item.event.kind == "task" { &mut self.tasks } else { &mut self.others };
            if queue.len() == EVENTS_MAX {
                queue.pop_front();
            }
            queue.push_back(item);
        }
    }

    fn all(&self) -> Vec<FilterableEvent> {
        self.others.iter().chain(&self.tasks).cloned().collect()
    }
}
