//! Handlers for this node's images. They work whether or not the node is in a cluster. Other nodes fetch images through
//! the `Node` service ([`mesh_node_service::images`]).

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json as JsonResponse;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use mesh_api::engine::image::{
    HistoryStep, ImageInspect, ImageRemoval, ImageSummary, ImagesPruned, Progress, RootFs,
};
use mesh_model::time::Timestamp;
use mesh_node_service::uploads::chunks;
use mesh_runtime::images::{Details, Digest, Import, Removal, Removed, Summary};
use serde_json::Value;

use super::prune::{PruneFilter, ServiceNeeds};
use super::{DockerApi, registries};
use crate::error::ApiError;
use crate::http::body::discard_body;
use crate::http::extract::{Params, Path, repeated};

/// Returns all images of this node.
pub async fn all(api: &DockerApi) -> Result<Vec<ImageSummary>, ApiError> {
    Ok(api.backend.images().list().await?.into_iter().map(show).collect())
}

/// Returns all images and the total size in bytes of all distinct layers. Each image includes the size of the layers
/// that it shares with other images.
pub async fn list_with_sizes(api: &DockerApi) -> Result<(Vec<ImageSummary>, u64), ApiError> {
    let images = api.backend.images().list().await?;
    let mut layers: BTreeMap<Digest, (u64, usize)> = BTreeMap::new();
    for (layer, size) in images.iter().flat_map(|image| &image.layers) {
        layers.entry(*layer).or_insert((*size, 0)).1 += 1;
    }
    let shown = images.into_iter().map(|image| {
        let shared = image
            .layers
            .iter()
            .filter(|(layer, _)| layers.get(layer).is_some_and(|it| it.1 > 1));
        let shared: u64 = shared.map(|(_, size)| size).sum();
        ImageSummary {
            shared_size: i64::try_from(shared).unwrap_or(i64::MAX),
            ..show(image)
        }
    });
    Ok((shown.collect(), layers.values().map(|(size, _)| size).sum()))
}

/// Returns an image's creation time since the Unix epoch, or zero if it is unknown.
fn created(image: &Summary) -> Duration {
    let time = image.created.parse().map_or(0, jiff::Timestamp::as_second);
    Duration::from_secs(time.try_into().unwrap_or(0))
}

fn show(image: Summary) -> ImageSummary {
    let created = created(&image);
    ImageSummary {
        id: image.id.to_string(),
        repo_tags: image.references,
        repo_digests: image.digests,
        created: i64::try_from(created.as_secs()).unwrap_or(i64::MAX),
        size: image.size,
        shared_size: -1,
        labels: image.labels,
        containers: -1,
        ..ImageSummary::default()
    }
}

/// Handles `GET /images/NAME/json`.
pub async fn inspect(
    State(api): State<DockerApi>,
    Path(name): Path,
) -> Result<JsonResponse<ImageInspect>, ApiError> {
    Ok(JsonResponse(describe(api.backend.images().inspect(&name).await?)))
}

/// Handles `GET /images/NAME/get`.
pub async fn save_one(State(api): State<DockerApi>, Path(name): Path) -> Result<Response, ApiError> {
    archive(&api, vec![name]).await
}

/// Handles `GET /images/NAME/history`. Returns the build steps, newest first.
pub async fn history(
    State(api): State<DockerApi>,
    Path(name): Path,
) -> Result<JsonResponse<Vec<HistoryStep>>, ApiError> {
    let Details { summary, document } = api.backend.images().inspect(&name).await?;
    let mut sizes = summary.layers.iter().map(|(_, size)| *size);
    let steps = document["history"].as_array().into_iter().flatten().map(|step| {
        let text = |field: &str| step[field].as_str().unwrap_or_default().to_owned();
        HistoryStep {
            id: "<missing>".to_owned(),
            created: text("created").parse().map_or(0, jiff::Timestamp::as_second),
            created_by: text("created_by"),
            tags: Vec::new(),
            size: if step["empty_layer"] == true {
                0
            } else {
                sizes.next().unwrap_or(0)
            },
            comment: text("comment"),
        }
    });
    let mut steps: Vec<_> = steps.collect();
    steps.reverse();
    if let Some(last) = steps.first_mut() {
        (last.id, last.tags) = (summary.id.to_string(), summary.references.clone());
    }
    Ok(JsonResponse(steps))
}

/// Returns an image as `docker inspect` shows it.
pub fn describe(
    Details {
        summary,
        mut document,
    }: Details,
) -> ImageInspect {
    let text = |field: &str| document[field].as_str().unwrap_or_default().to_owned();
    let layers = document["rootfs"]["diff_ids"].as_array().into_iter().flatten();
    let comment = document["history"]
        .as_array()
        .and_then(|steps| steps.last()?["comment"].as_str());
    ImageInspect {
        id: summary.id.to_string(),
        repo_tags: summary.references,
        repo_digests: summary.digests,
        comment: comment.unwrap_or_default().to_owned(),
        created: summary.created,
        author: text("author"),
        architecture: text("architecture"),
        os: text("os"),
        size: summary.size,
        root_fs: RootFs {
            kind: "layers".to_owned(),
            layers: layers.filter_map(Value::as_str).map(str::to_owned).collect(),
        },
        config: document["config"].take(),
        ..ImageInspect::default()
    }
}

