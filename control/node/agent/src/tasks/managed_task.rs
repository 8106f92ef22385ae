//! The agent's record of a single task.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::assignment::{AssignmentSet, HeldTask, ServiceView};
use mesh_model::label::CLOUD_METADATA;
use mesh_model::name::is_sandbox;
use mesh_model::object::{ContainerStatus, Health, Task, TaskCause, TaskDeparture, TaskState, TaskStatus};
use mesh_model::port::Protocol;
use mesh_model::time::Timestamp;
use mesh_policy::Policy;
use mesh_route::Routing;
use mesh_rpc::backoff::Backoff;
use mesh_rpc::clock::now;
use mesh_runtime::error::Origin;
use mesh_runtime::health::prober::Prober;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::helpers::request_proxy::desired::is_proxied;
use crate::network::egress;
use crate::network::facts::LocalTask;
use crate::saved_state::SavedTask;
use crate::tasks::drain;
use crate::tasks::listeners::{Interest, Listening};
use crate::tasks::state_machine::{
    DeparturePhase, EndpointPhase, Failure, Interruption, KILLED, Process, Report, TaskRun, Wanted,
};
use crate::tasks::unassigned::NO_SERVICE;

/// The sysctl with which a task turns IPv6 off.
const DISABLE_IPV6: &str = "net.ipv6.conf.all.disable_ipv6";

/// Backoff between attempts to start or stop a task while the node is short of a resource.
const SHORTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

/// Maximum time that the agent keeps trying to start a task during a resource shortage. The agent then gives up, so
/// that another node can run the task.
pub(crate) const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Retry state of a task that cannot be started or stopped because the node is short of a resource.
pub(crate) struct Shortage {
    since: Instant,
    backoff: Backoff,
}

impl Default for Shortage {
    fn default() -> Self {
        Self {
            since: Instant::now(),
            backoff: SHORTAGE_BACKOFF,
        }
    }
}

impl Shortage {
    /// Returns the delay before the next attempt to start or stop the task. Returns `None` once the node's resource
    /// shortage has lasted for `timeout`.
    pub fn next_wait(&mut self, timeout: Duration) -> Option<Duration> {
        (self.since.elapsed() < timeout).then(|| self.backoff.next_wait())
    }
}

/// The circumstances in which a task has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ending {
    /// The task's last state before its end.
    pub reached: TaskState,
    /// The end of the restart delay.
    pub restart_at: Instant,
    /// The value of [`Outbox::outage`](crate::session::outbox::Outbox::outage) before the end was queued as a report.
    pub outage: Option<u64>,
}

/// A task, its observed state, and its last reported status.
pub(crate) struct ManagedTask {
    pub task: Task,
    pub run: TaskRun,
    pub status: TaskStatus,
    pub dns_client: Option<Ipv4Addr>,
    /// The network policy that was in effect when the task lost its assignment or its service was removed. It protects
    /// the task until the task has stopped.
    pub last_policy: Option<Policy>,
    /// The routes of the task's service when the service or its last route was removed. The gateways can finish their
    /// requests to them (`agent/former_routes.rs`).
    pub last_routing: Option<Arc<Routing>>,
    /// The first generation (version number) of the node's network configuration that includes the latest change to
    /// this task's endpoints. The value is `u64::MAX` until the agent has computed that generation.
    pub required_generation: u64,
    /// Timestamp of the task's last status, if the agent took over the running task from a previous daemon process.
    adopted: Option<Timestamp>,
    /// Runner of the task's health checks, while they are active.
    pub prober: Option<Prober>,
    /// The channel to the watcher of the task's ports. Dropping it ends the watcher.
    pub port_watcher: Option<watch::Sender<Interest>>,
    /// Whether the health status has changed since it was last reported.
    pub health_unreported: bool,
    /// Maximum time for draining the task's connections.
    pub drain: Duration,
    /// Deadline for draining the task's connections, or `None` if draining has not started.
    pub drains_until: Option<Timestamp>,
    /// Sender that cancels draining when it is dropped.
    pub cancel_drain: Option<oneshot::Sender<Infallible>>,
    /// The job that resets the connections of a withdrawn canary. Dropping it cancels the job.
    withdrawal: Option<JoinSet<()>>,
    /// Retry state while a resource shortage prevents starting or stopping the task.
    pub shortage: Option<Shortage>,
    /// Token that is cancelled when the task must stop or the agent ends. It interrupts waits during the task's start.
    pub stop_requested: CancellationToken,
    /// Channel that reports whether the task started successfully. It is set only for node-local tasks (see
    /// [`Self::is_local`]).
    pub started: Option<oneshot::Sender<Result<(), Failure>>>,
    /// The circumstances of the task's end, if the node may restart the task without a manager.
    pub ending: Option<Ending>,
    /// The state that the task had reached before it was last restarted. Its reports never go below that state.
    pub floor: TaskState,
}

