//! Volumes: directories of the node that outlive the tasks that use them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use async_trait::async_trait;
use mesh_core::spec::Labels;
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;
pub use crate::files::disk_usage;

/// The driver of volumes that are directories of the node.
pub const LOCAL: &str = "local";

/// What a volume is to be.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// Unique name on the node.
    pub name: String,
    /// What makes it; empty: [`LOCAL`].
    #[serde(default)]
    pub driver: String,
    /// `type`, `device` and `o`, as mount(8) has them; empty for a plain directory.
    pub driver_options: BTreeMap<String, String>,
    /// Labels.
    pub labels: Labels,
}

/// A volume of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// What its creator said.
    pub spec: VolumeSpec,
    /// When it was created.
    pub created_at: Timestamp,
    /// The directory that tasks see.
    pub mountpoint: PathBuf,
    /// Containers of the tasks that have it.
    pub users: Vec<String>,
}

impl VolumeSpec {
    /// What makes it.
    pub fn driver(&self) -> &str {
        if self.driver.is_empty() { LOCAL } else { &self.driver }
    }
}

/// A name for a volume that was given none.
pub fn random_name() -> Result<String, RuntimeError> {
    crate::files::random_id()
}

/// The volumes of a node, whether it runs tasks now or not.
#[async_trait]
pub trait Volumes: Send + Sync + 'static {
    /// All volumes, by name.
    async fn list(&self) -> Result<Vec<Volume>, RuntimeError>;

    /// Creates a volume; one that is there already stays as it is.
    async fn create(&self, spec: VolumeSpec) -> Result<Volume, RuntimeError>;

    /// Removes a volume with everything in it; refuses while a task has it. Returns how many bytes that frees.
    async fn remove(&self, name: &str) -> Result<u64, RuntimeError>;
}
