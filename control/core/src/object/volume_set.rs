//! The record of where a replica's local volumes are, and of their move to another node.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use super::{Meta, Task};
use crate::id::{NodeId, VolumeSetId};

/// The named local volumes on one node that are used together, and that therefore move together.
///
/// The leader creates a set when a replica first runs with a local volume (`leader/volumes.rs`). The set outlives the
/// service, so that a service with the same name finds the volumes again.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VolumeSet {
    #[n(0)]
    pub id: VolumeSetId,
    #[n(1)]
    pub meta: Meta,
    /// The node that has the current data. Changing this field is the commit point of a move.
    #[n(2)]
    pub node: NodeId,
    /// The names of the volumes, in the form of [`Task::volumes`].
    #[n(3)]
    pub names: BTreeSet<String>,
    /// The service name and slot number of each replica that has run with the volumes.
    #[n(4)]
    pub users: BTreeSet<(String, u32)>,
    /// The move that is in progress.
    #[n(5)]
    pub transfer: Option<VolumeMove>,
    /// The reason why the latest move failed or could not start.
    #[n(6)]
    pub error: Option<String>,
}

/// One attempt to move a [`VolumeSet`]. `mesh_manager::volume_mover` copies the data.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VolumeMove {
    /// The store's index when the attempt started. It distinguishes the attempts of one set.
    #[n(0)]
    pub started: u64,
    #[n(1)]
    pub from: NodeId,
    #[n(2)]
    pub to: NodeId,
    #[n(3)]
    pub phase: MovePhase,
    /// Whether a user started the move with `volume move`. Such a move is not retried.
    #[n(4)]
    pub is_requested: bool,
    /// The progress of the current copy, from 0 to 100.
    #[n(5)]
    pub percent: u8,
}

/// The steps of a move, in order. A move that fails skips to `Finishing` without changing the set's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum MovePhase {
    /// The data is copied while the task runs.
    #[n(0)]
    Copying,
    /// The next task is prepared on the target, and then the running task is stopped.
    #[n(1)]
    Stopping,
    /// No task can start from either copy, and the remaining changes are copied.
    #[n(2)]
    Syncing,
    /// The copy on the set's node is released for tasks, and the other copy is marked as stale.
    #[n(3)]
    Finishing,
}

impl VolumeSet {
    /// Returns a set without volumes or users.
    pub(crate) fn new(id: VolumeSetId, node: NodeId) -> Self {
        let (names, users) = (BTreeSet::new(), BTreeSet::new());
        Self { id, meta: Meta::default(), node, names, users, transfer: None, error: None }
    }

    /// Returns whether the volumes have the same names for every task and on every node, so that they can move.
    pub fn is_portable(&self) -> bool {
        !self.names.iter().any(|name| name.contains("{{"))
    }

    /// Returns whether `task` mounts a volume that has one of the set's names.
    pub fn is_mounted_by(&self, task: &Task) -> bool {
        task.volumes.iter().any(|name| self.names.contains(name))
    }

    /// Returns whether a move has reached a phase in which no task may start with the volumes.
    pub(crate) fn is_switching(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.phase > MovePhase::Copying)
    }

    /// Returns the node on which the next task with these volumes will start.
    pub(crate) fn next_node(&self) -> NodeId {
        match &self.transfer {
            Some(VolumeMove { phase: MovePhase::Stopping | MovePhase::Syncing, to, .. }) => *to,
            _ => self.node,
        }
    }

    /// Returns the set's node and both nodes of its move. A node can occur twice.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.transfer.iter().flat_map(|transfer| [transfer.from, transfer.to]).chain([self.node])
    }

    /// Returns the set with a new move to the node `to`. `index` is the store's current index.
    pub(crate) fn moving_to(&self, to: NodeId, index: u64, is_requested: bool) -> Self {
        let transfer = VolumeMove {
            started: index,
            from: self.node,
            to,
            phase: MovePhase::Copying,
            is_requested,
            percent: 0,
        };
        Self { transfer: Some(transfer), error: None, ..self.clone() }
    }

    /// Returns the set after the current phase of its move has completed.
    #[must_use]
    pub fn advanced(&self) -> Self {
        let Some(transfer) = &self.transfer else { return self.clone() };
        let (node, phase) = match transfer.phase {
            MovePhase::Copying => (self.node, Some(MovePhase::Stopping)),
            MovePhase::Stopping => (self.node, Some(MovePhase::Syncing)),
            MovePhase::Syncing => (transfer.to, Some(MovePhase::Finishing)),
            MovePhase::Finishing => (self.node, None),
        };
        let transfer = phase.map(|phase| VolumeMove { phase, percent: 0, ..transfer.clone() });
        Self { node, transfer, ..self.clone() }
    }

    /// Returns the set after its move has been abandoned. `error` is `None` if the move is no longer needed.
    #[must_use]
    pub fn abandoned(&self, error: Option<String>) -> Self {
        let finishing = |transfer| VolumeMove { phase: MovePhase::Finishing, ..transfer };
        Self { transfer: self.transfer.clone().map(finishing), error, ..self.clone() }
    }
}
