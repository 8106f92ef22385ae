//! Images of one node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ErrorResponse, Map};
use crate::blank;

/// An entry of `GET /images/json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    /// `sha256:` and 64 hexadecimal digits.
    pub id: String,
    /// Empty: images have no parents here.
    pub parent_id: String,
    /// References with a tag.
    pub repo_tags: Vec<String>,
    /// References with a digest.
    pub repo_digests: Vec<String>,
    /// When it was made, in seconds since 1970.
    pub created: i64,
    /// Bytes in its files.
    pub size: u64,
    /// Not counted: -1.
    pub shared_size: i64,
    /// Labels.
    pub labels: Map,
    /// Not counted: -1.
    pub containers: i64,
}

/// Answer to `GET /images/{name}/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageInspect {
    /// `sha256:` and 64 hexadecimal digits.
    pub id: String,
    /// References with a tag.
    pub repo_tags: Vec<String>,
    /// References with a digest.
    pub repo_digests: Vec<String>,
    /// Empty: images have no parents here.
    pub parent: String,
    /// Words of who made it.
    pub comment: String,
    /// When it was made, RFC 3339.
    pub created: String,
    /// Who made it.
    pub author: String,
    /// How its program is started, as the image has it.
    pub config: Value,
    /// Processor, as in `amd64`.
    pub architecture: String,
    /// Operating system.
    pub os: String,
    /// Bytes in its files.
    pub size: u64,
    /// Its layers.
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    /// What this node adds to it.
    pub metadata: BTreeMap<String, Value>,
}

/// A step that made an image, in the answer to `GET /images/{name}/history`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryStep {
    /// The image's id at the last step; else `<missing>`.
    pub id: String,
    /// When, in seconds since 1970.
    pub created: i64,
    /// The instruction.
    pub created_by: String,
    /// References of the image at the last step.
    pub tags: Vec<String>,
    /// Bytes that it added.
    pub size: u64,
    /// Words about it.
    pub comment: String,
}

/// The layers of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RootFs {
    /// `layers`
    #[serde(rename = "Type")]
    pub kind: String,
    /// Digests of the uncompressed layers, the lowest first.
    pub layers: Vec<String>,
}

/// One thing that a removal did; one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageRemoval {
    /// A reference that is gone.
    #[serde(skip_serializing_if = "blank")]
    pub untagged: String,
    /// An image that is gone.
    #[serde(skip_serializing_if = "blank")]
    pub deleted: String,
}

/// Answer to `POST /images/prune`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImagesPruned {
    /// What was removed; `None` for nothing.
    pub images_deleted: Option<Vec<ImageRemoval>>,
    /// Bytes that the disk has again.
    pub space_reclaimed: u64,
}

/// A line of the answers to `POST /images/load` and `/images/create`, which are sent while it is done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Text to be shown as it is.
    #[serde(skip_serializing_if = "blank")]
    pub stream: String,
    /// A step, or the new image's id.
    #[serde(skip_serializing_if = "blank")]
    pub status: String,
    /// The layer that the step is about.
    #[serde(skip_serializing_if = "blank")]
    pub id: String,
    /// How far it is.
    #[serde(rename = "progressDetail", skip_serializing_if = "Option::is_none")]
    pub progress_detail: Option<ProgressDetail>,
    /// What went wrong.
    #[serde(skip_serializing_if = "blank")]
    pub error: String,
    /// The same, as newer clients read it.
    #[serde(rename = "errorDetail", skip_serializing_if = "Option::is_none")]
    pub error_detail: Option<ErrorResponse>,
}

/// How far a step is, in bytes; without any it is not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    /// So many are here,
    #[serde(skip_serializing_if = "blank")]
    pub current: u64,
    /// of so many.
    #[serde(skip_serializing_if = "blank")]
    pub total: u64,
}
