//! The agent's event loop.
//!
//! Each iteration handles the pending events, runs the state machine of every task, persists the state, and only then
//! starts the selected operations. The loop waits only for events, so a hung disk or task blocks neither the loop nor
//! the node's network.

mod former_routes;
mod host_shutdown;
mod listening;
mod local_restart;
mod operations;
mod rendering;
mod saving;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use mesh_dataplane::ProbeResults;
use mesh_identity::files::FileError;
use mesh_model::assignment::{AssignmentDigest, AssignmentSet, AssignmentUpdate, NodeRoleSpec};
use mesh_model::id::TaskId;
use mesh_model::object::{TaskDeparture, TaskState};
use mesh_process::essential;
use mesh_runtime::Runtime;
use mesh_runtime::error::Origin;
use mesh_runtime::health::health_tracker::HealthTracker;
use mesh_runtime::health::prober::Prober;
use mesh_runtime::starvation::Starvation;
use mesh_runtime::task::{ExistingTask, RuntimeEvent};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::host_shutdown::HostShutdown;
use self::saving::Saving;
use crate::handle::{AgentState, Event, Inbox, Outcome};
use crate::helpers::tunnel_health::TunnelHealth;
use crate::network::applied_versions::AppliedVersions;
use crate::network::facts::{Holds, LocalFacts, NodeFacts, next_dns_client};
use crate::network::node_network::NodeNetwork;
use crate::network::reconciler;
use crate::network::renderer::NetworkRenderer;
use crate::saved_state::SavedStateFile;
use crate::session::outbox::Outbox;
use crate::tasks::drain::DEREGISTRATION_TIMEOUT;
use crate::tasks::image_fetcher::ImageFetcher;
use crate::tasks::managed_task::{ManagedTask, SHORTAGE_TIMEOUT};
use crate::tasks::state_machine::{
    DeparturePhase, EndpointPhase, Failure, Interruption, Operation, Process, Step, TaskRun, Wanted, next,
};

/// The state of the agent's event loop.
pub struct Agent {
    node: NodeFacts,
    probed: ProbeResults,
    tunnels: TunnelHealth,
    runtime: Arc<dyn Runtime>,
    /// Source of the images that the runtime lacks. With `None`, a missing image is an error.
    images: Option<Arc<ImageFetcher>>,
    file: SavedStateFile,
    outbox: Outbox,
    starvation: Starvation,
    /// Sender for the agent's own event queue. Background operations report their results through it.
    events: mpsc::UnboundedSender<Event>,
    views: watch::Sender<reconciler::NumberedNetwork>,
    state: watch::Sender<AgentState>,
    role_spec: watch::Sender<Option<NodeRoleSpec>>,
    set: AssignmentSet,
    version: u64,
    /// The node-local inputs from which the latest network configuration was computed. Reset to `None` when the
    /// assignments change, which forces the configuration to be recomputed.
    rendered: Option<LocalFacts>,
    renderer: NetworkRenderer,
    holds: Holds,
    /// Versions of the node's assignments whose network configuration has not been applied yet.
    versions: AppliedVersions,
    tasks: BTreeMap<TaskId, ManagedTask>,
    /// Tasks that exist in the container runtime but are missing from the agent's saved state. They are left alone
    /// until the managers next update this node's task assignments.
    unknown: BTreeMap<TaskId, ExistingTask>,
    last_dns_client: Option<Ipv4Addr>,
    /// Whether the state has changed and must be persisted before pending operations start.
    unsaved: bool,
    /// Generation number of the network configuration that was last applied. The configuration counts as applied even
    /// if some task endpoints (listed in `failed`) could not be created.
    applied: u64,
    /// IDs of the task network endpoints that could not be created when the network configuration was last applied.
    failed: BTreeSet<u32>,
    /// Generation number of the latest network configuration that could not be applied completely, and the error
    /// message.
    network_error: Option<(u64, String)>,
    operations: Vec<(TaskId, Operation)>,
    /// The operation that is currently writing the agent's state to disk, if any.
    saving: Option<Saving>,
    /// The host shutdown that is in progress, if any.
    host_shutdown: Option<HostShutdown>,
}

