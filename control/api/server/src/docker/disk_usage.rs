//! The disk usage and plugin endpoints of a node without a Docker Engine.

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_runtime::volume::{Volume, disk_usage};
use serde_json::{Value, json};

use super::{DockerApi, containers, images, volumes};
use crate::error::ApiError;
use crate::http::extract::Path;

/// Handles `GET /plugins`. The list is always empty.
pub async fn plugins() -> JsonResponse<Vec<Value>> {
    JsonResponse(Vec::new())
}

/// Handles `GET /plugins/{name}/json` by returning 404, because this node has no plugins. The handler is needed because
/// `docker inspect` also looks up names as plugins.
pub async fn plugin(Path(reference): Path) -> ApiError {
    ApiError::NotFound { kind: "plugin", reference }
}

/// Handles `GET /system/df`.
pub async fn of_node(State(api): State<DockerApi>) -> Result<JsonResponse<Value>, ApiError> {
    let tasks = containers::all(&api).await;
    let containers = containers::summaries(&api, &tasks);
    let (mut images, layers_size) = images::list_with_sizes(&api).await?;
    for image in &mut images {
        let is_used = |used: &str| {
            mesh_core::image::matches_reference(used, &image.id)
                || image.repo_tags.iter().any(|tag| tag == used)
        };
        let users = tasks.iter().filter(|task| is_used(&task.launch.image)).count();
        image.containers = i64::try_from(users).unwrap_or(i64::MAX);
    }
    let volumes = api.backend.volumes().list().await?;
    let measured = tokio::task::spawn_blocking(move || {
        let show = |volume: &Volume| {
            let mut shown = json!(volumes::show(volume));
            shown["UsageData"] =
                json!({"Size": disk_usage(&volume.mountpoint), "RefCount": volume.users.len()});
            shown
        };
        volumes.iter().map(show).collect::<Vec<_>>()
    });
    let volumes =
        measured.await.map_err(|error| ApiError::Cluster { message: error.to_string(), retry: true })?;
    Ok(JsonResponse(json!({
        "LayersSize": layers_size,
        "Images": images,
        "Containers": containers,
        "Volumes": volumes,
        "BuildCache": [],
    })))
}