impl Drop for ManagedTask {
    fn drop(&mut self) {
        self.stop_requested.cancel();
    }
}

impl ManagedTask {
    /// Creates a `ManagedTask`. `saved` describes a task that was either restored from disk or newly assigned. `run` is
    /// the observed state of that task.
    pub fn new(saved: SavedTask, mut run: TaskRun) -> Self {
        let SavedTask {
            task,
            status,
            dns_client,
            drains_until,
            last_policy,
        } = saved;
        if let Some(container) = status.container.as_ref().filter(|_| run.prepared.is_some()) {
            // A task that is being restarted reports `Starting` even without a health check.
            if container.health != Health::Starting || run.health == Health::Starting {
                run.health = container.health;
            }
            run.listening = Listening {
                ports: container.listening.clone(),
                startup: container.startup,
            };
            run.health_error.clone_from(&status.err);
        }
        let runs = matches!(run.process, Process::Running { .. });
        Self {
            task,
            run,
            adopted: runs.then_some(status.timestamp),
            status,
            dns_client,
            last_policy,
            last_routing: None,
            required_generation: u64::MAX,
            prober: None,
            port_watcher: None,
            health_unreported: false,
            drain: Duration::ZERO,
            drains_until,
            cancel_drain: None,
            withdrawal: None,
            shortage: None,
            stop_requested: CancellationToken::new(),
            started: None,
            ending: None,
            floor: TaskState::New,
        }
    }

    /// Returns whether this is a node-local task, which the managers do not know about. A node-local task exists only
    /// to hold the network namespace of a standalone container that has neither overlay networks nor published ports.
    pub fn is_local(&self) -> bool {
        self.task.service == NO_SERVICE && self.task.desired_state == TaskState::Running
    }

    /// Returns the task's age, which determines when its first health checks run. The age is zero unless the agent took
    /// over the running task from a previous daemon process.
    pub fn age(&self) -> Duration {
        self.adopted.map_or(Duration::ZERO, |since| now().since(since))
    }

    /// Records a new health status. The status is reported to the managers along with the task's next state change, or
    /// after a call to [`Self::sync_health_status`].
    pub fn set_health(&mut self, health: Health, health_error: Option<String>) {
        self.run.health = health;
        self.run.health_error = health_error.unwrap_or_default();
        self.health_unreported = true;
    }

    /// Copies an unreported health change into `status`. Returns whether there was a change.
    pub fn sync_health_status(&mut self) -> bool {
        let unreported = std::mem::take(&mut self.health_unreported);
        if unreported {
            self.status.container = self.container();
            self.status.err.clone_from(&self.run.health_error);
            self.status.cause = None;
        }
        unreported
    }

    /// Applies the graceful shutdown settings from the task's assignment. Returns `true` if this call moves the task
    /// into the `Deregistering` phase, in which all nodes remove the task from their load balancers.
    pub fn leave(&mut self, departure: Option<TaskDeparture>) -> bool {
        if self.run.wanted >= Wanted::Stopped {
            self.stop_requested.cancel();
        }
        let (requested, before) = (DeparturePhase::of(departure), self.run.departure);
        // Never go back to an earlier shutdown phase. The exception is `DeparturePhase::None`, which cancels connection
        // draining so that the task stops immediately.
        self.run.departure = if requested == DeparturePhase::None {
            requested
        } else {
            requested.max(before)
        };
        self.drain = departure.map_or(Duration::ZERO, |departure| departure.drain);
        if self.run.departure == DeparturePhase::None {
            self.cancel_drain = None;
        }
        self.run.departure == DeparturePhase::Deregistering && before != DeparturePhase::Deregistering
    }

