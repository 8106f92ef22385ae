//! Finds this node's containers by name or ID.

pub mod logs;
pub mod port_forward;
pub mod show;

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::store::{LookupError, pick_one};
use mesh_model::id::TaskId;
use mesh_model::object::{Health, ObjectKind};
use mesh_runtime::Runtime;
use mesh_runtime::task::{ExistingTask, RunState};

use crate::{NodeService, ServiceError};

/// A snapshot of the health status of this node's tasks.
pub struct TaskHealthSnapshot(BTreeMap<TaskId, Health>);

impl TaskHealthSnapshot {
    pub fn of(&self, task: &ExistingTask) -> Health {
        self.0.get(&task.launch.id).copied().unwrap_or_default()
    }
}

pub fn health(node: &NodeService) -> TaskHealthSnapshot {
    TaskHealthSnapshot(node.backend.health().borrow().clone())
}

pub fn is_running(task: &ExistingTask) -> bool {
    matches!(task.state, RunState::Running { .. })
}

/// Returns this node's runtime and the local task that `reference` names. Fails if no task or several tasks match.
pub async fn find(
    node: &NodeService,
    reference: &str,
) -> Result<(Arc<dyn Runtime>, ExistingTask), ServiceError> {
    let runtime = runtime(node, reference)?;
    let found = select_task(runtime.list().await, reference)?;
    Ok((runtime, found))
}

/// Returns this node's runtime. If the node has none, fails with "No such container" for `reference`.
pub fn runtime(node: &NodeService, reference: &str) -> Result<Arc<dyn Runtime>, ServiceError> {
    node.backend.runtime().map_err(|_| ServiceError::NoContainer {
        reference: reference.to_owned(),
    })
}

/// Selects a task by its name, container ID or task ID, or by a unique prefix of either ID. Fails if no task or several
/// tasks match.
pub fn select_task(tasks: Vec<ExistingTask>, reference: &str) -> Result<ExistingTask, ServiceError> {
    let name = reference.trim_start_matches('/');
    let has_id = |task: &ExistingTask, test: &dyn Fn(&str) -> bool| {
        test(&task.prepared.container_id)
            || task.launch.standalone.is_none() && test(&task.launch.id.to_string())
    };
    let is_exact_match = |task: &ExistingTask| task.launch.name == name || has_id(task, &|id| id == name);
    let (exact, others): (Vec<_>, Vec<_>) = tasks.into_iter().partition(is_exact_match);
    let has_prefix = |task: &ExistingTask| !name.is_empty() && has_id(task, &|id| id.starts_with(name));
    let prefix_matches = || others.into_iter().filter(has_prefix);
    let found = pick_one(ObjectKind::Container, name, exact, prefix_matches, |task| {
        task.launch.name.clone()
    });
    found.map_err(|error| match error {
        LookupError::NotFound { .. } => ServiceError::NoContainer {
            reference: reference.to_owned(),
        },
        several @ LookupError::Ambiguous { .. } => ServiceError::Ambiguous(several),
    })
}

/// Looks up a local task like [`find`], but fails with 409 if the task is not running.
pub async fn find_running(
    node: &NodeService,
    reference: &str,
) -> Result<(Arc<dyn Runtime>, ExistingTask), ServiceError> {
    let (runtime, found) = find(node, reference).await?;
    if !is_running(&found) {
        return Err(ServiceError::conflict(format!(
            "Container {reference} is not running"
        )));
    }
    Ok((runtime, found))
}

/// Returns the local task with exactly this ID.
pub async fn find_task(node: &NodeService, task: TaskId) -> Option<ExistingTask> {
    let runtime = node.backend.runtime().ok()?;
    runtime
        .list()
        .await
        .into_iter()
        .find(|found| found.launch.id == task)
}
