//! One lock for each task, held while it is prepared, started or removed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use mesh_core::id::TaskId;

use crate::mutex::locked;

/// The lock of one task.
pub type TaskLock = tokio::sync::Mutex<()>;

/// The locks that anybody holds or waits for.
#[derive(Debug, Default)]
pub struct TaskLocks(Mutex<HashMap<TaskId, Weak<TaskLock>>>);

impl TaskLocks {
    /// The lock of this task, the same for all who ask.
    pub fn of(&self, task: TaskId) -> Arc<TaskLock> {
        let mut locks = locked(&self.0);
        if let Some(lock) = locks.get(&task).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(TaskLock::default());
        locks.insert(task, Arc::downgrade(&lock));
        lock
    }
}
