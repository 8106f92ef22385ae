//! What must not be forgotten is written down beside the loop, one write after the other. What was decided before a write
//! waits for it: a restarted daemon would else start a task twice.

use std::pin::pin;
use std::time::Duration;

use mesh_core::id::TaskId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};

use super::Agent;
use crate::handle::Event;
use crate::outbox::{Obstacle, Outbox};
use crate::saved_state::{SavedState, SavedStateFile};
use crate::task_state_machine::Operation;

/// A disk that takes longer than this over one write hangs: the node takes no new tasks.
const SLOW: Duration = Duration::from_secs(3);

/// The wait before a write that failed is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// A write that is under way.
#[derive(Debug, Default)]
pub(super) struct Saving {
    /// What begins when it is over.
    waiting: Vec<(TaskId, Operation)>,
    /// It takes so long that only what begins a task waits for it.
    hangs: bool,
}

impl Agent {
    /// Writes down what is known, if it changed, then begins what was decided. While a write is under way both wait for its
    /// end.
    pub(super) fn save(&mut self) {
        match &self.saving {
            Some(Saving { hangs: true, .. }) => self.begin_what_ends(),
            Some(_) => {}
            None if !std::mem::take(&mut self.unsaved) => {
                let operations = std::mem::take(&mut self.operations);
                self.begin_all(operations);
            }
            None => {
                let waiting = std::mem::take(&mut self.operations);
                self.saving = Some(Saving { waiting, hangs: false });
                let tasks = self.tasks.iter().map(|(id, entry)| (*id, entry.saved())).collect();
                let set = self.set.without_contents();
                let last_dns_client = self.last_dns_client;
                let saved = SavedState { set, version: self.version, tasks, last_dns_client };
                tokio::spawn(write(self.file.clone(), saved, self.outbox.clone(), self.events.clone()));
            }
        }
    }

    /// A write is over. One that failed holds nothing up: serving on with what is in memory is better than not serving.
    pub(super) fn saved(&mut self) {
        let waiting = self.saving.take().unwrap_or_default().waiting;
        self.begin_all(waiting);
    }

    /// Stops and removes tasks without the disk, which may never answer again.
    pub(super) fn disk_hangs(&mut self) {
        if let Some(saving) = &mut self.saving {
            saving.hangs = true;
            self.operations.splice(..0, std::mem::take(&mut saving.waiting));
        }
    }

    fn begin_what_ends(&mut self) {
        let begins = |operation: &Operation| matches!(operation, Operation::Prepare | Operation::Start);
        let operations = std::mem::take(&mut self.operations);
        let (begin, end): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(|(_, operation)| begins(operation));
        self.operations = begin;
        self.begin_all(end);
    }

    fn begin_all(&mut self, operations: Vec<(TaskId, Operation)>) {
        for (task, operation) in operations {
            self.begin(task, operation);
        }
    }
}

/// Writes, and says what keeps the node from taking new tasks while that does not work.
async fn write(file: SavedStateFile, saved: SavedState, outbox: Outbox, agent: UnboundedSender<Event>) {
    let mut writing = pin!(file.store(&saved));
    let written = if let Ok(written) = timeout(SLOW, &mut writing).await {
        written
    } else {
        let hindrance = format!("the disk with {} does not answer", file.path().display());
        outbox.put_hindrance(Obstacle::Disk, &hindrance);
        // The agent may have ended; so below.
        let _ = agent.send(Event::DiskHangs);
        writing.await
    };
    let hindrance = written.err().map(|error| error.to_string()).unwrap_or_default();
    let failed = !hindrance.is_empty();
    outbox.put_hindrance(Obstacle::Disk, &hindrance);
    let _ = agent.send(Event::Saved);
    if failed {
        sleep(RETRY).await;
        let _ = agent.send(Event::Unsaved);
    }
}
