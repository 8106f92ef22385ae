//! Derives a new task's [`Succession`] from the task that it replaces.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::label::DEFAULT_HOLD;
use mesh_model::object::{Health, Service, Succession, Task, TaskState};
use mesh_model::port::Protocol;
use mesh_model::spec::{ServiceSpec, UpdateOrder};

use super::slot::Slot;
use super::task_facts::{ended_at, ended_by_itself};
use super::update_status::order;
use crate::leader::draft::Draft;
use crate::store::Store;

/// Time for which a task must run for its start to count as successful. Docker resets its restart delay after as long.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Time that a replacement has to listen, unless it has [`START_GRACE`](mesh_model::label::START_GRACE).
const DEFAULT_GRACE: Duration = Duration::from_mins(10);
/// Time for which a program must run if it has neither a health check nor a port that could show that it works.
pub(crate) const PROOF_TIME: Duration = Duration::from_secs(1);

/// Returns the succession of the new `task`, or `None` if no start of its service has succeeded yet.
pub(super) fn of(draft: &Draft<'_>, service: &Service, task: &Task) -> Option<Box<Succession>> {
    if service.spec.mode.is_job() {
        return None;
    }
    let timeout = service.spec.labels.parsed().hold.max(DEFAULT_HOLD);
    let Some(old) = predecessor(draft.store(), task) else {
        // A replica that scaling adds is expected to listen where the first replica does.
        let first = draft.store().slot_tasks(service.id, 1).find(|it| runs(it));
        let ports = first.map(|it| listening(it)).filter(|it| !it.is_empty())?;
        let required = required(service, &ports);
        return Some(Box::new(Succession {
            ports,
            required,
            timeout,
            ..Succession::default()
        }));
    };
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
    let overlaps = runs(&old) && order(service) == UpdateOrder::StartFirst;
    let ports = if ports.is_empty() { earlier.ports } else { ports };
    Some(Box::new(Succession {
        required: required(service, &ports),
        ports,
        timeout,
        grace: overlaps.then(|| start_grace(task)),
        failed_starts: if has_started { 0 } else { failed_starts },
    }))
}

/// Updates the ports of the starting task `id`. Its predecessor's report can be late, and a user can unpublish a port.
pub(super) fn refresh(draft: &mut Draft<'_>, service: &Service, id: TaskId) {
    let Some(task) = draft.store().task(id) else {
        return;
    };
    let Some(old) = task.succession.as_deref() else {
        return;
    };
    let ports = predecessor(draft.store(), task).map(|it| listening(&it));
    let ports = ports
        .filter(|it| !it.is_empty())
        .unwrap_or_else(|| old.ports.clone());
    let new = Succession {
        required: required(service, &ports),
        ports,
        ..*old
    };
    if new != *old {
        draft.put_task(Task {
            succession: Some(Box::new(new)),
            ..Task::clone(task)
        });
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
    let others = tasks
        .into_iter()
        .filter(|it| it.id != task.id && it.desired_state != TaskState::Remove);
    others.max_by_key(|it| (runs(it), it.age()))
}

/// Returns whether the task runs and is meant to keep running, whatever its health is.
fn runs(task: &Task) -> bool {
    task.should_run() && task.status.state == TaskState::Running
}

fn listening(task: &Task) -> BTreeSet<u16> {
    task.status
        .container
        .as_ref()
        .map_or_default(|it| it.listening.clone())
}

pub(crate) fn start_grace(task: &Task) -> Duration {
    task.spec
        .container
        .label_values()
        .start_grace
        .unwrap_or(DEFAULT_GRACE)
}

/// Returns whether the container of `task` has neither a health check nor a listening port.
pub(crate) fn is_silent(task: &Task) -> bool {
    let container = task.status.container.as_ref();
    container.is_some_and(|it| it.health == Health::None && it.listening.is_empty())
}

/// Returns a required port on which the running `task` does not listen. A health check proves nothing about the port,
/// because it usually connects to 127.0.0.1.
pub(crate) fn missing_port(service: &Service, task: &Task) -> Option<u16> {
    let container = task.status.container.as_ref().filter(|_| runs(task))?;
    let mut missing = task
        .succession
        .as_ref()?
        .required
        .difference(&container.listening)
        .copied();
    missing.find(|port| declared(&service.spec).contains(port))
}

/// Returns the declared ports among the old task's `ports`. If the update replaces all of them, returns the new ones.
fn required(service: &Service, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let now = declared(&service.spec);
    let before = service.previous_spec.as_deref().map_or_default(declared);
    if now.is_disjoint(ports) && !before.is_disjoint(ports) {
        &now - &before
    } else {
        &now & ports
    }
}

/// Returns the TCP ports that `spec` publishes, routes or proxies.
pub(crate) fn declared(spec: &ServiceSpec) -> BTreeSet<u16> {
    let published = spec
        .endpoint
        .ports
        .iter()
        .filter(|port| port.protocol == Protocol::Tcp);
    let proxied = spec.labels.parsed().protocols.keys().copied();
    published
        .map(|port| port.target.get())
        .chain(spec.routing().ports())
        .chain(proxied)
        .collect()
}
