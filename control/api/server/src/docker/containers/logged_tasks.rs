//! Keeps the tasks whose log lines a client has been sent, until that client has inspected them.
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
/// Time after which a task is no longer shown. Not every client inspects the tasks.
const LIFETIME: Duration = Duration::from_mins(10);

/// One entry for each expected inspection, oldest first.
static KEPT: Mutex<VecDeque<(Arc<Task>, Instant)>> = Mutex::new(VecDeque::new());

/// Keeps `task` for one inspection.
pub fn keep(task: &Arc<Task>) {
    let mut kept = KEPT.lock();
    if kept.len() == TASKS_MAX {
        kept.pop_front();
    }
    kept.push_back((Arc::clone(task), Instant::now()));
}

/// Returns the kept task with the full ID `id`.
pub fn find(id: &str) -> Option<Arc<Task>> {
    let kept = KEPT.lock();
    position(&kept, id).map(|index| Arc::clone(&kept[index].0))
}

/// Returns the kept task with the full ID `id`, and counts that as its inspection.
pub fn take(id: &str) -> Option<Arc<Task>> {
    let mut kept = KEPT.lock();
    let index = position(&kept, id)?;
    kept.remove(index).map(|(task, _)| task)
}

fn position(kept: &VecDeque<(Arc<Task>, Instant)>, id: &str) -> Option<usize> {
    let id: TaskId = id.parse().ok()?;
    kept.iter()
        .position(|(task, at)| task.id == id && at.elapsed() < LIFETIME)
}
