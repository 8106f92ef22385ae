//! Debug containers, which share the network and PID namespaces of a running task.
//!
//! A debug container is a standalone container whose main process is idle. The user's command runs in it as an exec
//! command, so both runtimes provide its streams and terminal. `exec/debug.rs` in `mesh-node-service` decides
//! when a container starts and ends.

pub(crate) mod helper;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::spec::{ContainerOptions, HealthConfig, HealthTest, Resources};

use crate::error::{Origin, RuntimeError};
use crate::exec::{ExecCommand, ExecSession};
use crate::native::process::ProcessIdentity;
use crate::netns;
use crate::runtime::Runtime;
use crate::task::{DebugTarget, ExistingTask, HELPER_PATH, RunState, Standalone, TaskLaunch};

const MEMORY_BYTES_MAX: u64 = 1 << 30;
const PROCESSES_MAX: u64 = 1024;
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Delay between two attempts to remove a container, for example while the Docker Engine restarts.
const REMOVE_RETRY_DELAY: Duration = Duration::from_secs(10);
const REMOVE_ATTEMPTS: usize = 60;

/// Starts the debug container `id` for the task `target`, and starts `command` in the container. The caller must call
/// [`remove`] afterwards, even if this function fails.
pub async fn start(
    runtime: &dyn Runtime,
    id: TaskId,
    target: &ExistingTask,
    image: String,
    mut command: ExecCommand,
) -> Result<ExecSession, RuntimeError> {
    if could_escape(&target.launch.options) {
        let message = format!(
            "task {} has CAP_SYS_PTRACE, so it could take over its node while a debug container starts; use `meshctl \
             exec` or `meshctl cp`, or remove the capability",
            target.launch.name
        );
        return Err(RuntimeError::start(Origin::Task, message));
    }
    let exited = || {
        RuntimeError::start(
            Origin::Task,
            format!("task {} is not running", target.launch.name),
        )
    };
    let RunState::Running { pid } = target.state else {
        return Err(exited());
    };
    let process = ProcessIdentity::of(pid).map_err(|_| exited())?;
    let prepared = runtime.prepare(&launch(id, &target.launch, pid, image)).await?;
    netns::share(&target.prepared.netns, &prepared.netns)?;
    runtime.start(&id).await?;
    // If the task had exited, its PID could have been reused, and the container could be in another PID namespace.
    process
        .open()
        .map_err(RuntimeError::io("open a pidfd for task", &target.launch.name))?
        .ok_or_else(exited)?;
    command
        .argv
        .splice(..0, [HELPER_PATH, "debug"].map(str::to_owned));
    runtime.exec(&id, &command).await
}

/// Returns whether a task would gain access to its node by tracing runc, which enters the task's PID namespace while it
/// still has the node's root directory. A privileged task has that access anyway.
fn could_escape(options: &ContainerOptions) -> bool {
    let can_trace = |name: &String| {
        matches!(
            name.to_uppercase().trim_start_matches("CAP_"),
            "ALL" | "SYS_PTRACE"
        )
    };
    !options.privileged && options.capability_add.iter().any(can_trace)
}

/// Returns the definition of a debug container. The container resolves names like `target`, but gets none of its
/// mounts, secrets or capabilities.
fn launch(id: TaskId, target: &TaskLaunch, pid: u32, image: String) -> TaskLaunch {
    let mut resources = Resources {
        pids_limit: PROCESSES_MAX,
        ..Resources::default()
    };
    resources.limits.memory_bytes = MEMORY_BYTES_MAX;
    // Opening `/proc/1/root` needs ptrace access to the task (proc(5)). AppArmor grants it only within one profile.
    let mut options = ContainerOptions {
        capability_add: vec!["CAP_SYS_PTRACE".to_owned()],
        host_network: target.options.host_network,
        ..ContainerOptions::default()
    };
    let unconfined = target.options.privileged.then(|| "unconfined".to_owned());
    options.security.apparmor_profile = target.options.security.apparmor_profile.clone().or(unconfined);
    let debugs = Some(DebugTarget { task: target.id, pid });
    TaskLaunch {
        id,
        name: format!(
            "debug-{}.{id}",
            target.name.trim_end_matches(&format!(".{}", target.id))
        ),
        image,
        command: [HELPER_PATH, "debug"].map(str::to_owned).into(),
        args: Vec::new(),
        env: Vec::new(),
        labels: BTreeMap::new(),
        hostname: None,
        dir: None,
        user: Some("0:0".to_owned()),
        resources,
        stop_signal: Some(nix::libc::SIGTERM),
        stop_grace_period: STOP_GRACE_PERIOD,
        read_only: false,
        health: HealthConfig {
            test: HealthTest::Disabled,
            ..HealthConfig::default()
        },
        options,
        networks: Vec::new(),
        host_ports: Vec::new(),
        standalone: Some(Standalone {
            debugs,
            ..Standalone::default()
        }),
        stamps: BTreeMap::new(),
        volume_creator: None,
        files: Vec::new(),
        ..target.clone()
    }
}

/// Stops and removes a debug container, if it exists. Logs a failure and tries again.
pub async fn remove(runtime: Arc<dyn Runtime>, id: TaskId) {
    // Stopping the container first lets the helper reap the command's processes.
    let _missing = runtime.stop(&id).await;
    for _ in 0..REMOVE_ATTEMPTS {
        let Err(error) = runtime.remove(&id).await else {
            return;
        };
        tracing::warn!(container = %id, %error, "failed to remove a debug container");
        tokio::time::sleep(REMOVE_RETRY_DELAY).await;
    }
}

/// Starts removing all debug containers. meshd calls this at startup, because no session survives a restart.
pub async fn remove_all(runtime: &Arc<dyn Runtime>) {
    for task in runtime
        .list()
        .await
        .iter()
        .filter(|task| task.launch.debug_target().is_some())
    {
        tokio::spawn(remove(Arc::clone(runtime), task.launch.id));
    }
}
