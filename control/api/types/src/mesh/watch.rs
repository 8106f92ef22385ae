//! The events of `GET /mesh/v1/watch`.

use serde::{Deserialize, Serialize};

use crate::blank;
use crate::engine::network::Network;
use crate::engine::node::Node;
use crate::engine::service::Service;
use crate::engine::task::Task;

/// One line of the response to `GET /mesh/v1/watch`. The field `Type` is `Put`, `Delete` or `Synced`.
///
/// The stream starts with a `Put` for each existing object, or only for those changed after `since`. `Synced` follows,
/// and then an event for each change as it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "Type", rename_all_fields = "PascalCase")]
pub enum WatchEvent {
    /// An object was created or updated.
    Put {
        /// The store index to pass as `since` when resuming the watch.
        index: u64,
        /// The new state of the object.
        object: Object,
        /// Whether the next event belongs to the same atomic change. Clients should not act on the intermediate state.
        #[serde(default, skip_serializing_if = "blank")]
        more: bool,
    },
    /// An object was deleted.
    Delete {
        /// The store index to pass as `since` when resuming the watch.
        index: u64,
        /// The kind of the deleted object.
        kind: ObjectKind,
        /// The ID of the deleted object.
        #[serde(rename = "ID")]
        id: String,
        /// Whether the next event belongs to the same atomic change.
        #[serde(default, skip_serializing_if = "blank")]
        more: bool,
    },
    /// A snapshot is complete. Objects that are not in `present` no longer exist. The server sends another snapshot if
    /// the client falls behind.
    Synced {
        /// The store index to pass as `since` when resuming the watch.
        index: u64,
        /// IDs of all watched objects.
        present: Vec<String>,
    },
}

impl WatchEvent {
    /// Returns whether more events follow that belong to the same atomic change of the cluster state.
    pub fn has_more(&self) -> bool {
        matches!(
            self,
            Self::Put { more: true, .. } | Self::Delete { more: true, .. }
        )
    }

    /// Sets the `more` flag, which indicates that the next event belongs to the same atomic change.
    #[must_use]
    pub fn with_more(mut self) -> Self {
        if let Self::Put { more, .. } | Self::Delete { more, .. } = &mut self {
            *more = true;
        }
        self
    }
}

/// A watched object. The field `Kind` is an `ObjectKind`, and the field `Value` is the object in the format of the
/// Docker Engine API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "Kind", content = "Value", rename_all = "lowercase")]
pub enum Object {
    Node(Box<Node>),
    Service(Box<Service>),
    Task(Box<Task>),
    Network(Box<Network>),
}

/// The kind of a watched object: `node`, `service`, `task` or `network`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    Node,
    Service,
    Task,
    Network,
}

impl Object {
    pub fn kind(&self) -> ObjectKind {
        match self {
            Self::Node(_) => ObjectKind::Node,
            Self::Service(_) => ObjectKind::Service,
            Self::Task(_) => ObjectKind::Task,
            Self::Network(_) => ObjectKind::Network,
        }
    }
}
