//! Keeps the Raft membership in line with the node roles in the store. This module runs on the leader and executes the
//! actions that [`mesh_core::leader::roles`] decides on.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::command::leave_raft;
use mesh_core::leader::roles::{Decision, Member, Observed, RoleAction, RoleReconciler};
use mesh_core::store::{Change, Store};
use mesh_model::id::NodeId;
use mesh_model::time::SteadyClock;
use mesh_raft::{MemberChange, MemberKind, Raft, TransactError};
use mesh_rpc::clock::{self, now};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::driver::Job;

/// The Raft IDs of the managers that the leader is currently adding to the Raft group. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct JoiningManagers {
    raft_ids: Arc<Mutex<BTreeSet<u64>>>,
}

/// A guard that marks a manager as joining. Dropping the guard removes the mark.
#[derive(Debug)]
pub struct JoiningManager {
    entering: JoiningManagers,
    raft_id: u64,
}

impl JoiningManagers {
    /// Marks the manager `raft_id` as joining.
    pub fn begin(&self, raft_id: u64) -> JoiningManager {
        self.lock().insert(raft_id);
        JoiningManager {
            entering: self.clone(),
            raft_id,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.raft_ids.lock()
    }
}

impl Drop for JoiningManager {
    fn drop(&mut self) {
        self.entering.lock().remove(&self.raft_id);
    }
}

/// The leader's job that reconciles the Raft membership.
pub(super) struct MembershipReconciler {
    pub raft: Raft,
    /// This manager's Raft ID.
    pub own: u64,
    pub entering: JoiningManagers,
}

impl Job for MembershipReconciler {
    const NAME: &'static str = "role reconciler";

    async fn run(&self) {
        let term = Term {
            raft: self.raft.clone(),
            own: self.own,
            entering: self.entering.clone(),
            roles: RoleReconciler::default(),
            clock: SteadyClock::new(clock::read()),
        };
        term.run().await;
    }
}

/// The reconciler's state during one term of leadership.
struct Term {
    raft: Raft,
    own: u64,
    entering: JoiningManagers,
    roles: RoleReconciler,
    clock: SteadyClock,
}

impl Term {
    /// Brings the Raft membership in line with the nodes' desired roles. Repeats this whenever a node or the membership
    /// changes, until Raft stops.
    async fn run(mut self) {
        let mut changes = self
            .raft
            .watch_changes(|change| matches!(change, Change::Node(_)));
        let mut members = self.raft.members();
        loop {
            members.borrow_and_update();
            let Decision { actions, wake_at } = self.decide();
            for action in actions {
                self.execute(action).await;
            }
            let delay = wake_at.map_or(Duration::MAX, |at| at.since(self.clock.now(clock::read())));
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                result = members.changed() => if result.is_err() { return },
                () = sleep(delay) => {}
            }
        }
    }

    fn decide(&mut self) -> Decision {
        // Read the store before the Raft membership. In the opposite order, a manager that joins between the two reads
        // would be in the store but not in the membership. It would then appear to have left Raft.
        let store = self.raft.store();
        let members = self.raft.members().borrow().clone();
        let active = self.raft.active_peers().borrow().clone();
        let list: BTreeMap<u64, Member> = members
            .iter()
            .map(|(id, member)| {
                let is_reachable = id == self.own || active.contains(&id);
                (
                    id,
                    Member {
                        is_voter: member.kind == MemberKind::Voter,
                        is_reachable,
                    },
                )
            })
            .collect();
        let entering = self.entering.lock().clone();
        let observed = Observed {
            store: &store,
            members: &list,
            entering: &entering,
            own: self.own,
            change_in_progress: members.is_joint(),
        };
        self.roles.decide(observed, self.clock.now(clock::read()))
    }

    /// Executes an action that the role reconciler has chosen. A failure is only logged, because a later reconciliation
    /// chooses the action again if it is still needed.
    async fn execute(&self, action: RoleAction) {
        let done = match action {
            RoleAction::RemoveMember { raft_id, node } => {
                let removed = self
                    .raft
                    .change_members(MemberChange::Remove { id: raft_id })
                    .await;
                if removed.is_ok() {
                    tracing::info!(raft_id, node = ?node.map(|node| node.to_string()), "removed manager from the Raft membership");
                }
                removed.map(drop).map_err(|error| error.to_string())
            }
            RoleAction::TransferLeadership { to } => self
                .raft
                .transfer_leadership(Some(to))
                .await
                .map(drop)
                .map_err(|error| error.to_string()),
            RoleAction::ClearManager { node } => self.clear(node).await.map_err(|error| error.to_string()),
        };
        if let Err(error) = done {
            tracing::info!(
                ?action,
                error,
                "failed to reconcile the Raft membership with the node roles"
            );
        }
    }

    /// Clears a node's manager status in the store. Does nothing if the node does not exist. A write conflict is
    /// ignored, because the next reconciliation tries again.
    async fn clear(&self, node: NodeId) -> Result<(), TransactError<Infallible>> {
        let cleared = |store: &Store| Ok::<_, Infallible>(leave_raft(store, node, now()).ok());
        match self.raft.transact(cleared).await {
            Err(TransactError::Conflict(_)) => Ok(()),
            done => done,
        }
    }
}
