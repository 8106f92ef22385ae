//! The disk usage and plugin endpoints of a node without a Docker Engine.

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::Uri;
use mesh_node_service::containers::{health, is_running, show};
use mesh_runtime::volume::Volume;
use serde::Serialize;
use serde_json::{Value, json};

use super::containers::size::{ContainerSize, directory_size};
use super::{DockerApi, containers, image_list, images, volumes};
use crate::error::ApiError;
use crate::http::extract::{Params, Path, repeated};
use crate::http::version::ClientVersion;

/// The values of the `type` parameter, each with its field in the response from API 1.52 on, and its older field.
const KINDS: [(&str, &str, &str); 4] = [
    ("image", "ImageUsage", "Images"),
    ("container", "ContainerUsage", "Containers"),
    ("volume", "VolumeUsage", "Volumes"),
    ("build-cache", "BuildCacheUsage", "BuildCache"),
];

/// The disk usage of all objects of one type. Sizes are in bytes.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Usage {
    active_count: u64,
    total_count: u64,
    reclaimable: u64,
    total_size: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    items: Vec<Value>,
}

impl Usage {
    /// Adds an object whose removal would free `size` bytes.
    fn add(&mut self, item: Value, size: u64, is_active: bool) {
        self.items.push(item);
        self.total_count += 1;
        self.total_size += size;
        if is_active {
            self.active_count += 1;
        } else {
            self.reclaimable += size;
        }
    }
}

/// Handles `GET /plugins`. The list is always empty.
pub async fn plugins() -> JsonResponse<Vec<Value>> {
    JsonResponse(Vec::new())
}

/// Handles `GET /plugins/{name}/json` by returning 404, because this node has no plugins. The handler is needed because
/// `docker inspect` also looks up names as plugins.
pub async fn plugin(Path(reference): Path) -> ApiError {
    ApiError::NotFound {
        kind: "plugin",
        reference,
    }
}

/// Handles `GET /system/df`. As in Docker, the response has the older fields unless the client sets `verbose`.
pub async fn of_node(
    State(api): State<DockerApi>,
    version: ClientVersion,
    uri: Uri,
    params: Params,
) -> Result<JsonResponse<Value>, ApiError> {
    let wanted = repeated(&uri, "type");
    if let Some(unknown) = wanted
        .iter()
        .find(|name| KINDS.iter().all(|(kind, ..)| kind != name))
    {
        let reason = format!("{unknown:?} is not one of image, container, volume or build-cache");
        return Err(ApiError::field("type", reason));
    }
    let has_summaries = !version.is_before(52);
    let mut response = json!({});
    for (kind, field, older_field) in KINDS {
        if !wanted.is_empty() && !wanted.iter().any(|name| name == kind) {
            continue;
        }
        let mut usage = match kind {
            "image" => of_images(&api).await?,
            "container" => of_containers(&api).await?,
            "volume" => of_volumes(&api).await?,
            _ => Usage::default(),
        };
        if !(has_summaries && params.flag("verbose")) {
            response[older_field] = std::mem::take(&mut usage.items).into();
            if kind == "image" {
                response["LayersSize"] = usage.total_size.into();
            }
        }
        if has_summaries {
            response[field] = json!(usage);
        }
    }
    Ok(JsonResponse(response))
}

async fn of_images(api: &DockerApi) -> Result<Usage, ApiError> {
    let (mut images, total_size) = images::list_with_sizes(api).await?;
    image_list::count_containers(api, &mut images).await;
    let mut usage = Usage::default();
    for image in images {
        let unshared = image.size.saturating_sub(image.shared_size.unsigned_abs());
        usage.add(json!(image), unshared, image.containers > 0);
    }
    Ok(Usage { total_size, ..usage })
}

async fn of_containers(api: &DockerApi) -> Result<Usage, ApiError> {
    let health = health(&api.node);
    let mut usage = Usage::default();
    for task in containers::all(api).await {
        let size = ContainerSize::measure(api, &task).await?;
        let mut shown = json!(show::summary(&task, health.of(&task)));
        size.add_to(&mut shown);
        usage.add(shown, size.writable, is_running(&task));
    }
    Ok(usage)
}

async fn of_volumes(api: &DockerApi) -> Result<Usage, ApiError> {
    let mut usage = Usage::default();
    for volume in api.backend.volumes().list().await? {
        let Volume {
            mountpoint, users, ..
        } = &volume;
        let size = directory_size(mountpoint.clone()).await?;
        let mut shown = json!(volumes::show(&volume));
        shown["UsageData"] = json!({"Size": size, "RefCount": users.len()});
        usage.add(shown, size, !users.is_empty());
    }
    Ok(usage)
}
