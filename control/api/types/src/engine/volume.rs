//! Volumes of a node.

use serde::{Deserialize, Serialize};

use super::Map;
use crate::blank;

/// The driver of volumes that are directories of the node.
pub const LOCAL: &str = "local";

/// The label of volumes that were created without a name.
pub const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// A volume as the API shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    /// RFC 3339.
    pub created_at: String,
    /// `local`, or what else a Docker Engine has.
    pub driver: String,
    /// Labels.
    pub labels: Map,
    /// Directory on the node.
    pub mountpoint: String,
    /// Unique name on the node.
    pub name: String,
    /// Options of the driver.
    pub options: Map,
    /// `local`: every node has its own.
    pub scope: String,
}

/// The volumes of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    /// The volumes.
    pub volumes: Vec<Volume>,
    /// What the user should know.
    #[serde(skip_serializing_if = "blank")]
    pub warnings: Option<Vec<String>>,
}

/// A volume to create.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCreate {
    /// Name; a random one when empty.
    #[serde(skip_serializing_if = "blank")]
    pub name: String,
    /// `local` when empty.
    #[serde(skip_serializing_if = "blank")]
    pub driver: String,
    /// Those of the driver; of `local`: `type`, `device` and `o`, as mount(8) has them.
    #[serde(skip_serializing_if = "blank")]
    pub driver_opts: Map,
    /// Labels.
    #[serde(skip_serializing_if = "blank")]
    pub labels: Map,
}

/// What a prune removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumesPruned {
    /// Names.
    pub volumes_deleted: Vec<String>,
    /// Bytes that are free now.
    pub space_reclaimed: u64,
}
