//! Adopts the tasks of a previous daemon after a restart or crash. The tasks are found in the agent's saved state and
//! in the container runtime.
//!
//! This module does not remove leftover network interfaces or pinned BPF objects. `Dataplane::apply` removes them once
//! the desired network no longer contains them. The crate documentation describes the whole restart sequence.

use mesh_model::id::TaskId;
use mesh_model::name::NameError;
use mesh_model::object::{Task, TaskState};
use mesh_model::spec::{ContainerSpec, Placement, RestartPolicy, TaskSpec, sandbox_spec};
use mesh_runtime::task::{ExistingTask, RunState, TaskLaunch};
use tokio::sync::oneshot;

use super::Agent;
use crate::saved_state::{SavedState, SavedTask};
use crate::tasks::managed_task::ManagedTask;
use crate::tasks::state_machine::{EndpointPhase, Failure, Interruption, Process, TaskRun, Wanted, is_final};
use crate::tasks::unassigned;

impl Agent {
    /// Restores the state that the previous daemon saved. `found` lists the tasks that exist in the container runtime.
    /// A task that is in `found` but not in `saved` keeps running until the managers send this node's assignments.
    pub(super) fn adopt(&mut self, saved: SavedState, found: Vec<ExistingTask>) {
        self.last_dns_client = saved.last_dns_client;
        self.holds = saved.holds;
        // Skip standalone containers (those without a service), because `mesh-standalone` manages them.
        let found = found
            .into_iter()
            .filter(|found| found.launch.standalone.is_none());
        self.unknown = found.map(|found| (found.launch.id, found)).collect();
        for (id, mut task) in saved.tasks {
            // The runtime may recognize more local data than the release that started the task.
            if let Some((container, found)) = task.status.container.as_mut().zip(self.unknown.get(&id)) {
                container.local_data = found.prepared.local_data;
            }
            let known = saved.set.tasks.get(&id);
            let wanted = known.map_or(Wanted::Gone, |task| Wanted::of(task.desired_state));
            self.outbox.put(id, task.status.clone());
            self.take_over(task, wanted);
            self.leave(id, known.and_then(|task| task.departure));
        }
        for id in self.unknown.keys() {
            tracing::warn!(task = %id, "found a task that is not in the saved state; keeping it until assignments arrive");
        }
        (self.set, self.version) = (saved.set, saved.version);
        self.renderer.gateway.is_restored = true;
    }

    /// Starts managing the task `saved`. `wanted` is the state that the task should reach. If the task already exists
    /// in the runtime, the agent resumes from the state that the runtime reports.
    pub(super) fn take_over(&mut self, saved: SavedTask, wanted: Wanted) {
        let id = saved.task.id;
        let found = self.unknown.remove(&id);
        let is_interrupted = found.as_ref().is_some_and(|found| found.is_interrupted);
        let mut run = TaskRun::adopted(
            wanted,
            saved.status.state,
            found.map(|it| (it.prepared, it.state)),
        );
        if saved.dns_client.is_none() {
            // A task gets its `dns_client` address when it is attached to its networks. This task has no such address,
            // so mark it as detached. The agent will attach it later.
            run.endpoint_phase = EndpointPhase::Detached;
            run.settled = true;
        }
        let container = &saved.task.spec.container;
        run.until_exit = container.label_values().until_exit;
        if is_interrupted {
            run.interrupt(Interruption::Runtime);
        }
        if run.process.has_ended() && run.prepared.as_ref().is_some_and(|it| !it.netns.exists()) {
            run.interrupt(Interruption::Lost);
        }
        run.restarts = saved.status.restarts();
        let has_contents = !container.secrets.is_empty() || !container.configs.is_empty();
        if has_contents && run.process == Process::None && !is_final(run.state) {
            // Prepare the task again after the managers have resent its secrets and configs. Secrets and configs are
            // never persisted, so the agent lost them when it restarted.
            run.awaits_secrets_and_configs = true;
            run.prepared = None;
            run.endpoint_phase = EndpointPhase::Detached;
            run.settled = true;
        }
        let mut entry = ManagedTask::new(saved, run);
        if entry.is_local() && !is_final(entry.run.state) {
            entry.run.wanted = Wanted::Running;
        }
        self.tasks.insert(id, entry);
    }

