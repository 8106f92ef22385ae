//! Derives a new task's [`Succession`] from the task that it replaces.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::slot::Slot;
use super::task_facts::{ended_at, ended_by_itself};
use super::update_status::order;
use crate::draft::Draft;
use crate::id::TaskId;
use crate::label::DEFAULT_HOLD;
use crate::object::{Service, Succession, Task, TaskState};
use crate::port::Protocol;
use crate::spec::UpdateOrder;
use crate::store::Store;

/// Time for which a task must run for its start to count as successful. Docker resets its restart delay after as long.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Time that a start-first replacement has to listen, unless it has [`START_GRACE`](crate::label::START_GRACE).
const DEFAULT_GRACE: Duration = Duration::from_mins(10);

/// Returns the succession of the new `task`, or `None` if its replica has not had a successful start yet.
pub(super) fn of(draft: &Draft<'_>, service: &Service, task: &Task) -> Option<Box<Succession>> {
    if service.spec.mode.is_job() {
        return None;
    }
    let old = predecessor(draft.store(), task)?;
    let ports = listening(&old);
    let earlier = old.succession.as_deref().cloned().unwrap_or_default();
    let has_started = old.running_at.is_some_and(|at| {
        let has_lasted = ended_at(draft, &old).since(at) >= STABLE_AFTER;
        !ended_by_itself(&old) || (has_lasted && (earlier.ports.is_empty() || !ports.is_empty()))
    });
    if old.succession.is_none() && !has_started && ports.is_empty() {
        return None;
    }
    let failed_starts = earlier.failed_starts.saturating_add(ended_by_itself(&old).into());
    let overlaps = serves(&old) && order(service) == UpdateOrder::StartFirst;
    Some(Box::new(Succession {
        required: required(service, &ports),
        ports: if ports.is_empty() { earlier.ports } else { ports },
        timeout: service.spec.labels.parsed().hold.max(DEFAULT_HOLD),
        grace: overlaps.then(|| task.spec.container.label_values().start_grace.unwrap_or(DEFAULT_GRACE)),
        failed_starts: if has_started { 0 } else { failed_starts },
    }))
}

/// Updates the ports of the starting task `id`. Its predecessor's report can be late, and a user can unpublish a port.
pub(super) fn refresh(draft: &mut Draft<'_>, service: &Service, id: TaskId) {
    let Some(task) = draft.store().task(id) else { return };
    let Some(old) = task.succession.as_deref() else { return };
    let ports = predecessor(draft.store(), task).map(|it| listening(&it)).unwrap_or_default();
    let new = Succession { required: required(service, &ports), ports, ..*old };
    if !new.ports.is_empty() && new != *old {
        draft.put_task(Task { succession: Some(Box::new(new)), ..Task::clone(task) });
    }
}

/// Returns the task that serves in the slot of `task`, or else the slot's newest other task.
fn predecessor(store: &Store, task: &Task) -> Option<Arc<Task>> {
    // A global service changes its slot when it follows a volume.
    let tasks = if task.slot == 0 && store.has_cluster_volumes(task) {
        store.service_tasks(task.service).cloned().collect()
    } else {
        Slot::of(task).tasks(store)
    };
    let others = tasks.into_iter().filter(|it| it.id != task.id && it.desired_state != TaskState::Remove);
    others.max_by_key(|it| (serves(it), it.age()))
}

fn serves(task: &Task) -> bool {
    task.should_run() && task.status.state == TaskState::Running
}

fn listening(task: &Task) -> BTreeSet<u16> {
    task.status.container.as_ref().map(|it| it.listening.clone()).unwrap_or_default()
}

/// Returns those TCP `ports` that `service` publishes, routes or proxies.
fn required(service: &Service, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let published = service.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let proxied = service.spec.labels.parsed().protocols.keys().copied();
    let declared =
        published.map(|port| port.target.get()).chain(service.spec.routing().ports()).chain(proxied);
    declared.filter(|port| ports.contains(port)).collect()
}
