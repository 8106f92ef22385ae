//! Types for the image endpoints, which operate on a single node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ErrorResponse, Map};
use crate::blank;

/// An entry of `GET /images/json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    /// Image ID: `sha256:` followed by 64 hexadecimal digits.
    pub id: String,
    /// Always empty, because parent images are not tracked.
    pub parent_id: String,
    /// The image's names in the form `REPOSITORY:TAG`.
    pub repo_tags: Vec<String>,
    /// The image's names in the form `REPOSITORY@DIGEST`.
    pub repo_digests: Vec<String>,
    /// Creation time in seconds since the Unix epoch.
    pub created: i64,
    /// Total size of the image's files in bytes.
    pub size: u64,
    /// Size in bytes of the layers that other images also use, or -1 if it was not calculated. The parameter
    /// `shared-size` requests it.
    pub shared_size: i64,
    pub labels: Map,
    /// Number of containers that use the image, or -1 if it was not calculated.
    pub containers: i64,
}

/// The response to `GET /images/{name}/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageInspect {
    /// Image ID: `sha256:` followed by 64 hexadecimal digits.
    pub id: String,
    /// The image's names in the form `REPOSITORY:TAG`.
    pub repo_tags: Vec<String>,
    /// The image's names in the form `REPOSITORY@DIGEST`.
    pub repo_digests: Vec<String>,
    /// Always empty, because parent images are not tracked.
    pub parent: String,
    pub comment: String,
    /// Creation time in RFC 3339 format.
    pub created: String,
    pub author: String,
    /// The image's default container configuration.
    pub config: Value,
    /// CPU architecture, such as `amd64`.
    pub architecture: String,
    pub os: String,
    /// Total size of the image's files in bytes.
    pub size: u64,
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    /// Node-local metadata that is not part of the image.
    pub metadata: BTreeMap<String, Value>,
}

/// A build step in the response to `GET /images/{name}/history`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryStep {
    /// The image ID if this is the last build step, and otherwise `<missing>`.
    pub id: String,
    /// Creation time in seconds since the Unix epoch.
    pub created: i64,
    /// The Dockerfile instruction or command that this step of the image build ran.
    pub created_by: String,
    /// The image's tags. Only the last build step in the image's history has them.
    pub tags: Vec<String>,
    /// Number of bytes that the step added.
    pub size: u64,
    pub comment: String,
}

/// The layers of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Digests of the uncompressed layers, base layer first.
    pub layers: Vec<String>,
}

/// One result of removing an image. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageRemoval {
    /// The image name, such as `app:1`, that was removed.
    #[serde(skip_serializing_if = "blank")]
    pub untagged: String,
    /// The ID of the image that was deleted.
    #[serde(skip_serializing_if = "blank")]
    pub deleted: String,
}

/// The response to `POST /images/prune`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImagesPruned {
    /// The removed references and images, or `None` if there were none.
    pub images_deleted: Option<Vec<ImageRemoval>>,
    /// Disk space freed, in bytes.
    pub space_reclaimed: u64,
}

/// One message in the streamed response to `POST /images/load` or `POST /images/create`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Text to print verbatim.
    #[serde(skip_serializing_if = "blank")]
    pub stream: String,
    /// Description of the current step, or the new image's ID.
    #[serde(skip_serializing_if = "blank")]
    pub status: String,
    /// ID of the image layer whose progress this message reports.
    #[serde(skip_serializing_if = "blank")]
    pub id: String,
    #[serde(rename = "progressDetail", skip_serializing_if = "Option::is_none")]
    pub progress_detail: Option<ProgressDetail>,
    /// The error as plain text. Older Docker clients read this field instead of `errorDetail`.
    #[serde(skip_serializing_if = "blank")]
    pub error: String,
    /// The error as a JSON object. Newer Docker clients read this field instead of `error`.
    #[serde(rename = "errorDetail", skip_serializing_if = "Option::is_none")]
    pub error_detail: Option<ErrorResponse>,
}

/// The progress of a step in bytes. Both fields are 0 if the step does not report progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    #[serde(skip_serializing_if = "blank")]
    pub current: u64,
    #[serde(skip_serializing_if = "blank")]
    pub total: u64,
}
