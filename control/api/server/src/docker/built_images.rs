//! Receives the images of `meshctl stack deploy --build` on a node whose Docker Engine uses the containerd image store.
//!
//! That store gives a loaded image an ID of its own, and Docker's endpoints know the image only by that ID. Services
//! use the digest of the image's configuration, which is the same on every node.

use axum::Json as JsonResponse;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_api::engine::image::ImageInspect;
use mesh_runtime::images::Digest;

use super::DockerApi;
use super::images::describe;
use crate::error::ApiError;
use crate::http::extract::{Params, Path};

/// The repository under which the node lists the digests of uploads.
pub const REPOSITORY: &str = "mesh/upload";

fn parse_id(id: &str) -> Result<Digest, ApiError> {
    id.parse()
        .map_err(|_| ApiError::field("id", "expected sha256:DIGEST"))
}

/// Handles `GET /mesh/v1/images/ID`.
///
/// Works like Docker's `GET /images/NAME/json`, but finds an image by the digest of its configuration in every image
/// store.
pub async fn inspect(
    State(api): State<DockerApi>,
    Path(id): Path,
) -> Result<JsonResponse<ImageInspect>, ApiError> {
    Ok(JsonResponse(describe(
        api.backend.images().inspect(&parse_id(&id)?.to_string()).await?,
    )))
}

/// Handles `PUT /mesh/v1/images/ID`.
///
/// Stores one image on this node, without a tag. The body is an archive in the format of `docker save`. Fails unless the
/// image's configuration has the digest in the path.
///
/// - `base`: the ID of an image on this node. The archive may omit its layers.
pub async fn receive(
    State(api): State<DockerApi>,
    Path(id): Path,
    params: Params,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let reference = format!("{REPOSITORY}@{}", parse_id(&id)?);
    let images = api.backend.images();
    let store = |archive| match params.text("base") {
        "" => images.receive(archive, &reference),
        base => images.receive_onto(base, archive, &reference),
    };
    api.node
        .image_uploads
        .stream_to(body.into_data_stream(), store)
        .await?;
    Ok(StatusCode::CREATED)
}

/// Handles `POST /mesh/v1/images/ID/tag`.
///
/// Tags the image whose configuration has the digest in the path.
///
/// - `name`: the new name, such as `app:1`.
pub async fn tag(
    State(api): State<DockerApi>,
    Path(id): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    api.backend
        .images()
        .tag(&parse_id(&id)?.to_string(), params.text("name"))
        .await?;
    Ok(StatusCode::CREATED)
}
