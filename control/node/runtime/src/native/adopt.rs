//! Adopts the tasks that were started before the daemon restarted, using their state files.

use std::collections::BTreeSet;

use mesh_model::id::TaskId;

use super::exit_watcher::end_without_shim;
use super::mounts::renew_api_socket;
use super::process::ProcessIdentity;
use super::provisioner::Provisioner;
use super::task_dir::{Exit, TaskRecord};
use crate::error::RuntimeError;
use crate::netns;
use crate::state_file::missing_if_corrupt;
use crate::task::RunState;

/// The state in which a task was found at startup.
pub struct Recovered {
    pub state: RunState,
    /// The shim process that supervises the task, if it is still running.
    pub shim: Option<ProcessIdentity>,
}

/// Returns the recoverable tasks and removes all others. A failed removal is logged and retried at the next start.
pub fn adopt_tasks(provisioner: &Provisioner) -> Result<Vec<(TaskRecord, Recovered)>, RuntimeError> {
    let (mut found, mut layers) = (Vec::new(), BTreeSet::new());
    for task in provisioner.known_tasks()? {
        match missing_if_corrupt(recover_task(provisioner, task), "removing the task")? {
            Some((record, recovered)) => {
                layers.extend(record.image.layers.iter().cloned());
                found.push((record, recovered));
            }
            None => {
                if let Err(error) = provisioner.remove(task) {
                    tracing::warn!(%task, %error, "failed to remove the leftovers of a task");
                }
            }
        }
    }
    if let Err(error) = provisioner.images.prune(&layers) {
        tracing::warn!(%error, "failed to remove unused image layers");
    }
    Ok(found)
}

/// Recovers one task after a daemon restart. Returns `None` if the task has no record file or its network namespace no
/// longer exists.
fn recover_task(
    provisioner: &Provisioner,
    task: TaskId,
) -> Result<Option<(TaskRecord, Recovered)>, RuntimeError> {
    let Some(mut record) = provisioner.task_dir(task).record()? else {
        return Ok(None);
    };
    record.launch.complete(&mut record.prepared.local_data);
    let recovered = last_state(provisioner, task)?;
    let path = &record.prepared.netns;
    if !netns::is_mounted(path) {
        // The bind mount of the task's network namespace disappeared together with the previous daemon's mount
        // namespace. Recreate the bind mount from the task's PID. If the task's process has exited, the task cannot be
        // recovered.
        let RunState::Running { pid } = recovered.state else {
            return Ok(None);
        };
        netns::mount_of_process(pid, path)?;
    }
    if matches!(recovered.state, RunState::Running { .. })
        && let Some(init) = provisioner.task_dir(task).init()?
    {
        renew_api_socket(&record.launch, &provisioner.api_socket, init);
    }
    Ok(Some((record, recovered)))
}

fn last_state(provisioner: &Provisioner, task: TaskId) -> Result<Recovered, RuntimeError> {
    let dir = provisioner.task_dir(task);
    let ended = |code| Recovered {
        state: RunState::Exited { code },
        shim: None,
    };
    let Some(process) = dir.shim()? else {
        return Ok(Recovered {
            state: RunState::Prepared,
            shim: None,
        });
    };
    // Check whether the shim (the task's supervisor process) is alive before reading the task's exit status. The shim
    // writes the status before it exits, so the status is found even if the shim exits between these two steps.
    let shim = process
        .open()
        .map_err(RuntimeError::io("open a pidfd for the shim of task", dir.path()))?;
    if let Some(Exit { code }) = dir.exit()? {
        return Ok(ended(code));
    }
    match (shim, dir.init()?) {
        (Some(_), Some(init)) => Ok(Recovered {
            state: RunState::Running { pid: init.pid },
            shim: Some(process),
        }),
        // Treat the task as ended. Either its shim (supervisor process) was killed, or the shim had not finished
        // starting the task when the previous daemon exited.
        _ => end_without_shim(provisioner, task).map(ended),
    }
}
