//! Persists the agent's state in the background, one write at a time.
//!
//! A task operation, such as starting or stopping a container, begins only after the agent has saved the state change
//! that requires the operation. Otherwise a restarted daemon could start a task twice. If the write fails, the
//! operation starts anyway. If the write hangs, only `Prepare` and `Start` operations keep waiting. They fail
//! after `START_TIMEOUTS_MAX`, so that the managers move their tasks to a node that works.

use std::pin::pin;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_process::essential;
use mesh_runtime::error::Origin;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};

use super::Agent;
use crate::handle::Event;
use crate::saved_state::{SavedState, SavedStateFile};
use crate::session::outbox::{Outbox, UnschedulableCause};
use crate::tasks::state_machine::{Failure, Operation};

/// Time limit for writing the agent's state to disk. If a write takes longer, the disk is considered hung and the node
/// becomes unschedulable.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of times that `WRITE_TIMEOUT` passes during one write before the node gives up the tasks that wait to start.
/// The tasks then move about as soon as those of a node that is switched off.
const START_TIMEOUTS_MAX: u32 = 3;

/// Delay before a failed write of the agent's state is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An unfinished write of the agent's state to disk.
#[derive(Debug, Default)]
pub(super) struct Saving {
    /// Task operations, such as starting a container, that begin once the agent's state has been written to disk.
    waiting: Vec<(TaskId, Operation)>,
    /// Number of times that `WRITE_TIMEOUT` has passed. After the first, task operations no longer wait for the state
    /// to be saved. The exceptions are `Prepare` and `Start`.
    timeouts: u32,
}

impl Agent {
    /// Persists the agent's state if it has changed, and then starts the pending task operations.
    ///
    /// While an earlier write is in progress, this function normally does nothing. If that write hangs, this function
    /// starts only the operations that stop or remove tasks.
    pub(super) fn save(&mut self) {
        match &self.saving {
            Some(Saving { timeouts: 1.., .. }) => self.begin_shutdown_operations(),
            Some(_) => {}
            None if !std::mem::take(&mut self.unsaved) => {
                let operations = std::mem::take(&mut self.operations);
                self.begin_all(operations);
            }
            None => {
                let waiting = std::mem::take(&mut self.operations);
                self.saving = Some(Saving { waiting, timeouts: 0 });
                let tasks = self
                    .tasks
                    .iter()
                    .map(|(id, entry)| (*id, entry.saved()))
                    .collect();
                let set = self.set.without_contents();
                let last_dns_client = self.last_dns_client;
                let saved = SavedState {
                    set,
                    version: self.version,
                    tasks,
                    last_dns_client,
                    holds: self.holds.clone(),
                };
                essential::spawn(
                    "state writer",
                    write(self.file.clone(), saved, self.outbox.clone(), self.events.clone()),
                );
            }
        }
    }

    /// Starts the task operations that were waiting for the agent's state to be written to disk. They start even if the
    /// write failed, so that a disk error does not keep tasks from running.
    pub(super) fn saved(&mut self) {
        let waiting = self.saving.take().unwrap_or_default().waiting;
        self.begin_all(waiting);
    }

    /// Marks the current write as hung, so that tasks can be stopped and removed without waiting for the disk. Gives up
    /// the tasks that wait to start if the write has hung for long.
    pub(super) fn save_timed_out(&mut self) {
        let Some(saving) = &mut self.saving else { return };
        saving.timeouts = saving.timeouts.saturating_add(1);
        self.operations.splice(..0, std::mem::take(&mut saving.waiting));
        if saving.timeouts < START_TIMEOUTS_MAX {
            return;
        }
        for (id, _) in self.operations.extract_if(.., |(_, it)| needs_disk(*it)) {
            if let Some(entry) = self.tasks.get_mut(&id) {
                entry.run.busy = None;
                entry.run.failure = Some(Failure {
                    error: hung_disk(&self.file),
                    origin: Origin::Node,
                });
            }
        }
    }

    fn begin_shutdown_operations(&mut self) {
        let operations = std::mem::take(&mut self.operations);
        let (begin, end): (Vec<_>, Vec<_>) = operations
            .into_iter()
            .partition(|(_, operation)| needs_disk(*operation));
        self.operations = begin;
        self.begin_all(end);
    }

    fn begin_all(&mut self, operations: Vec<(TaskId, Operation)>) {
        for (task, operation) in operations {
            self.begin(task, operation);
        }
    }
}

/// Returns whether `operation` must never begin before the agent's state is saved.
fn needs_disk(operation: Operation) -> bool {
    matches!(operation, Operation::Prepare | Operation::Start)
}

fn hung_disk(file: &SavedStateFile) -> String {
    format!("the disk that holds {} is not responding", file.path().display())
}

/// Writes the agent's state to `file`. Marks the node as unschedulable while the write hangs or after it has failed.
async fn write(file: SavedStateFile, saved: SavedState, outbox: Outbox, agent: UnboundedSender<Event>) {
    let mut writing = pin!(file.store(&saved));
    let written = loop {
        if let Ok(written) = timeout(WRITE_TIMEOUT, &mut writing).await {
            break written;
        }
        outbox.set_unschedulable(UnschedulableCause::Disk, &hung_disk(&file));
        // Notify the agent that the disk write hangs. Ignore a send error here and below, because the agent may have
        // stopped.
        let _ = agent.send(Event::SaveTimedOut);
    };
    let failed = written.is_err();
    let unschedulable_reason = written.err().map_or_default(|error| error.to_string());
    outbox.set_unschedulable(UnschedulableCause::Disk, &unschedulable_reason);
    let _ = agent.send(Event::Saved);
    if failed {
        sleep(RETRY_DELAY).await;
        let _ = agent.send(Event::RetrySave);
    }
}