/// Loads the saved state, adopts the runtime's existing tasks, and spawns the agent's event loop.
///
/// The loop ends when `stop` is cancelled. Tasks and the network keep running after that. Fails if the saved state is
/// unreadable or corrupt.
pub async fn start<N: NodeNetwork>(
    node: NodeFacts,
    runtime: Arc<dyn Runtime>,
    images: Option<Arc<ImageFetcher>>,
    network: N,
    file: SavedStateFile,
    inbox: Inbox,
    stop: CancellationToken,
) -> Result<(), FileError> {
    let saved = file.load()?;
    let runtime_events = runtime.events();
    let found = runtime.list().await;
    let Inbox {
        handle,
        events,
        state,
        role_spec,
    } = inbox;
    let (views, desired_networks) = watch::channel(reconciler::NumberedNetwork::default());
    let stopped = {
        let stop = stop.clone();
        move || stop.is_cancelled()
    };
    essential::spawn_until(
        "network reconciler",
        stopped.clone(),
        reconciler::run(network, desired_networks, handle.events.clone(), stop.clone()),
    );
    let mut agent = Agent {
        node,
        probed: ProbeResults::new(),
        tunnels: TunnelHealth::default(),
        runtime,
        images,
        file,
        outbox: handle.outbox,
        starvation: handle.starvation,
        events: handle.events,
        views,
        state,
        role_spec,
        set: AssignmentSet::default(),
        version: 0,
        rendered: None,
        renderer: NetworkRenderer::default(),
        holds: Holds::new(),
        versions: AppliedVersions::default(),
        tasks: BTreeMap::new(),
        unknown: BTreeMap::new(),
        last_dns_client: None,
        unsaved: false,
        applied: 0,
        failed: BTreeSet::new(),
        network_error: None,
        operations: Vec::new(),
        saving: None,
        host_shutdown: None,
    };
    agent.adopt(saved, found);
    // The session is already running, and must not report the saved statuses of tasks that have ended.
    agent.reconcile();
    essential::spawn_until("agent", stopped, agent.run(events, runtime_events, stop));
    Ok(())
}

