//! Data that a task keeps on its node outside named volumes: bind-mounted directories and anonymous volumes.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TaskId};

/// The mounts of a task that only its node can classify.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LocalData {
    /// The writable bind mounts of directories on a local disk, as the union of their [`LocalData::bit`] values.
    #[n(0)]
    pub directories: u64,
    /// Whether the spec or the image gives the task an anonymous volume.
    #[n(1)]
    pub has_anonymous_volumes: bool,
}

/// The node that has the bind-mounted directories of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DirectoryPin {
    #[n(0)]
    pub node: NodeId,
    /// The node's host name, for messages after the node has been removed.
    #[n(1)]
    pub hostname: String,
    /// The sources of the mounts, as written in the spec.
    #[n(2)]
    pub paths: Vec<String>,
}

/// The anonymous volumes that an earlier task of a replica has created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AnonymousVolumes {
    #[n(0)]
    pub node: NodeId,
    /// The task that created the volumes. Their names derive from its ID.
    #[n(1)]
    pub creator: TaskId,
}

impl LocalData {
    /// Returns the bit of the spec's mount number `index`, counted from 0. All mounts from number 63 on share one bit.
    pub fn bit(index: usize) -> u64 {
        1 << index.min(63)
    }
}
