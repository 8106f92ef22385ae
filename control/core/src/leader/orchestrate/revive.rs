//! Replaces the tasks that the restore of a volume has stopped, whatever their restart policy is.

use mesh_model::id::{Entropy, NodeId};
use mesh_model::object::{Task, TaskCause, TaskState};
use mesh_model::time::Timestamp;

use super::slot::Slot;
use super::slot_operations::new_task;
use super::successor_version::successor;
use super::task_facts::ended_by_itself;
use crate::leader::draft::Draft;
use crate::store::{Store, Transaction};

/// Builds the transaction that replaces the tasks on `node` whose names are in `stopped`. Also returns the names of the
/// tasks that have a replacement afterwards. A task that was being shut down anyway gets none, and neither does
/// the task of a scheduled job.
pub fn revive_tasks(
    store: &Store,
    node: NodeId,
    stopped: &[String],
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> (Vec<String>, Transaction) {
    let (mut draft, mut replaced) = (Draft::new(store, now, entropy), Vec::new());
    for last in store
        .node_tasks(node)
        .filter(|task| stopped.contains(&task.name()))
    {
        let Some(service) = store.service(last.service).filter(|it| it.schedule.is_none()) else {
            continue;
        };
        let slot = Slot::of(last);
        if slot.tasks(store).last().is_none_or(|newest| newest.id == last.id) {
            // The task's end may be stored already, and has then set its desired state to `Shutdown`.
            let ended_unasked = ended_by_itself(last) || last.status.cause == Some(TaskCause::Exited);
            let was_wanted = last.should_run() || ended_unasked || last.job_iteration.is_some();
            if last.desired_state == TaskState::Remove || !was_wanted {
                continue;
            }
            let fresh = new_task(&mut draft, service, slot);
            draft.put_task(Task {
                desired_state: TaskState::Shutdown,
                ..Task::clone(last)
            });
            draft.put_task(successor(store, service, last, fresh));
        }
        replaced.push(last.name());
    }
    let writes = draft
        .finish()
        .transactions
        .into_iter()
        .flat_map(|transaction| transaction.writes)
        .collect();
    (replaced, Transaction { at: now, writes })
}
