//! The events that `GET /events` streams, one JSON object per line.

use serde::{Deserialize, Serialize};

use super::Map;
use crate::blank;

/// An event for a cluster object or a local container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// Legacy copy of `action`, set for container events only.
    #[serde(skip_serializing_if = "blank")]
    pub status: String,
    /// Legacy field with the container ID, set for container events only.
    #[serde(skip_serializing_if = "blank")]
    pub id: String,
    /// Legacy field with the image, set for container events only.
    #[serde(skip_serializing_if = "blank")]
    pub from: String,
    /// Object type: `container`, `node`, `service`, `network`, `secret` or `config`. The types `task` and `audit` are
    /// sent only on request. Events forwarded from a Docker Engine can have other types.
    #[serde(rename = "Type")]
    pub kind: String,
    /// `create`, `update` or `remove` for cluster objects. `create`, `start`, `die`, `destroy` or `health_status:
    /// STATUS` for containers. Events forwarded from a Docker Engine can have other actions.
    #[serde(rename = "Action")]
    pub action: String,
    #[serde(rename = "Actor")]
    pub actor: Actor,
    /// `local` for container events, otherwise `swarm`.
    pub scope: String,
    /// Event time in seconds since the Unix epoch. Events that create or update a cluster object use the timestamp
    /// stored in that object. All other events use the clock of the node that reports them.
    pub time: i64,
    /// Event time in nanoseconds since the Unix epoch.
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// The object that an event is about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's `name`, and changed values as `KEY.old` and `KEY.new`. Container events also include the
    /// container's labels.
    #[serde(rename = "Attributes", skip_serializing_if = "blank")]
    pub attributes: Map,
}
