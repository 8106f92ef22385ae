//! Stops the node's tasks and helper processes when the host shuts down.
//!
//! 1. [`stop_service_tasks`] takes the node out of external load balancers. It then has the agent deregister, drain and
//!    stop the service tasks (`agent/host_shutdown.rs` in `mesh_agent`).
//! 2. The daemon sends the final task statuses to the managers and stops its components.
//! 3. [`stop_remaining`] stops all other containers and the helper processes. It needs no agent, so it also covers a
//!    locked manager and `meshd --stop-tasks`.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_agent::handle::Event;
use mesh_agent::helpers::{encryption, gateway};
use mesh_agent::network::{dns_socket, stop_dns_server};
use mesh_agent::saved_state::SavedStateFile;
use mesh_agent::session::SessionState;
use mesh_identity::files::FileError;
use mesh_model::id::TaskId;
use mesh_model::label::ATTACHMENT;
use mesh_rpc::clock::now;
use mesh_runtime::Runtime;
use mesh_runtime::task::{ExistingTask, RunState};
use sd_notify::NotifyState;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::active_node::ActiveNode;
use crate::config::Config;
use crate::runtime_choice::NodeRuntime;
use crate::state::StateDir;
use crate::systemd;

/// Maximum time to wait for a session with a manager, for example during a leader election.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Extra time to wait for tasks to stop, beyond their longest stop grace period. It covers deregistration (15 s),
/// draining (30 s) and the removal of the tasks.
const MARGIN: Duration = Duration::from_secs(75);

/// Deregisters and stops the service tasks of a running node.
pub async fn stop_service_tasks(node: &ActiveNode) {
    node.gateway().announce_host_shutdown().await;
    let mut session = node.session();
    let opened = timeout(SESSION_TIMEOUT, session.wait_for(SessionState::is_open));
    let deregister = opened.await.is_ok_and(|open| open.is_ok());
    if !deregister {
        tracing::warn!("no manager is reachable; stopping tasks without deregistering them");
    }
    let tasks = node.runtime().list().await;
    let (stopped, done) = oneshot::channel();
    // Ignore a send error, which means that the agent has stopped. The wait then ends immediately.
    let _ = node
        .agent()
        .events
        .send(Event::HostShutdown { deregister, stopped });
    within_grace_period(&tasks, done).await;
}

/// Drains the gateway, and stops every container that is still running and then the helper processes. Errors are
/// logged. The agent must not be running.
pub async fn stop_remaining(config: &Config) {
    if let Some(Err(error)) = within_grace_period(&[], gateway::drain(&config.run_dir)).await {
        tracing::warn!(%error, "failed to drain the gateway");
    }
    for runtime in NodeRuntime::used(config) {
        match runtime.config(config).open().await {
            Ok(runtime) => stop_containers(config, &*runtime).await,
            Err(error) => {
                tracing::warn!(%error, "cannot open the {} runtime to stop its tasks", runtime.as_str());
            }
        }
    }
    for (name, error) in mesh_agent::network::stop_proxies(&config.run_dir).await {
        tracing::warn!(%error, "failed to stop the {name}");
    }
    if let Err(error) = stop_dns_server(&dns_socket(&config.run_dir)).await {
        tracing::warn!(%error, "failed to stop the DNS server");
    }
    encryption::clear(&config.run_dir, &config.describer).await;
    tracing::info!("finished stopping tasks and helper processes");
}

async fn stop_containers(config: &Config, runtime: &dyn Runtime) {
    let mut tasks = runtime.list().await;
    tasks.retain(|task| !matches!(task.state, RunState::Exited { .. }));
    // Stop the sandboxes last, because they provide the networks of the standalone containers.
    let (sandboxes, others): (Vec<_>, Vec<_>) = tasks
        .into_iter()
        .partition(|task| task.launch.labels.contains_key(ATTACHMENT));
    for tasks in [others, sandboxes].iter().filter(|tasks| !tasks.is_empty()) {
        let stops = tasks.iter().map(|task| stop(runtime, task));
        let stopped = within_grace_period(tasks, join_all(stops))
            .await
            .unwrap_or_default();
        if let Err(error) = record(config, stopped).await {
            tracing::error!(%error, "cannot record that tasks were shut down; they will be reported as failed");
        }
    }
}

/// Stops a task, and returns its ID and its exit code, if known.
async fn stop(runtime: &dyn Runtime, task: &ExistingTask) -> (TaskId, Option<i32>) {
    let id = task.launch.id;
    let stopped = match task.state {
        // Remove a prepared task instead of stopping it. Its Docker container already has a process, which keeps
        // running until the container is removed.
        RunState::Prepared => runtime.remove(&id).await.map(|()| None),
        _ => runtime.stop(&id).await,
    };
    let stopped = stopped.inspect_err(|error| tracing::warn!(task = %id, %error, "failed to stop task"));
    (id, stopped.ok().flatten())
}

/// Marks tasks as shut down in the agent's saved state. `stopped` holds each task's ID and exit code.
async fn record(config: &Config, stopped: Vec<(TaskId, Option<i32>)>) -> Result<(), FileError> {
    let file = SavedStateFile::new(StateDir::new(config.data_dir.clone()).view());
    let mut saved = file.load()?;
    for (task, exit_code) in stopped {
        saved.record_host_shutdown(task, exit_code, now());
    }
    file.store(&saved).await
}

/// Waits for `work` to stop `tasks`. Returns `None` if that takes longer than their longest stop grace period plus
/// [`MARGIN`]. Extends systemd's stop timeout beyond that limit.
async fn within_grace_period<T>(tasks: &[ExistingTask], work: impl Future<Output = T>) -> Option<T> {
    let longest = tasks
        .iter()
        .map(|task| task.launch.stop_grace_period)
        .max()
        .unwrap_or_default();
    let limit = longest.saturating_add(MARGIN);
    let extension = u32::try_from(limit.saturating_add(MARGIN).as_micros()).unwrap_or(u32::MAX);
    systemd::notify(&NotifyState::ExtendTimeoutUsec(extension));
    let result = timeout(limit, work).await;
    result
        .inspect_err(|_| tracing::error!(?limit, "timed out waiting for tasks to stop"))
        .ok()
}
