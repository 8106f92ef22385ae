//! Records which node stores a replica's local volumes, and the progress of moving them to another node.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::id::{NodeId, ServiceId, VolumeSetId};
use crate::object::{Meta, Task};

/// A group of named local volumes on one node. Tasks mount these volumes together, so they move between nodes as a
/// unit.
///
/// A [volume](crate::object::Volume) with cluster scope is in at most one set. A volume with node scope is in one set
/// for each node on which a replica has run with it (`features/data/moves.rs` in `mesh-core`). A set is kept when its
/// services are removed, so that a new service reuses the volumes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VolumeSet {
    #[n(0)]
    pub id: VolumeSetId,
    #[n(1)]
    pub meta: Meta,
    /// The node that stores the up-to-date copy of the volumes. A volume move takes effect when this field changes to
    /// the target node.
    #[n(2)]
    pub node: NodeId,
    /// The names of the volumes. Templates in the names are expanded in the same way as in [`Task::volumes`].
    #[n(3)]
    pub names: BTreeSet<String>,
    /// The service name and slot number of each replica that has run with the volumes.
    #[n(4)]
    pub users: BTreeSet<(String, u32)>,
    /// The move to another node that is in progress, if any.
    #[n(5)]
    pub transfer: Option<VolumeMove>,
    /// The reason why the latest attempt to move the volumes to another node failed or could not start.
    #[n(6)]
    pub error: Option<String>,
}

/// One attempt to move a [`VolumeSet`]. `mesh_manager::jobs::volume_mover` copies the data.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VolumeMove {
    /// The Raft log index at which this attempt started. It distinguishes successive attempts to move the same volumes.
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
    /// The progress of the current copy operation, in percent.
    #[n(5)]
    pub percent: u8,
    /// The service and slot of each task that was healthy when the move started. These slots must become healthy on the
    /// target.
    #[n(6)]
    pub healthy: BTreeSet<(ServiceId, u32)>,
    /// Whether this move undoes an earlier move, after which the tasks did not become healthy.
    #[cbor(n(7), skip_if = "mesh_encoding::is_default")]
    pub is_return: bool,
}

/// The phases of a volume move, in order. A failed move skips to `Finishing` and leaves the volumes on the source node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum MovePhase {
    /// The volumes are copied to the target node while the task keeps running on the source node.
    #[n(0)]
    Copying,
    /// The replacement task is prepared on the target node, and then the running task is stopped.
    #[n(1)]
    Stopping,
    /// The remaining changes are copied. No task can start with the volumes on either node.
    #[n(2)]
    Syncing,
    /// The volumes on `VolumeSet::node` become available to tasks again. The copy on the other node is marked as stale.
    #[n(3)]
    Finishing,
    /// The tasks start on `VolumeSet::node`. If they do not become healthy on the target, the volumes move back.
    #[n(4)]
    Verifying,
}

impl VolumeSet {
    /// Creates an empty volume set on `node`.
    pub fn new(id: VolumeSetId, node: NodeId) -> Self {
        let (names, users) = (BTreeSet::new(), BTreeSet::new());
        Self {
            id,
            meta: Meta::default(),
            node,
            names,
            users,
            transfer: None,
            error: None,
        }
    }

    /// Returns whether the volumes can move to another node. They cannot if a volume's name is a template that depends
    /// on the task ID or the node.
    pub fn is_portable(&self) -> bool {
        !self.names.iter().any(|name| name.contains("{{"))
    }

    /// Returns whether `task` mounts any volume in this set. Compares only the volume names, and ignores the task's
    /// node.
    pub fn is_mounted_by(&self, task: &Task) -> bool {
        task.volumes.iter().any(|name| self.names.contains(name))
    }

    /// Returns whether a move is between its `Copying` and `Verifying` phases. Tasks that mount the volumes cannot start
    /// during that time.
    pub fn is_switching(&self) -> bool {
        let phases = MovePhase::Stopping..=MovePhase::Finishing;
        self.transfer
            .as_ref()
            .is_some_and(|transfer| phases.contains(&transfer.phase))
    }

    /// Returns the node on which the next task with these volumes will start.
    pub fn next_node(&self) -> NodeId {
        match &self.transfer {
            Some(VolumeMove {
                phase: MovePhase::Stopping | MovePhase::Syncing,
                to,
                ..
            }) => *to,
            _ => self.node,
        }
    }

    /// Returns the node that stores the volumes and, during a move, the source and target nodes. A node can occur
    /// twice.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.transfer
            .iter()
            .flat_map(|transfer| [transfer.from, transfer.to])
            .chain([self.node])
    }

    /// Returns a copy of the set without the volume `name`. Storing a set without volumes deletes it.
    #[must_use]
    pub fn without(&self, name: &str) -> Self {
        Self {
            names: self
                .names
                .iter()
                .filter(|other| *other != name)
                .cloned()
                .collect(),
            ..self.clone()
        }
    }

    /// Returns a copy of the set with its move advanced to the next phase. After the last phase, the move is cleared.
    #[must_use]
    pub fn advanced(&self) -> Self {
        let Some(transfer) = &self.transfer else {
            return self.clone();
        };
        let (node, phase) = match transfer.phase {
            MovePhase::Copying => (self.node, Some(MovePhase::Stopping)),
            MovePhase::Stopping => (self.node, Some(MovePhase::Syncing)),
            MovePhase::Syncing => (transfer.to, Some(MovePhase::Finishing)),
            MovePhase::Finishing => (self.node, Some(MovePhase::Verifying)),
            MovePhase::Verifying => (self.node, None),
        };
        let transfer = phase.map(|phase| VolumeMove {
            phase,
            percent: 0,
            ..transfer.clone()
        });
        Self {
            node,
            transfer,
            ..self.clone()
        }
    }

    /// Returns a copy of the set in which the move is abandoned and skips to `Finishing`. `error` is the reason for the
    /// failure, or `None` if the move is merely no longer needed.
    #[must_use]
    pub fn abandoned(&self, error: Option<String>) -> Self {
        let finishing = |transfer| VolumeMove {
            phase: MovePhase::Finishing,
            ..transfer
        };
        Self {
            transfer: self.transfer.clone().map(finishing),
            error,
            ..self.clone()
        }
    }
}