impl Agent {
    async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<Event>,
        mut runtime_events: mpsc::Receiver<RuntimeEvent>,
        stop: CancellationToken,
    ) {
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                Some(event) = events.recv() => event,
                Some(event) = runtime_events.recv() => Event::Runtime(event),
                else => return,
            };
            self.handle_event(event);
            while let Ok(event) = events.try_recv() {
                self.handle_event(event);
            }
            self.reconcile();
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Update(update) => self.update(update),
            // Ignore a send error, because the caller may have stopped waiting for the reply.
            Event::GetDigest(reply) => drop(reply.send(self.assignment_digest())),
            Event::GetTasks(reply) => {
                drop(reply.send(self.tasks.values().filter_map(ManagedTask::held).collect()));
            }
            Event::GetRetention(reply) => {
                let limit = self.set.settings.task_history_limit;
                drop(reply.send((self.version > 0).then(|| (self.set.names.clone(), limit))));
            }
            Event::Runtime(RuntimeEvent::Exited { task, code }) => self.exited(task, code),
            Event::Runtime(RuntimeEvent::Gone { task }) => self.gone(task),
            Event::Runtime(RuntimeEvent::Interrupted { task }) => {
                if let Some(entry) = self.tasks.get_mut(&task) {
                    entry.run.interrupt(Interruption::Runtime);
                }
            }
            Event::Runtime(RuntimeEvent::OutOfMemory { task }) => {
                if let Some(entry) = self.tasks.get_mut(&task) {
                    // Set `out_of_memory` only if the task has a memory limit. If the OOM killer kills a task without a
                    // limit, the cause is a memory shortage on the whole node.
                    entry.run.out_of_memory = entry.task.spec.resources.limits.memory_bytes > 0;
                }
            }
            Event::Evicted { task, error } => {
                if let Some(entry) = self.tasks.get_mut(&task) {
                    entry.run.interrupt(Interruption::Eviction { error });
                }
            }
            Event::Health {
                task,
                health,
                health_error,
            } => {
                if let Some(entry) = self
                    .tasks
                    .get_mut(&task)
                    .filter(|entry| entry.run.check().is_some())
                {
                    entry.set_health(health, health_error);
                }
            }
            Event::Listening { task, listening } => self.set_listening(task, listening),
            Event::AwaitsImage { task, received } => self.report_download(task, received),
            Event::Sandbox {
                task,
                container,
                started,
            } => self.add_sandbox(task, container, started),
            Event::Facts(reply) => drop(reply.send(self.node.clone())),
            Event::Node(node) => self.node = *node,
            Event::Probed(results) => self.probed = results,
            Event::Tunnels(health) => self.tunnels = health,
            Event::HostShutdown { deregister, stopped } => self.begin_host_shutdown(deregister, stopped),
            Event::Reconcile => {}
            Event::Ping(reply) => drop(reply.send(())),
            Event::SaveTimedOut => self.save_timed_out(),
            Event::Saved => self.saved(),
            Event::RetrySave => self.unsaved = true,
            Event::DeregistrationTimeout { task } => self.deregistration_timed_out(task),
            Event::RoutesDrained(routing) => self.forget_former_routes(&routing),
            Event::Done { task, outcome } => self.done(task, outcome),
            Event::ApplyFailed { generation, reason } => self.network_error = Some((generation, reason)),
            Event::Applied {
                generation,
                failed,
                complete,
            } => {
                self.applied = generation;
                self.failed = failed;
                if complete {
                    self.network_error = None;
                    let version = self.versions.applied(generation);
                    self.acknowledge(version);
                }
            }
        }
    }

    /// Returns the version and digest of the current assignments, or `None` before the first update.
    fn assignment_digest(&self) -> Option<AssignmentDigest> {
        (self.version > 0).then(|| AssignmentDigest {
            version: self.version,
            digest: self.set.digest(),
        })
    }

    fn update(&mut self, update: AssignmentUpdate) {
        let (policies, services) = (self.set.policies.clone(), self.set.services.clone());
        if let Err(error) = self.set.apply_update(&mut self.version, update) {
            // The update is not based on the agent's current assignment version, so log and discard it. This should not
            // happen, because the version was already checked when the update arrived from the manager.
            tracing::error!(%error, "cannot apply an assignment update; discarding it");
            return;
        }
        self.versions.receive(self.version);
        self.renderer.gateway.is_restored = false;
        self.rendered = None;
        self.unsaved = true;
        self.role_spec.send_if_modified(|current| {
            let changed = current.as_ref() != Some(&self.set.role_spec);
            if changed {
                *current = Some(self.set.role_spec.clone());
            }
            changed
        });
        self.keep_former_routes(&services);
        let set = &self.set;
        for ManagedTask {
            task, last_policy, ..
        } in self.tasks.values_mut()
        {
            if set.tasks.contains_key(&task.id) && set.names.services.contains_key(&task.service) {
                *last_policy = None;
            } else if let Some(policy) = policies.get(&task.service) {
                *last_policy = Some(policy.clone());
            }
        }
        let assigned = self.tasks.values_mut().filter(|entry| !entry.is_local());
        for entry in assigned.filter(|entry| !set.tasks.contains_key(&entry.task.id)) {
            entry.run.wanted = Wanted::Gone;
            entry.leave(None);
        }
        self.add_assigned_tasks();
        self.discard_unknown();
        let mut departures = Vec::new();
        for (id, task) in &self.set.tasks {
            let Some(entry) = self.tasks.get_mut(id) else {
                continue;
            };
            entry.run.awaits_secrets_and_configs = false;
            entry.task.endpoints.clone_from(&task.endpoints);
            entry.task.succession.clone_from(&task.succession);
            entry.task.restart_labels = task.restart_labels;
            entry.follow_withdrawal(&self.set);
            let wanted = Wanted::of(task.desired_state);
            entry.run.wanted = entry.run.wanted.max(wanted);
            departures.extend((wanted >= Wanted::Stopped).then_some((*id, task.departure)));
        }
        for (id, departure) in departures {
            self.leave(id, departure);
        }
    }

    /// Updates a task's graceful shutdown phase to match `departure`, which the managers sent.
    ///
    /// A stopping task first waits until all nodes have removed the task from their load balancers. When that wait
    /// begins, this function starts a timer that limits the wait to `DEREGISTRATION_TIMEOUT`.
    fn leave(&mut self, id: TaskId, departure: Option<TaskDeparture>) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if entry.leave(departure) {
            let events = self.events.clone();
            tokio::spawn(async move {
                sleep(DEREGISTRATION_TIMEOUT).await;
                // Notify the agent that the deregistration timeout has expired. Ignore a send error, which means that
                // the agent has stopped. A restarted agent starts a new timer.
                let _ = events.send(Event::DeregistrationTimeout { task: id });
            });
        }
    }

    fn deregistration_timed_out(&mut self, id: TaskId) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if entry.run.departure == DeparturePhase::Deregistering {
            tracing::warn!(task = %id, "timed out waiting for other nodes to deregister the task; draining its connections anyway");
            entry.run.departure = DeparturePhase::Draining;
        }
    }

    fn done(&mut self, id: TaskId, outcome: Outcome) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if !matches!(outcome, Outcome::Failed(_) | Outcome::Retry) {
            entry.shortage = None;
        }
        let run = &mut entry.run;
        let operation = run.busy.take();
        match outcome {
            Outcome::Prepared(prepared) => run.set_prepared(prepared),
            Outcome::Started(pid) if run.process == Process::None => run.process = Process::Running { pid },
            Outcome::Drained if run.departure == DeparturePhase::Draining => {
                run.departure = DeparturePhase::Drained;
            }
            // Ignore these outcomes. `Started` and `Drained` are stale here, because the task changed state while the
            // operation ran. `Retry` and `Cancelled` mean that the operation did not complete.
            Outcome::Started(_) | Outcome::Drained | Outcome::Retry | Outcome::Cancelled => {}
            Outcome::Flushed => run.flushed = true,
            Outcome::Stopped { code, error } => {
                run.stop_error = error;
                run.process = Process::Exited {
                    code: code.unwrap_or(crate::tasks::state_machine::KILLED),
                };
            }
            Outcome::Removed => run.removed = true,
            Outcome::Failed(failure) => self.failed(id, operation, failure),
        }
    }

    /// Handles a failed operation on a task.
    ///
    /// If the node is short of a resource, the error is reported and the operation is retried with backoff. A stop
    /// operation is retried indefinitely, because no other node can stop the task. Other operations fail after
    /// `SHORTAGE_TIMEOUT`, so that the task can be rescheduled.
    ///
    /// An error that is not a resource shortage ends the task immediately.
    fn failed(&mut self, id: TaskId, operation: Option<Operation>, failure: Failure) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        let (verb, retry_for) = match operation {
            Some(Operation::Stop) => ("stop", Duration::MAX),
            _ => ("start", SHORTAGE_TIMEOUT),
        };
        let is_shortage = failure.origin == Origin::Node;
        let wait = is_shortage.then(|| entry.shortage.get_or_insert_default().next_wait(retry_for));
        let Some(wait) = wait.flatten() else {
            entry.run.failure = Some(failure);
            return;
        };
        tracing::warn!(task = %id, error = failure.error, ?wait, "cannot {verb} a task because of a node error; retrying");
        entry.run.busy = operation;
        if entry.set_error(
            None,
            &format!("this node cannot {verb} the task right now: {}", failure.error),
        ) {
            self.outbox.put(id, entry.status.clone());
        }
        let events = self.events.clone();
        let stop_requested = entry.stop_requested.clone();
        tokio::spawn(async move {
            if operation == Some(Operation::Stop) {
                sleep(wait).await;
            } else {
                stop_requested.run_until_cancelled(sleep(wait)).await;
            }
            let _ = events.send(Event::Done {
                task: id,
                outcome: Outcome::Retry,
            });
        });
    }

    /// Runs each task's state machine as far as possible and updates the desired network configuration. Then persists
    /// the agent's state and starts the operations that the state machines requested.
    fn reconcile(&mut self) {
        self.settle();
        self.stop_tasks_for_host_shutdown();
        let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
        for id in ids {
            self.restart_without_manager(id);
            self.sync_port_watcher(id);
            self.advance(id);
            self.sync_health_check(id);
        }
        self.render();
        self.report_network_error();
        self.save();
        self.publish_state();
        self.finish_host_shutdown();
    }

    /// Returns whether a task that the managers do not know is still running on a volume of the task `id`, or is the
    /// same replica and has been restarted by this node. The managers cannot make the task wait in those cases.
    fn awaits_unassigned_task(&self, id: TaskId) -> bool {
        let Some(own) = self
            .tasks
            .get(&id)
            .filter(|own| own.run.state < TaskState::Running)
        else {
            return false;
        };
        self.tasks.values().any(|ManagedTask { task, run, .. }| {
            let mut names = task
                .volumes
                .iter()
                .map(String::as_str)
                .chain(task.spec.node_volumes());
            run.wanted == Wanted::Gone
                && matches!(run.process, Process::Running { .. })
                && (names.any(|name| own.task.stamps.contains_key(name))
                    || (run.restarts > 0 && task.slot_name() == own.task.slot_name()))
        })
    }

    fn advance(&mut self, id: TaskId) {
        let may_start = !self.awaits_unassigned_task(id);
        while let Some(entry) = self.tasks.get_mut(&id) {
            match next(&entry.run) {
                Step::Wait => return,
                Step::Run(Operation::Start) if !may_start => return,
                Step::Report(report) => {
                    self.unsaved |= report.state >= TaskState::Starting;
                    self.report(id, report);
                }
                Step::Run(operation) => {
                    if operation == Operation::Drain {
                        entry.set_drain_time();
                        self.unsaved = true;
                    }
                    entry.run.busy = Some(operation);
                    self.operations.push((id, operation));
                }
                Step::Place(endpoint_phase) => self.set_endpoint_phase(id, endpoint_phase),
                Step::Forget => {
                    self.tasks.remove(&id);
                    self.outbox.forget(id);
                    self.unsaved = true;
                }
            }
        }
    }

    /// Queues a changed health status for the managers, and starts or stops the task's health checks as needed.
    ///
    /// The crate documentation describes how the status reaches the load balancers of the other nodes.
    fn sync_health_check(&mut self, id: TaskId) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        if entry.sync_health_status() {
            self.unsaved = true;
            self.outbox.put(id, entry.status.clone());
        }
        match (entry.run.check(), &entry.prober) {
            (None, _) => entry.prober = None,
            (Some(_), Some(_)) => {}
            (Some(check), None) => {
                let (runtime, events) = (Arc::clone(&self.runtime), self.events.clone());
                let report = move |health, health_error| {
                    // Ignore a send error, which means that the agent has stopped.
                    let _ = events.send(Event::Health {
                        task: id,
                        health,
                        health_error,
                    });
                };
                let log = self.outbox.open_health_log(id);
                let check = check
                    .clone()
                    .with_start_grace(entry.task.spec.container.label_values().start_grace);
                let tracker = HealthTracker::new(check, entry.run.health);
                let starvation = self.starvation.clone();
                entry.prober = Some(Prober::start(
                    runtime,
                    id,
                    tracker,
                    entry.age(),
                    starvation,
                    log,
                    report,
                ));
            }
        }
    }

    fn set_endpoint_phase(&mut self, id: TaskId, endpoint_phase: EndpointPhase) {
        let client = (endpoint_phase == EndpointPhase::Attached).then(|| self.dns_client(id));
        let Some(entry) = self.tasks.get_mut(&id) else {
            return;
        };
        entry.run.endpoint_phase = endpoint_phase;
        entry.run.settled = false;
        entry.required_generation = u64::MAX;
        match client {
            Some(None) => {
                let error =
                    "cannot allocate a DNS client address for the task: all addresses on this node are in \
                     use"
                    .to_owned();
                entry.run.failure = Some(Failure {
                    error,
                    origin: Origin::Node,
                });
            }
            Some(client) => entry.dns_client = client,
            None => {}
        }
    }

    fn dns_client(&mut self, id: TaskId) -> Option<Ipv4Addr> {
        if let Some(client) = self.tasks.get(&id).and_then(|entry| entry.dns_client) {
            return Some(client);
        }
        let used: BTreeSet<Ipv4Addr> = self.tasks.values().filter_map(|entry| entry.dns_client).collect();
        let client = next_dns_client(&used, self.last_dns_client)?;
        self.last_dns_client = Some(client);
        self.unsaved = true;
        Some(client)
    }

    fn acknowledge(&self, applied: Option<u64>) {
        if let Some(version) = applied {
            self.outbox.put_applied(version);
        }
    }

    fn publish_state(&self) {
        let count = |test: fn(&TaskRun) -> bool| self.tasks.values().filter(|entry| test(&entry.run)).count();
        let keepers = self.tasks.iter().filter(|(_, ManagedTask { task, run, .. })| {
            task.slot == 1
                && run
                    .prepared
                    .as_ref()
                    .is_some_and(|it| it.local_data.has_anonymous_volumes)
        });
        let state = AgentState {
            running: count(|run| matches!(run.process, Process::Running { .. })),
            present: count(|run| !run.removed),
            with_anonymous_volumes: keepers.map(|(id, _)| *id).collect(),
            ..*self.state.borrow()
        };
        self.state.send_if_modified(|old| {
            let changed = *old != state;
            *old = state;
            changed
        });
    }
}
