//! Container lifecycle events for `docker events`, with a history of the most recent events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mesh_model::object::Health;
use mesh_model::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::native::clock::now;
use crate::task::{PreparedTask, TaskLaunch};

/// Number of events in the history, the same as in Docker. A subscriber that falls further behind misses events.
const HISTORY_LEN: usize = 256;

/// The kind of a container event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerAction {
    /// The container was created.
    Create,
    /// The container's main process started.
    Start,
    /// The container's main process exited.
    Die {
        /// Exit status, or 128 plus the number of the signal that killed the process.
        code: i32,
    },
    /// The container was removed.
    Destroy,
    /// The container's health changed. Runtimes do not emit this action, because they do not track health.
    Health(Health),
}

/// A lifecycle event of a task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerEvent {
    pub action: ContainerAction,
    pub time: Timestamp,
    /// Container ID, 64 hexadecimal digits.
    pub container_id: String,
    /// Container name.
    pub name: String,
    /// Image reference.
    pub image: String,
    /// Labels of the container.
    pub labels: BTreeMap<String, String>,
}

impl ContainerEvent {
    /// Creates an event for a task's container, with the current time.
    pub fn new(action: ContainerAction, launch: &TaskLaunch, prepared: &PreparedTask) -> Self {
        Self {
            action,
            time: now(),
            container_id: prepared.container_id.clone(),
            name: launch.name.clone(),
            image: launch.image.clone(),
            labels: launch.container_labels(),
        }
    }
}

/// A broadcast channel for container events that also keeps recent events. Clones share the channel and the history.
#[derive(Debug, Clone)]
pub struct ContainerEvents {
    history: Arc<Mutex<VecDeque<Arc<ContainerEvent>>>>,
    subscribers: broadcast::Sender<Arc<ContainerEvent>>,
}

impl Default for ContainerEvents {
    fn default() -> Self {
        Self {
            history: Arc::default(),
            subscribers: broadcast::channel(HISTORY_LEN).0,
        }
    }
}

impl ContainerEvents {
    /// Adds an event to the history and sends it to all subscribers.
    pub fn emit(&self, action: ContainerAction, launch: &TaskLaunch, prepared: &PreparedTask) {
        let event = Arc::new(ContainerEvent::new(action, launch, prepared));
        let mut history = self.history.lock();
        if history.len() >= HISTORY_LEN {
            history.pop_front();
        }
        history.push_back(Arc::clone(&event));
        // Sending fails only if there are no subscribers.
        let _ = self.subscribers.send(event);
    }

    /// Returns the history and a receiver for later events. No event is missed or duplicated between the two.
    pub fn follow(&self) -> (Vec<Arc<ContainerEvent>>, broadcast::Receiver<Arc<ContainerEvent>>) {
        let history = self.history.lock();
        (history.iter().cloned().collect(), self.subscribers.subscribe())
    }
}
