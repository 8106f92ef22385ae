//! Types for the supported subset of the Docker Engine API.
//!
//! Field names and units are Docker's. Unless noted otherwise, durations are in nanoseconds, CPU amounts in billionths
//! of a CPU, memory in bytes, and timestamps in RFC 3339 format.

pub mod archive;
pub mod container;
pub mod container_create;
pub mod container_spec;
pub mod container_state;
pub mod content;
pub mod cron;
pub mod event;
pub mod filter;
pub mod frames;
pub mod generic;
pub mod image;
pub mod network;
pub mod node;
pub mod service;
pub mod stats;
pub mod swarm;
pub mod system;
pub mod task;
pub mod volume;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A string-to-string map, used for labels and options.
pub type Map = BTreeMap<String, String>;

/// The version of an object. An update must include the version that it is based on, so that conflicts are detected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    /// Index of the Raft log entry that last changed the object.
    pub index: u64,
}

/// The body of an error response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorResponse {
    /// A human-readable, single-line message.
    pub message: String,
    /// The kind of error, if a client can act on it. Docker does not have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
}

/// The kinds of errors that the HTTP status does not distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCode {
    NotFound,
    NoSuchContainer,
    NoSuchImage,
    Ambiguous,
    NameTaken,
    OutOfSequence,
    PortTaken,
    ContentInUse,
    Immutable,
    NetworkInUse,
    AddressesExhausted,
    OpensAccess,
    NodeNotDown,
    NodeIsManager,
    LastManager,
    QuorumLoss,
    NoLeader,
    NoCluster,
    NotManager,
    AlreadyMember,
    JoinTimeout,
    RejoinTimeout,
    Locked,
    WrongKey,
    /// A code of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// The response to a request that creates an object, such as a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(skip_serializing_if = "crate::blank")]
    pub warnings: Option<Vec<String>>,
}

/// Returns whether a JSON value is `null`, `false`, `0`, an empty string, an empty array, or an object with only such
/// values.
pub fn is_empty_value(value: &serde_json::Value) -> bool {
    use serde_json::Value;
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty_value),
    }
}
