//! Stops the node's service tasks when the host shuts down. `host_shutdown.rs` in `meshd` describes the whole sequence.
//!
//! The agent reports each running task as `Health::Stopping`. The leader then shuts the task down as in a rolling
//! update, so the task is removed from the load balancers and its connections are drained. The task ends in the state
//! `Shutdown` regardless of its exit code. It therefore counts neither as completed nor as a restart attempt.

use std::time::Duration;

use mesh_model::label::ATTACHMENT;
use mesh_model::object::{TaskDeparture, TaskState};
use tokio::sync::oneshot;

use super::Agent;
use crate::session::outbox::UnschedulableCause;
use crate::tasks::managed_task::ManagedTask;
use crate::tasks::state_machine::{Interruption, Wanted};

/// Maximum time for draining a task's connections during a host shutdown, regardless of the service's drain time.
const DRAIN_MAX: Duration = Duration::from_secs(30);

/// A host shutdown that is in progress.
pub(super) struct HostShutdown {
    /// Whether to delay stopping each task until the other nodes have removed it from their load balancers.
    deregister: bool,
    /// Channel that is notified once all service tasks have stopped.
    stopped: Option<oneshot::Sender<()>>,
}

/// Returns whether the task belongs to a service. The other tasks are sandboxes, which must keep running until their
/// standalone containers have stopped.
fn is_service_task(entry: &ManagedTask) -> bool {
    !entry.task.spec.container.labels.contains_key(ATTACHMENT)
}

impl Agent {
    pub(super) fn begin_host_shutdown(&mut self, deregister: bool, stopped: oneshot::Sender<()>) {
        self.outbox
            .set_unschedulable(UnschedulableCause::HostShutdown, "the host is shutting down");
        self.host_shutdown = Some(HostShutdown {
            deregister,
            stopped: Some(stopped),
        });
    }

    /// Begins stopping all service tasks if the host is shutting down. This includes tasks that were assigned to the
    /// node after the shutdown began.
    pub(super) fn stop_tasks_for_host_shutdown(&mut self) {
        let Some(HostShutdown { deregister, .. }) = self.host_shutdown else {
            return;
        };
        let mut departures = Vec::new();
        for (id, entry) in self.tasks.iter_mut().filter(|(_, entry)| is_service_task(entry)) {
            entry.drain = entry.drain.min(DRAIN_MAX);
            let run = &mut entry.run;
            // Skip tasks that are already stopping or have exited, so that they report their actual result.
            if run.wanted < Wanted::Stopped && !run.state.is_final() && !run.process.has_ended() {
                run.wanted = Wanted::Stopped;
                run.interrupt(Interruption::HostShutdown);
                let serves = run.state == TaskState::Running;
                entry.health_unreported = serves;
                // Start with a drain time of zero. The leader sends the actual drain time when it shuts the task down.
                let departure = TaskDeparture {
                    drain: Duration::ZERO,
                    deregistered: !deregister,
                };
                departures.push((*id, serves.then_some(departure)));
            }
        }
        for (id, departure) in departures {
            self.leave(id, departure);
        }
    }

    /// Notifies the daemon once a host shutdown has removed every service task and the final states are saved.
    pub(super) fn finish_host_shutdown(&mut self) {
        let Some(shutdown) = &mut self.host_shutdown else {
            return;
        };
        let mut tasks = self.tasks.values().filter(|entry| is_service_task(entry));
        let done =
            tasks.all(|entry| entry.run.state.is_final() && entry.run.removed) && self.saving.is_none();
        if let Some(stopped) = shutdown.stopped.take_if(|_| done) {
            // Ignore a send error, which means that the daemon has stopped waiting.
            let _ = stopped.send(());
        }
    }
}
