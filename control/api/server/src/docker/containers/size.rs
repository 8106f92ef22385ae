//! Measures the disk usage of containers, for `docker ps --size` and `docker system df`.

use std::path::PathBuf;

use mesh_runtime::task::ExistingTask;
use mesh_runtime::volume::disk_usage;
use serde_json::Value;

use crate::docker::DockerApi;
use crate::error::ApiError;

/// The sizes of a container's files, in bytes.
pub struct ContainerSize {
    /// Size of the writable layer, or 0 if the runtime cannot locate that layer.
    pub writable: u64,
    /// Size of the image, or 0 for a built-in or removed image.
    image: u64,
}

impl ContainerSize {
    pub async fn measure(api: &DockerApi, task: &ExistingTask) -> Result<Self, ApiError> {
        let writable = match api.backend.runtime()?.writable_layer(&task.launch.id).await {
            Some(layer) => directory_size(layer).await?,
            None => 0,
        };
        let image = match task.image.id {
            Some(id) => api.backend.images().inspect(&id.to_string()).await.ok(),
            None => None,
        };
        Ok(Self {
            writable,
            image: image.map_or(0, |image| image.summary.size),
        })
    }

    /// Adds the sizes to an entry of Docker's container list.
    pub fn add_to(&self, container: &mut Value) {
        container["SizeRw"] = self.writable.into();
        container["SizeRootFs"] = (self.writable + self.image).into();
    }
}

/// Returns the disk usage of the files below `directory`, in bytes.
pub async fn directory_size(directory: PathBuf) -> Result<u64, ApiError> {
    let measured = tokio::task::spawn_blocking(move || disk_usage(&directory)).await;
    measured.map_err(|error| ApiError::Cluster {
        message: error.to_string(),
        retry: true,
    })
}
