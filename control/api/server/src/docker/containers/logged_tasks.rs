//! Keeps the tasks whose log lines a client has been sent, so that the client can still inspect them.
//!
//! Docker's CLI inspects a task at its first line, and exits if the task is gone. A task can leave the task history at
//! any time before that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::object::Task;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of kept tasks. The oldest one is dropped first.
const TASKS_MAX: usize = 1024;
/// Time after which a task is no longer shown.
const LIFETIME: Duration = Duration::from_mins(10);

/// The kept tasks, oldest first.
static KEPT: Mutex<VecDeque<(Arc<Task>, Instant)>> = Mutex::new(VecDeque::new());

/// Keeps `task` for [`LIFETIME`].
pub fn keep(task: &Arc<Task>) {
    let mut kept = KEPT.lock();
    kept.retain(|(other, at)| other.id != task.id && at.elapsed() < LIFETIME);
    if kept.len() == TASKS_MAX {
        kept.pop_front();
    }
    kept.push_back((Arc::clone(task), Instant::now()));
}

/// Returns the kept task with the full ID `id`.
pub fn find(id: &str) -> Option<Arc<Task>> {
    let id: TaskId = id.parse().ok()?;
    let kept = KEPT.lock();
    let (task, at) = kept.iter().find(|(task, _)| task.id == id)?;
    (at.elapsed() < LIFETIME).then(|| Arc::clone(task))
}