    /// Starts a sandbox task for the standalone container named `container`. The task's only purpose is to hold that
    /// container's network namespace. The task is not reported to the managers (see [`ManagedTask::is_local`]). The
    /// agent discards the task when the task's process exits.
    pub(super) fn add_sandbox(
        &mut self,
        id: TaskId,
        container: String,
        started: oneshot::Sender<Result<(), Failure>>,
    ) {
        let spec = sandbox_spec(container, None);
        let Ok(task) = unassigned::task(id, "run", spec, TaskState::Assigned) else {
            return;
        };
        let saved = SavedTask::from_task(Task {
            desired_state: TaskState::Running,
            ..task
        });
        let mut entry = ManagedTask::new(saved, TaskRun::new(Wanted::Running));
        entry.started = Some(started);
        self.tasks.insert(id, entry);
        self.unsaved = true;
    }

    /// Starts managing every assigned task that the agent does not track yet.
    pub(super) fn add_assigned_tasks(&mut self) {
        let assigned = self
            .set
            .tasks
            .values()
            .filter(|task| !self.tasks.contains_key(&task.id));
        let assigned: Vec<Task> = assigned.cloned().collect();
        for task in assigned {
            let wanted = Wanted::of(task.desired_state);
            self.take_over(SavedTask::from_task(task), wanted);
        }
    }

    /// Schedules the removal of the runtime's tasks that are neither in the saved state nor in the assignments.
    pub(super) fn discard_unknown(&mut self) {
        for (
            id,
            ExistingTask {
                launch,
                prepared,
                state,
                ..
            },
        ) in std::mem::take(&mut self.unknown)
        {
            let reached = if state == RunState::Prepared {
                TaskState::Ready
            } else {
                TaskState::Running
            };
            let task = match launched(&launch, reached) {
                Ok(task) => task,
                Err(error) => {
                    tracing::error!(task = %id, %error, "cannot remove an unassigned task because its name is invalid");
                    continue;
                }
            };
            tracing::warn!(task = %id, "stopping and removing a task that is not assigned to this node");
            let mut run = TaskRun::adopted(Wanted::Gone, reached, Some((prepared, state)));
            // Let the task stop immediately. Normally, the agent first waits for a network update that stops traffic to
            // the task. An unassigned task is not in the node's network configuration, so there is no update to wait
            // for.
            run.endpoint_phase = EndpointPhase::Draining;
            run.settled = true;
            self.tasks
                .insert(id, ManagedTask::new(SavedTask::from_task(task), run));
        }
    }

    /// Records that the process of task `id` has ended, although its exit code is not known yet. The task is reported
    /// as failing, so that all nodes stop sending traffic to it.
    pub(super) fn gone(&mut self, id: TaskId) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if matches!(entry.run.process, Process::Running { .. }) {
            entry.run.mark_process_gone();
            entry.health_unreported = true;
            entry.cancel_drain = None;
        }
    }

    /// Records the exit code of a task's process, and cancels any connection draining.
    pub(super) fn exited(&mut self, id: TaskId, code: i32) {
        if let Some(entry) = self.tasks.get_mut(&id) {
            entry.run.process = Process::Exited { code };
            entry.cancel_drain = None;
        } else if let Some(found) = self.unknown.get_mut(&id) {
            found.state = RunState::Exited { code };
        }
    }
}

/// Reconstructs a task from its launch parameters. The result is incomplete, but sufficient to stop and remove the
/// task.
fn launched(launch: &TaskLaunch, state: TaskState) -> Result<Task, NameError> {
    let spec = TaskSpec {
        container: ContainerSpec {
            image: launch.image.clone(),
            options: launch.options.clone(),
            ..ContainerSpec::default()
        },
        resources: launch.resources.clone(),
        restart: RestartPolicy::default(),
        placement: Placement::default(),
        networks: Vec::new(),
        force_update: 0,
    };
    unassigned::task(
        launch.id,
        launch.name.split('.').next().unwrap_or_default(),
        spec,
        state,
    )
}