    /// Resets the task's connections once its version is withdrawn, provided that another version can take them.
    pub fn follow_withdrawal(&mut self, set: &AssignmentSet) {
        let Task {
            service,
            spec_version,
            ..
        } = self.task;
        let has_substitute = || {
            set.endpoints
                .values()
                .any(|it| it.service == service && it.active && it.spec_version != spec_version)
        };
        if !set.is_withdrawn(service, spec_version) || self.uses_host_network() {
            self.withdrawal = None;
        } else if let Some(prepared) = self
            .run
            .prepared
            .as_ref()
            .filter(|_| self.withdrawal.is_none() && has_substitute())
        {
            let (netns, gateway) = (
                prepared.netns.clone(),
                self.task.gateway_endpoint().map(|it| it.address),
            );
            let mut proxied = Vec::new();
            if let Some(view) = set.services.get(&service) {
                for endpoint in self
                    .task
                    .endpoints
                    .iter()
                    .filter(|it| is_proxied(set, view, it.network))
                {
                    proxied.extend(view.requests.ports.keys().map(|port| (endpoint.address, *port)));
                }
            }
            self.withdrawal
                .insert(JoinSet::new())
                .spawn(async move { drain::reset_connections(&netns, gateway, &proxied).await });
        }
    }

    /// Sets the deadline for draining the task's connections. Keeps an existing deadline, such as one that was set
    /// before the daemon restarted.
    pub fn set_drain_time(&mut self) {
        self.drains_until.get_or_insert(now() + self.drain);
    }

    /// Starts waiting for the task's connections to drain. Returns the remaining drain time and a channel receiver. The
    /// channel closes if draining is cancelled.
    pub fn begin_drain(&mut self) -> (Duration, oneshot::Receiver<Infallible>) {
        let (cancel_drain, ends) = oneshot::channel();
        self.cancel_drain = Some(cancel_drain);
        let left = self
            .drains_until
            .map_or(Duration::ZERO, |until| until.since(now()));
        // Cap the remaining time at the drain period, in case the system clock was set back.
        (left.min(self.drain), ends)
    }

    /// Returns the container status to report. While a task is being restarted, the managers still list it as running,
    /// so only its health can keep it out of the load balancers.
    fn container(&self) -> Option<ContainerStatus> {
        let container = self.run.container().or_else(|| self.lost_container());
        if self.run.restarts == 0 {
            return container;
        }
        let container = container.unwrap_or(ContainerStatus {
            restarts: self.run.restarts,
            ..ContainerStatus::default()
        });
        let health = if self.run.state < self.floor {
            Health::Starting
        } else {
            container.health
        };
        Some(ContainerStatus { health, ..container })
    }

    /// Returns the last known container status of a task that the runtime has lost. Its exit code shows the managers that
    /// the process may have run, even if they have never seen the task running.
    fn lost_container(&self) -> Option<ContainerStatus> {
        (self.run.ended_by == Some(Interruption::Lost)).then(|| ContainerStatus {
            pid: 0,
            exit_code: Some(KILLED),
            ..self.status.container.clone().unwrap_or_default()
        })
    }

    /// Returns the task's summary for a new session, unless the managers do not schedule the task.
    pub fn held(&self) -> Option<HeldTask> {
        let is_stopping = self.run.wanted >= Wanted::Stopped;
        (!self.is_local()).then(|| HeldTask {
            is_stopping,
            ..HeldTask::new(&self.task, &self.status)
        })
    }

    pub fn report(&mut self, report: Report) {
        self.health_unreported = false;
        self.run.state = report.state;
        self.status = TaskStatus {
            state: report.state.max(self.floor),
            timestamp: now(),
            message: report.message.to_owned(),
            err: report.err,
            cause: report.cause,
            container: self.container(),
        };
        if let Some(started) = self.started.take_if(|_| report.state >= TaskState::Running) {
            let failure = Failure {
                error: self.status.err.clone(),
                origin: Origin::Node,
            };
            // Ignore a send error: the caller that was waiting for the task to start may have timed out and dropped the
            // receiver.
            let _ = started.send(if report.state == TaskState::Running {
                Ok(())
            } else {
                Err(failure)
            });
        }
        if self.is_local() && report.state.is_final() {
            self.run.wanted = Wanted::Gone;
        }
    }

    /// Records `reason` as the error in the task's status. Does nothing unless the task is waiting for its network to
    /// be set up before it starts. Returns whether the status changed.
    pub fn set_network_error(&mut self, reason: &str) -> bool {
        let waits = self.run.endpoint_phase == EndpointPhase::Attached && !self.run.settled;
        waits && self.run.state < TaskState::Running && self.set_error(None, reason)
    }

