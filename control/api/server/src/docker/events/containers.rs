//! Events of the containers on this node's runtime.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};

use mesh_convert::event::{self, FilterableEvent, health_name};
use mesh_model::id::TaskId;
use mesh_model::object::Health;
use mesh_runtime::Runtime;
use mesh_runtime::container_events::{ContainerAction, ContainerEvent};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use super::{StreamClosed, Subscriber, sleep_until};

/// Returns a future that sends container and health events to the API client until the node leaves its cluster. The
/// subscription starts during this call, before the future is polled.
///
/// If the client set the `since` parameter, the events that the runtime has recorded since that time are appended to
/// `past`.
pub fn send_container_events(
    runtime: &Arc<dyn Runtime>,
    mut health: watch::Receiver<BTreeMap<TaskId, Health>>,
    subscriber: Subscriber,
    past: &mut Vec<FilterableEvent>,
) -> impl Future<Output = Result<(), StreamClosed>> + Send + use<> {
    let (recorded, mut events) = runtime.container_events().follow();
    let is_in_range =
        |event: &&Arc<ContainerEvent>| subscriber.since.is_some_and(|since| event.time >= since);
    past.extend(
        recorded
            .iter()
            .filter(is_in_range)
            .map(|event| event::from_container_event(event)),
    );
    let mut known = health.borrow_and_update().clone();
    // Hold only a weak reference to the container runtime. A strong reference would keep the runtime's event channel
    // open forever.
    let runtime = Arc::downgrade(runtime);
    async move {
        let mut end = pin!(sleep_until(subscriber.until));
        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                event = events.recv() => match event {
                    Ok(event) => subscriber.emit(&event::from_container_event(&event)).await?,
                    // The client read too slowly and has missed some events. Continue with the next available event.
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Err(StreamClosed),
                },
                Ok(()) = health.changed() => {
                    let now = health.borrow_and_update().clone();
                    for event in changed_health(&runtime, &known, &now).await {
                        subscriber.emit(&event::from_container_event(&event)).await?;
                    }
                    known = now;
                }
            }
        }
    }
}

/// Returns an event for each container whose Docker health status has changed. As in Docker, there is no event for
/// `starting`.
async fn changed_health(
    runtime: &Weak<dyn Runtime>,
    before: &BTreeMap<TaskId, Health>,
    now: &BTreeMap<TaskId, Health>,
) -> Vec<ContainerEvent> {
    let has_changed = |(task, health): &(&TaskId, &Health)| {
        let before = before.get(*task).copied().map(health_name);
        **health != Health::Starting && before != Some(health_name(**health))
    };
    let changed: Vec<_> = now.iter().filter(has_changed).collect();
    let tasks = match runtime.upgrade() {
        Some(runtime) if !changed.is_empty() => runtime.list().await,
        _ => Vec::new(),
    };
    let event = |(task, health): (&TaskId, &Health)| {
        let found = tasks.iter().find(|found| found.launch.id == *task)?;
        Some(ContainerEvent::new(
            ContainerAction::Health(*health),
            &found.launch,
            &found.prepared,
        ))
    };
    changed.into_iter().filter_map(event).collect()
}
