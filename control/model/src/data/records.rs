//! The facts about local data that tasks and services store.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TaskId};

/// The mounts of a task that only its node can classify.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LocalData {
    /// The writable mounts of a local disk, other than plain volumes, as the union of their [`LocalData::bit`] values.
    #[n(0)]
    pub directories: u64,
    /// Whether the spec or the image gives the task an anonymous volume.
    #[n(1)]
    pub has_anonymous_volumes: bool,
}

impl LocalData {
    /// Returns the bit of the spec's mount number `index`, counted from 0. All mounts from number 63 on share one bit.
    pub fn bit(index: usize) -> u64 {
        1 << index.min(63)
    }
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

/// The anonymous volumes that every task of a service's first replica mounts.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeptVolumes {
    /// The task that created the first of the volumes. All their names derive from its ID.
    #[n(0)]
    pub creator: TaskId,
    /// The paths at which the tasks mount the volumes.
    #[n(1)]
    pub targets: BTreeSet<String>,
    /// Whether a task has ever written to one of the volumes.
    #[n(2)]
    pub is_written: bool,
}

/// The node that has the directories of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DirectoryPin {
    #[n(0)]
    pub node: NodeId,
    /// The node's host name, for messages after the node has been removed.
    #[n(1)]
    pub hostname: String,
    /// The [places](crate::spec::MountSource::place) of the mounts, as written in the spec.
    #[n(2)]
    pub paths: Vec<String>,
    /// Whether the nodes were searched before the replica's first start. Otherwise the pin is older than the inventory.
    #[cbor(n(3), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub was_surveyed: bool,
    /// The `paths` that have yet to be restored, after a restore of another one has moved the pin to this node.
    #[cbor(n(4), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub awaited: Vec<String>,
    /// The [host](crate::object::Item::host) from whose backups the `awaited` paths must come.
    #[cbor(n(5), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub awaited_host: String,
}

/// The state of a [place](crate::spec::MountSource::place) on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Finding {
    #[n(0)]
    Missing,
    /// An empty directory on a local disk.
    #[n(1)]
    Empty,
    /// A directory on a local disk that has entries.
    #[n(2)]
    Contents,
    /// Something that pins no task, such as a file or a network file system.
    #[n(3)]
    Other,
    /// The node or its file system has not responded.
    #[n(4)]
    Silent,
    /// A path in memory or in the kernel, which holds no lasting data.
    #[n(5)]
    Volatile,
}

/// The findings for a task's places, which are written as in its spec. A node that is down has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Survey {
    #[n(0)]
    pub places: BTreeMap<String, BTreeMap<NodeId, Finding>>,
}

impl Survey {
    pub fn nodes_with(&self, place: &str, wanted: &[Finding]) -> BTreeSet<NodeId> {
        let findings = self.places.get(place).into_iter().flatten();
        findings
            .filter(|(_, found)| wanted.contains(found))
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns the part that an assigned task keeps, which is the places with contents on several nodes.
    #[must_use]
    pub fn after_assignment(mut self) -> Self {
        self.places
            .values_mut()
            .for_each(|nodes| nodes.retain(|_, found| *found == Finding::Contents));
        self.places.retain(|_, nodes| nodes.len() > 1);
        self
    }
}
