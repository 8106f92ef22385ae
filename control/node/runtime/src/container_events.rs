//! What users follow: the containers of tasks as they are created, start, end and go, with the last of what was told before.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use mesh_core::object::Health;
use mesh_core::time::Timestamp;
use tokio::sync::broadcast;

use crate::mutex::locked;
use crate::native::clock::now;
use crate::task::{PreparedTask, TaskLaunch};

/// Events that are remembered, as many as Docker does. A follower that leaves more unread misses some.
const REMEMBERED: usize = 256;

/// What happened to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerAction {
    /// It is there.
    Create,
    /// Its process runs.
    Start,
    /// Its process ended.
    Die {
        /// Exit status, 128 + signal number for a signal.
        code: i32,
    },
    /// It is removed.
    Destroy,
    /// Its probe says something else, which those tell who probe.
    Health(Health),
}

/// Something that happened to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerEvent {
    /// What.
    pub action: ContainerAction,
    /// When.
    pub time: Timestamp,
    /// Container id, 64 hexadecimal digits.
    pub container_id: String,
    /// The container's name.
    pub name: String,
    /// Image reference.
    pub image: String,
    /// Labels of the container.
    pub labels: BTreeMap<String, String>,
}

impl ContainerEvent {
    /// What has just happened to the container of a task.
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

/// The events of a runtime's containers; clones are the same.
#[derive(Debug, Clone)]
pub struct ContainerEvents {
    past: Arc<Mutex<VecDeque<Arc<ContainerEvent>>>>,
    followers: broadcast::Sender<Arc<ContainerEvent>>,
}

impl Default for ContainerEvents {
    fn default() -> Self {
        Self { past: Arc::default(), followers: broadcast::channel(REMEMBERED).0 }
    }
}

impl ContainerEvents {
    /// Tells and remembers what has just happened to the container of a task.
    pub fn tell(&self, action: ContainerAction, launch: &TaskLaunch, prepared: &PreparedTask) {
        let event = Arc::new(ContainerEvent::new(action, launch, prepared));
        let mut past = locked(&self.past);
        if past.len() >= REMEMBERED {
            past.pop_front();
        }
        past.push_back(Arc::clone(&event));
        // Nobody may follow.
        let _ = self.followers.send(event);
    }

    /// What is remembered, and what comes: nothing is missing between the two, and nothing is in both.
    pub fn follow(&self) -> (Vec<Arc<ContainerEvent>>, broadcast::Receiver<Arc<ContainerEvent>>) {
        let past = locked(&self.past);
        (past.iter().cloned().collect(), self.followers.subscribe())
    }
}
