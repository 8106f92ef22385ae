//! Handlers that contact registries: `docker pull`, `docker login` and digest lookups.

use std::io;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use mesh_api::engine::ErrorResponse;
use mesh_api::engine::image::{Progress, ProgressDetail};
use mesh_model::image::normalize;
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::registries::{self, HEADER, Login, PullStep};
use mesh_runtime::images::source::LOOKUP_TIMEOUT;
use mesh_runtime::native::is_built_in;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::DockerApi;
use super::objects::image_pin;
use crate::cluster::ClusterApi;
use crate::error::ApiError;
use crate::http::extract::{Json, Params, Path};
use crate::http::response::until_closed;

/// The media type of an image config, whose digest is the image ID.
const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
/// The media type that `GET /distribution/NAME/json` reports with a manifest digest from a registry. If the image is
/// built in or stored on a manager, the response has a placeholder and [`CONFIG_MEDIA_TYPE`] instead.
const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// Maximum length of the `X-Registry-Auth` header, in bytes.
const LOGIN_MAX: usize = 64 << 10;

/// Returns the registry credentials in the `X-Registry-Auth` header, if any. Fails if the header is malformed or too
/// long.
pub fn login(headers: &HeaderMap) -> Result<Option<Login>, ApiError> {
    let Some(value) = headers.get(HEADER) else {
        return Ok(None);
    };
    parse_login(value.to_str().unwrap_or("?"))
}

/// Parses a value of the `X-Registry-Auth` header. Fails if the value is malformed or too long.
pub fn parse_login(text: &str) -> Result<Option<Login>, ApiError> {
    let text = if text.len() <= LOGIN_MAX { text } else { "?" };
    Login::from_header(text).map_err(|error| ApiError::field("X-Registry-Auth", error.to_string()))
}

/// Handles `POST /auth`.
pub async fn check_login(Json(login): Json<Login>) -> Result<JsonResponse<Value>, ApiError> {
    registries::check_login(login).await?;
    Ok(JsonResponse(
        json!({"IdentityToken": "", "Status": "Login Succeeded"}),
    ))
}

/// Handles `GET /distribution/NAME/json`, which resolves an image name to a digest. If a manager has the image,
/// the response has a placeholder of zeros, and the service's creation or update decides on the source. Otherwise the digest comes from the registry.
pub async fn look_up(
    State(api): State<ClusterApi>,
    Path(reference): Path,
    headers: HeaderMap,
) -> Result<JsonResponse<Value>, ApiError> {
    let Ok(wanted) = normalize(&reference) else {
        return Err(ApiError::NotFound {
            kind: "image",
            reference,
        });
    };
    if is_built_in(&wanted) || image_pin::is_on_manager(&api, &wanted).await {
        let descriptor =
            json!({"MediaType": CONFIG_MEDIA_TYPE, "Digest": image_pin::PLACEHOLDER_DIGEST, "Size": 0});
        return Ok(JsonResponse(json!({"Descriptor": descriptor, "Platforms": []})));
    }
    let login = login(&headers)?;
    let digest = registries::look_up(&wanted, login.clone(), LOOKUP_TIMEOUT).await?;
    let platforms = registries::platforms(&wanted, digest, login, LOOKUP_TIMEOUT).await?;
    let descriptor = json!({"MediaType": INDEX_MEDIA_TYPE, "Digest": digest.to_string(), "Size": 0});
    let platforms = platforms
        .iter()
        .map(|(os, arch)| json!({"os": os, "architecture": arch}));
    Ok(JsonResponse(
        json!({"Descriptor": descriptor, "Platforms": platforms.collect::<Vec<_>>()}),
    ))
}

/// Handles `POST /images/create?fromImage=`. Pulls an image and streams the progress. The pull is cancelled if the
/// client disconnects.
pub async fn pull(api: &DockerApi, params: &Params, headers: &HeaderMap) -> Result<Response, ApiError> {
    let reference = match (params.text("fromImage"), params.text("tag")) {
        (name, "") => name.to_owned(),
        (name, digest) if digest.contains(':') => format!("{name}@{digest}"),
        (name, tag) => format!("{name}:{tag}"),
    };
    let reference = normalize(&reference).map_err(|error| ApiError::field("fromImage", error.to_string()))?;
    check_platform(params.text("platform"))?;
    let login = login(headers)?;
    let (steps, received_steps) = mpsc::unbounded_channel();
    let images = api.backend.images();
    let up_to_date = format!("Status: Image is up to date for {reference}");
    let pulling = Box::pin(async move { images.pull(&reference, login, steps).await });
    let mut pull = Pull {
        steps: received_steps,
        pulling: Some(pulling),
        failure: None,
    };
    // Wait for the first progress update before responding, so that an early failure of the pull can be returned as an
    // HTTP error status.
    let first = match pull.next().await {
        Some(step) => step?,
        None => PullStep {
            status: up_to_date,
            ..PullStep::default()
        },
    };
    let rest = stream::unfold(pull, async |mut pull| pull.next().await.map(|step| (step, pull)));
    let lines = stream::once(std::future::ready(Ok(first))).chain(rest).map(line);
    Ok((
        [(CONTENT_TYPE, "application/json")],
        until_closed(&api.closing, lines),
    )
        .into_response())
}

/// Fails unless `platform` is empty or is this node's platform.
fn check_platform(platform: &str) -> Result<(), ApiError> {
    let own = format!(
        "linux/{}",
        mesh_model::image::architecture(std::env::consts::ARCH)
    );
    if platform.is_empty() || platform.trim_end_matches("/v8") == own {
        return Ok(());
    }
    Err(ApiError::unsupported(
        "platform",
        format!("cannot pull an image for {platform:?}, because this node's platform is {own}"),
    ))
}

/// An image pull in progress.
struct Pull {
    steps: mpsc::UnboundedReceiver<PullStep>,
    pulling: Option<BoxFuture<'static, Result<(), RuntimeError>>>,
    failure: Option<RuntimeError>,
}

impl Pull {
    /// Returns the next progress step. After the last step, returns the error if the pull failed.
    async fn next(&mut self) -> Option<Result<PullStep, RuntimeError>> {
        while let Some(pulling) = &mut self.pulling {
            tokio::select! {
                biased;
                Some(step) = self.steps.recv() => return Some(Ok(step)),
                pulled = pulling => (self.pulling, self.failure) = (None, pulled.err()),
            }
        }
        match self.steps.recv().await {
            Some(step) => Some(Ok(step)),
            None => self.failure.take().map(Err),
        }
    }
}

/// Encodes a progress step or error as a JSON line for Docker clients.
fn line(step: Result<PullStep, RuntimeError>) -> io::Result<Bytes> {
    let progress = match step {
        Ok(PullStep {
            id,
            status,
            current,
            total,
        }) => Progress {
            progress_detail: (!id.is_empty()).then_some(ProgressDetail { current, total }),
            id,
            status,
            ..Progress::default()
        },
        Err(error) => Progress {
            error: error.to_string(),
            error_detail: Some(ErrorResponse {
                message: error.to_string(),
                code: None,
            }),
            ..Progress::default()
        },
    };
    let mut text = serde_json::to_vec(&progress)?;
    text.extend_from_slice(b"\r\n");
    Ok(text.into())
}
