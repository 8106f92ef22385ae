//! What happens to the containers of this node's tasks.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};

use mesh_convert::event::{self, News, health_word};
use mesh_core::id::TaskId;
use mesh_core::object::Health;
use mesh_runtime::Runtime;
use mesh_runtime::container_events::{ContainerAction, ContainerEvent};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use super::{Audience, Over, sleep_until};

/// Tells what happens from when it is called; ends when this node leaves its cluster. What is remembered of the past is put into
/// `past`.
pub fn tell(
    runtime: &Arc<dyn Runtime>,
    mut health: watch::Receiver<BTreeMap<TaskId, Health>>,
    audience: Audience,
    past: &mut Vec<News>,
) -> impl Future<Output = Result<(), Over>> + Send + use<> {
    let (remembered, mut news) = runtime.container_events().follow();
    let is_asked_for = |event: &&Arc<ContainerEvent>| audience.since.is_some_and(|since| event.time >= since);
    past.extend(remembered.iter().filter(is_asked_for).map(|event| event::of_container(event)));
    let mut known = health.borrow_and_update().clone();
    // Its own news would never end.
    let runtime = Arc::downgrade(runtime);
    async move {
        let mut end = pin!(sleep_until(audience.until));
        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                event = news.recv() => match event {
                    Ok(event) => audience.tell(&event::of_container(&event)).await?,
                    // Who reads too slowly misses some.
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Err(Over),
                },
                Ok(()) = health.changed() => {
                    let now = health.borrow_and_update().clone();
                    for event in changed_health(&runtime, &known, &now).await {
                        audience.tell(&event::of_container(&event)).await?;
                    }
                    known = now;
                }
            }
        }
    }
}

/// The containers that Docker would call something else now. That they are starting it tells with their start.
async fn changed_health(
    runtime: &Weak<dyn Runtime>,
    before: &BTreeMap<TaskId, Health>,
    now: &BTreeMap<TaskId, Health>,
) -> Vec<ContainerEvent> {
    let is_news = |(task, health): &(&TaskId, &Health)| {
        let before = before.get(*task).copied().map(health_word);
        **health != Health::Starting && before != Some(health_word(**health))
    };
    let changed: Vec<_> = now.iter().filter(is_news).collect();
    let tasks = match runtime.upgrade() {
        Some(runtime) if !changed.is_empty() => runtime.list().await,
        _ => Vec::new(),
    };
    let event = |(task, health): (&TaskId, &Health)| {
        let found = tasks.iter().find(|found| found.launch.id == *task)?;
        Some(ContainerEvent::new(ContainerAction::Health(*health), &found.launch, &found.prepared))
    };
    changed.into_iter().filter_map(event).collect()
}
