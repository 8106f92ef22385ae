//! A manager's in-memory history of cluster events, from which `GET /events?since=TIME` is served.

use std::sync::Arc;
use std::time::Duration;

use mesh_convert::event::{self, FilterableEvent};
use mesh_core::store::Store;
use mesh_core::store::fair_log::{Entry, FairLog};
use mesh_model::time::Timestamp;
use mesh_process::limits::Resource;
use tokio::sync::{mpsc, oneshot};

use crate::events::ClusterEvents;
use crate::store::ReplicatedStore;

/// Maximum number of events in the history. Task events are counted separately, because they are far more frequent.
/// An event counts once for every started [`EVENT_BYTES`]. Docker keeps 256 events.
const EVENTS_MAX: usize = 1024;
const EVENT_BYTES: usize = 4096;

/// The age below which the eviction of an event is reported. Task events are exempt, because any large deployment
/// evicts them.
const RECENT: Duration = Duration::from_mins(1);

const EVENT_HISTORY: Resource = Resource {
    name: "event-history",
    finding: "filled the event history within a minute, so its recent events are being lost; inspect them with \
              `meshctl events --since 1m`",
};

/// The contents of the history.
pub struct Snapshot {
    pub events: Vec<FilterableEvent>,
    /// The state of the store after the last recorded change.
    pub store: Store,
    /// The time until which events other than those of tasks may be missing.
    pub lost_until: Option<Timestamp>,
    /// The time until which task events have been evicted.
    pub tasks_lost_until: Option<Timestamp>,
}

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
                        Some(reply) => drop(reply.send(Snapshot {
                            events: recent.all(),
                            store: source.store.clone(),
                            lost_until: evicted_until(&recent.others).max(source.missed_until),
                            tasks_lost_until: evicted_until(&recent.tasks),
                        })),
                        None => return,
                    },
                }
            }
        });
        Self(handle)
    }

    /// Returns the contents of the history, or `None` if the store has stopped.
    pub async fn snapshot(&self) -> Option<Snapshot> {
        let (reply, snapshot) = oneshot::channel();
        self.0.send(reply).await.ok()?;
        snapshot.await.ok()
    }
}

type Log = FairLog<String, Arc<FilterableEvent>, EVENTS_MAX>;

/// Returns the time of the event that follows the newest evicted event of `log`.
fn evicted_until(log: &Log) -> Option<Timestamp> {
    let previous = std::iter::once(0).chain(log.after(0).map(|(sequence, _)| sequence));
    let after_gaps = log
        .after(0)
        .zip(previous)
        .filter(|((sequence, _), previous)| *sequence > previous + 1);
    after_gaps.map(|((_, item), _)| item.time()).max()
}

/// The most recent events, oldest first.
#[derive(Default)]
struct Recent {
    tasks: Log,
    others: Log,
}

impl Recent {
    fn extend(&mut self, events: Vec<FilterableEvent>) {
        for item in events {
            let is_task = item.event.kind == "task";
            let log = if is_task {
                &mut self.tasks
            } else {
                &mut self.others
            };
            if let Some(oldest) = log.oldest_of_dominant_owner().filter(|_| !is_task)
                && item.time().since(oldest.item.time()) < RECENT
            {
                EVENT_HISTORY.reached(&oldest.owner);
            }
            let owner = item.owner.clone();
            let weight = item.text_bytes().div_ceil(EVENT_BYTES);
            log.push(Entry {
                owner,
                weight,
                item: Arc::new(item),
            });
        }
    }

    fn all(&self) -> Vec<FilterableEvent> {
        self.others
            .after(0)
            .chain(self.tasks.after(0))
            .map(|(_, item)| FilterableEvent::clone(item))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::command::{AttachContainer, attach_container};
    use mesh_core::testing::{VirtualCluster, network_spec, service_spec};
    use mesh_model::id::NodeId;
    use mesh_model::spec::NetworkSpec;

    use super::*;

    #[test]
    fn busy_service_or_node_displaces_only_its_own_events() {
        let mut cluster = VirtualCluster::new(1, 1);
        cluster
            .create_network(NetworkSpec {
                attachable: true,
                ..network_spec("open")
            })
            .unwrap();
        let node = NodeId::from_bits(1);
        for name in ["quiet", "busy"] {
            cluster.create_service(service_spec(name, 1)).unwrap();
            let wanted = AttachContainer {
                networks: vec![("open".into(), Vec::new())],
                ..Default::default()
            };
            let made = attach_container(&cluster.store, node, wanted, cluster.now, &mut cluster.entropy);
            cluster.commit(&made.unwrap().1).unwrap();
        }
        cluster.run_for(Duration::from_secs(5));
        let events = event::replay_since(&cluster.store, Timestamp::ZERO);
        assert!(
            events.iter().all(|item| !item.owner.contains("run-")),
            "a node owns its containers' events"
        );
        let is_busy = |item: &FilterableEvent| item.owner == "service busy";
        let count_others = |events: &[FilterableEvent]| events.iter().filter(|item| !is_busy(item)).count();
        let mut recent = Recent::default();
        recent.extend(events.clone());
        assert_eq!(evicted_until(&recent.others), None);
        recent.extend(
            events
                .iter()
                .filter(|item| is_busy(item))
                .cycle()
                .take(8 * EVENTS_MAX)
                .cloned()
                .collect(),
        );
        assert_eq!(
            (recent.all().len(), count_others(&recent.all())),
            (2 * EVENTS_MAX, count_others(&events))
        );
        assert!(evicted_until(&recent.others).is_some());
        assert!(
            mesh_process::limits::recent()
                .iter()
                .any(|limit| limit.owner == "service busy")
        );
    }
}
