//! Types for the volume endpoints, which operate on a single node.

use serde::{Deserialize, Serialize};

use super::Map;
use crate::blank;

/// Name of the built-in driver, which stores volumes in directories on the node.
pub const LOCAL: &str = "local";

/// The label that marks volumes created without a name.
pub const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// A volume, as returned by the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub created_at: String,
    /// `local`, or another driver of the node's Docker Engine.
    pub driver: String,
    pub labels: Map,
    /// Path of the volume on the host.
    pub mountpoint: String,
    /// Volume name, which is unique per node.
    pub name: String,
    /// Driver options.
    pub options: Map,
    /// `local`, meaning that the volume exists only on this node.
    pub scope: String,
}

/// The response to `GET /volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    pub volumes: Vec<Volume>,
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Option<Vec<String>>,
}

/// The body of `POST /volumes/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCreate {
    /// Volume name. A random name is generated if it is empty.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// Volume driver. Empty means `local`.
    #[serde(skip_serializing_if = "blank")]
    pub driver: String,
    /// Driver options. The `local` driver accepts `type`, `device` and `o`, as in mount(8).
    #[serde(skip_serializing_if = "blank")]
    pub driver_opts: Map,
    /// The settings of a volume of a Container Storage Interface (CSI) plugin. These are not supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume_spec: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "blank")]
    pub labels: Map,
}

/// The response to `POST /volumes/prune`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumesPruned {
    /// Names of the removed volumes.
    pub volumes_deleted: Vec<String>,
    /// Disk space freed, in bytes.
    pub space_reclaimed: u64,
}