    /// Sets the status error without changing the task's state. Returns whether the error changed.
    pub fn set_error(&mut self, cause: Option<TaskCause>, reason: &str) -> bool {
        let changed = self.status.err != reason;
        if changed {
            reason.clone_into(&mut self.status.err);
            self.status.cause = cause;
            self.status.timestamp = now();
        }
        changed
    }

    pub fn saved(&self) -> SavedTask {
        SavedTask {
            task: self.task.clone(),
            status: self.status.clone(),
            dns_client: self.dns_client,
            drains_until: self.drains_until,
            last_policy: self.last_policy.clone(),
        }
    }

    /// Returns the IDs of the task's network endpoints. A task without networks has a single endpoint, which is used
    /// only for outgoing traffic.
    pub fn endpoints(&self) -> impl Iterator<Item = u32> + '_ {
        let egress = self
            .dns_client
            .filter(|_| egress::is_needed(&self.task.endpoints))
            .map(egress::endpoint_id);
        self.task
            .endpoints
            .iter()
            .map(|endpoint| endpoint.id.0)
            .chain(egress)
    }

    /// Returns whether the task runs in the node's network namespace.
    pub fn uses_host_network(&self) -> bool {
        self.task.spec.container.options.host_network
    }

    /// Returns the data that the agent needs to configure networking for this task.
    ///
    /// Returns `None` if the task is detached from its networks or uses host networking. A task with host networking
    /// shares the node's network namespace, which the dataplane must not treat as a task's own namespace.
    pub fn local(&self, set: &AssignmentSet) -> Option<LocalTask> {
        if self.run.endpoint_phase == EndpointPhase::Detached || self.uses_host_network() {
            return None;
        }
        let routed = self.task.gateway_endpoint().map(|endpoint| {
            let service = set.services.get(&self.task.service);
            let routing = service.map(|service| &service.routing);
            let former = service.map_or_default(|it| it.former_targets.tcp_ports(self.task.spec_version));
            let ports = self
                .last_routing
                .as_ref()
                .or(routing)
                .into_iter()
                .flat_map(|it| it.ports());
            let ports = ports.map(|port| former.get(&port).copied().unwrap_or(port));
            // Endpoints with the same policy ID share their rules, but each version can have its own ports.
            let owner = self.task.service.bits() ^ u128::from(self.task.spec_version);
            (endpoint.clone(), Policy::of_routes(owner, ports))
        });
        let service = set.services.get(&self.task.service);
        let container = &self.task.spec.container;
        Some(LocalTask {
            netns: self.run.prepared.as_ref()?.netns.clone(),
            dns_client: self.dns_client?,
            dns: self.task.spec.container.dns.clone(),
            endpoints: self.task.visible_endpoints().cloned().collect(),
            routed,
            serving: self.run.serves(),
            is_failing: self.run.is_failing(),
            has_ended: self.run.process.has_ended(),
            service: Some(self.task.service_name.to_string()).filter(|name| !is_sandbox(name)),
            policy: set
                .policies
                .get(&self.task.service)
                .or(self.last_policy.as_ref())
                .cloned(),
            name: self.task.name(),
            spec_version: self.task.spec_version,
            accepts_ipv6: self
                .task
                .spec
                .container
                .options
                .sysctls
                .get(DISABLE_IPV6)
                .is_none_or(|value| value == "0"),
            is_translated: service.is_some_and(|it| it.translates_ipv6),
            stack: service.map_or_default(|it| it.stack.clone()),
            udp_ports: service.and_then(|it| udp_ports(it, self.task.spec_version)),
            may_use_metadata: container.labels.contains_key(CLOUD_METADATA)
                && container.label_values().cloud_metadata,
        })
    }
}

/// Returns the lowest and the highest UDP port on which the tasks of `spec_version` receive the service's published ports.
fn udp_ports(service: &ServiceView, spec_version: u64) -> Option<(u16, u16)> {
    let published = service.published.iter().filter(|it| it.protocol == Protocol::Udp);
    let ports = published.map(|it| {
        service
            .former_targets
            .port(spec_version, Protocol::Udp, it.target.get())
    });
    ports.clone().min().zip(ports.max())
}
