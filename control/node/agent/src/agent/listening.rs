//! Connects each task to the [watcher of its ports](listeners).

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::name::is_sandbox;
use mesh_model::object::{Health, Startup, Succession, TaskState};
use mesh_process::essential;
use tokio::sync::watch;

use super::Agent;
use crate::handle::Event;
use crate::tasks::listeners::{self, Interest, Listening};
use crate::tasks::managed_task::ManagedTask;
use crate::tasks::state_machine::{Process, Wanted};

impl Agent {
    /// Starts, updates or stops the watcher of a task. Call this before the task advances, so that a task that has to
    /// listen first does not become `Running`.
    pub(super) fn sync_port_watcher(&mut self, id: TaskId) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        let Some((interest, prepared)) = interest(entry).zip(entry.run.prepared.as_ref()) else {
            entry.port_watcher = None;
            return;
        };
        if let Some(watcher) = &entry.port_watcher {
            watcher.send_if_modified(|old| std::mem::replace(old, interest.clone()) != interest);
            return;
        }
        let ports = entry.run.listening.ports.clone();
        // Only the watcher applies the deadlines, because the task may have begun to listen while meshd was stopped.
        let known = Listening {
            startup: interest.startup(&ports, Duration::ZERO),
            ports,
        };
        let (watcher, interests) = watch::channel(interest);
        let events = self.events.clone();
        let report = move |listening| drop(events.send(Event::Listening { task: id, listening }));
        let watching = listeners::watch(
            prepared.netns.clone(),
            entry.age(),
            known.clone(),
            interests,
            report,
        );
        essential::spawn("port watcher", watching);
        entry.port_watcher = Some(watcher);
        self.set_listening(id, known);
    }

    pub(super) fn set_listening(&mut self, id: TaskId, listening: Listening) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if interest(entry).is_none() || entry.run.listening == listening {
            return;
        }
        if entry.run.health.serves() {
            entry.run.health_error = match listening.startup {
                Startup::Awaiting(port) | Startup::Overdue(port) => {
                    format!("not listening on port {port} yet")
                }
                Startup::Done | Startup::Opening => String::new(),
            };
        }
        entry.run.listening = listening;
        entry.health_unreported = true;
    }
}

/// Returns the inputs of the task's watcher, or `None` if the task needs none.
fn interest(
    ManagedTask {
        task,
        run,
        port_watcher,
        ..
    }: &ManagedTask,
) -> Option<Interest> {
    let may_serve =
        !task.endpoints.is_empty() && task.job_iteration.is_none() && !is_sandbox(task.service_name.as_str());
    let runs = matches!(run.process, Process::Running { .. }) && !run.state.is_final();
    if !may_serve || !runs || run.health == Health::Starting {
        return None;
    }
    let succession = task.succession.as_deref().and_then(|it| it.awaited(run.health));
    let awaited = match run.listening.startup {
        Startup::Overdue(_) => return None,
        Startup::Done if run.state == TaskState::Running || port_watcher.is_some() => None,
        // A task that counts as running no longer fails for a port.
        Startup::Opening => succession.map(|it| Succession {
            required: BTreeSet::new(),
            ..it
        }),
        Startup::Done | Startup::Awaiting(_) => succession,
    };
    Some(Interest {
        awaited,
        is_stopping: run.wanted >= Wanted::Stopped,
    })
}