/// Handles `GET /images/get?names=`. Returns a tar archive of one or more images.
pub async fn save(State(api): State<DockerApi>, uri: Uri) -> Result<Response, ApiError> {
    archive(&api, repeated(&uri, "names")).await
}

async fn archive(api: &DockerApi, names: Vec<String>) -> Result<Response, ApiError> {
    if names.is_empty() {
        return Err(ApiError::field("names", "specify at least one image"));
    }
    let body = Body::from_stream(chunks(api.backend.images().save(names).await?));
    Ok((
        [(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/x-tar"),
        )],
        body,
    )
        .into_response())
}

/// Handles `POST /images/load`.
pub async fn load(State(api): State<DockerApi>, body: Body) -> Result<JsonResponse<Progress>, ApiError> {
    let images = api.backend.images();
    let loaded = api
        .node
        .image_uploads
        .stream_to(body.into_data_stream(), |archive| async move {
            images.load(archive).await
        })
        .await?;
    let lines = loaded.into_iter().flat_map(|image| {
        let unnamed = image
            .references
            .is_empty()
            .then(|| format!("Loaded image ID: {}\n", image.id));
        let named = image
            .references
            .into_iter()
            .map(|reference| format!("Loaded image: {reference}\n"));
        named.chain(unnamed)
    });
    Ok(JsonResponse(Progress {
        stream: lines.collect(),
        ..Progress::default()
    }))
}

/// Handles `POST /images/create`, which implements `docker import` and `docker pull`.
///
/// Imports the request body if `fromSrc` is `-`. Treats any other request as a pull, so importing from a URL is not
/// supported.
pub async fn create(
    State(api): State<DockerApi>,
    uri: Uri,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    if params.text("fromSrc") != "-" {
        discard_body(body).await;
        return registries::pull(&api, &params, &headers).await;
    }
    let reference = match (params.text("repo"), params.text("tag")) {
        ("", _) => None,
        (name, "") => Some(name.to_owned()),
        (name, tag) => Some(format!("{name}:{tag}")),
    };
    let message = match params.text("message") {
        "" => "Imported from -".to_owned(),
        message => message.to_owned(),
    };
    let import = Import {
        reference,
        changes: repeated(&uri, "changes"),
        message,
    };
    let images = api.backend.images();
    let image = api
        .node
        .image_uploads
        .stream_to(body.into_data_stream(), |root| async move {
            images.import(root, import).await
        })
        .await?;
    Ok(JsonResponse(Progress {
        status: image.id.to_string(),
        ..Progress::default()
    })
    .into_response())
}

/// Handles `POST /images/NAME/tag?repo=&tag=`.
pub async fn tag(
    State(api): State<DockerApi>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let reference = match (params.text("repo"), params.text("tag")) {
        (name, "") => name.to_owned(),
        (name, tag) => format!("{name}:{tag}"),
    };
    api.backend.images().tag(&name, &reference).await?;
    Ok(StatusCode::CREATED)
}

/// Handles `DELETE /images/NAME?force=`.
pub async fn remove(
    State(api): State<DockerApi>,
    Path(name): Path,
    params: Params,
) -> Result<JsonResponse<Vec<ImageRemoval>>, ApiError> {
    let removed = api.backend.images().remove(&name, params.flag("force")).await?;
    Ok(JsonResponse(removals(removed)))
}

/// Handles `POST /images/prune`.
pub async fn prune(
    State(api): State<DockerApi>,
    params: Params,
) -> Result<JsonResponse<ImagesPruned>, ApiError> {
    let wanted = PruneFilter::read(&params, &["dangling"])?;
    let all = !wanted.filters.allows("dangling", true);
    let (images, needs) = (api.backend.images(), ServiceNeeds::read(&api).await?);
    let is_kept = |image: &Summary| {
        needs.has_image(image) || !wanted.selects(&image.labels, Timestamp::ZERO + created(image))
    };
    let selected = images
        .list()
        .await?
        .into_iter()
        .filter(|image| !is_kept(image))
        .map(|image| image.id);
    let removed = images.prune(all, selected.collect()).await?;
    let space_reclaimed = removed.reclaimed;
    let images_deleted = Some(removals(removed)).filter(|removals| !removals.is_empty());
    Ok(JsonResponse(ImagesPruned {
        images_deleted,
        space_reclaimed,
    }))
}

fn removals(removed: Removed) -> Vec<ImageRemoval> {
    let show = |removal| match removal {
        Removal::Untagged(untagged) => ImageRemoval {
            untagged,
            ..ImageRemoval::default()
        },
        Removal::Deleted(id) => ImageRemoval {
            deleted: id.to_string(),
            ..ImageRemoval::default()
        },
    };
    removed.removals.into_iter().map(show).collect()
}
