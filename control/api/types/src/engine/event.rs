//! Events: one JSON object a line of `GET /events`.

use serde::{Deserialize, Serialize};

use super::Map;
use crate::blank;

/// Something that happened to an object of the cluster, or to a container of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// Of a container the same as `action`, for clients that know nothing newer.
    #[serde(skip_serializing_if = "blank")]
    pub status: String,
    /// Likewise its id,
    #[serde(skip_serializing_if = "blank")]
    pub id: String,
    /// and its image.
    #[serde(skip_serializing_if = "blank")]
    pub from: String,
    /// `container`, `node`, `service`, `network`, `secret`, `config`; `task` where it was asked for.
    #[serde(rename = "Type")]
    pub kind: String,
    /// `create`, `update`, `remove`; of a container `create`, `start`, `die`, `destroy`, `health_status: healthy`.
    #[serde(rename = "Action")]
    pub action: String,
    /// What it happened to.
    #[serde(rename = "Actor")]
    pub actor: Actor,
    /// `swarm`, or `local` of a container.
    pub scope: String,
    /// Seconds since 1970, by the leader's clock, or that of the container's node.
    pub time: i64,
    /// The same in nanoseconds.
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// What an event happened to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Actor {
    /// Identifier.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its `name`, and what changed as `WHAT.old` and `WHAT.new`; of a container its labels, too.
    #[serde(rename = "Attributes", skip_serializing_if = "blank")]
    pub attributes: Map,
}
