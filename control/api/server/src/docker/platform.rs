//! Checks the parameters with which a request selects one platform of a multi-platform image.

use axum::extract::Request;
use axum::http::Uri;
use axum::response::Response;
use mesh_model::image::architecture;
use serde::Deserialize;

use crate::error::ApiError;
use crate::http::body::discard_body;
use crate::http::extract::repeated;
use crate::http::next::Next;

/// The fields of an OCI platform that decide whether this node can run an image.
#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

/// Fails if the request selects a platform other than the node's, because meshd stores no other.
pub async fn check(request: Request, next: Next<'_>) -> Result<Response, ApiError> {
    let Some(other) = other_platform(request.uri()) else {
        return Ok(next.run(request).await);
    };
    discard_body(request.into_body()).await;
    let own = architecture(std::env::consts::ARCH);
    let reason = format!("this node has only images for linux/{own}, not for {other}; remove the option");
    Err(ApiError::unsupported("platform", reason))
}

fn other_platform(uri: &Uri) -> Option<String> {
    let selected = [repeated(uri, "platform"), repeated(uri, "platforms")].concat();
    selected
        .into_iter()
        .map(as_text)
        .find(|platform| !is_own(platform))
}

/// Converts an OCI platform in JSON, which the newer endpoints take, to `OS/ARCH`. Returns any other text unchanged.
fn as_text(platform: String) -> String {
    match serde_json::from_str(&platform) {
        Ok(Platform { os, architecture }) => format!("{os}/{architecture}"),
        Err(_) => platform,
    }
}

/// Returns whether `platform`, which is `OS[/ARCH[/VARIANT]]`, `ARCH` or empty, matches this node.
fn is_own(platform: &str) -> bool {
    let own = architecture(std::env::consts::ARCH);
    let platform = platform.to_ascii_lowercase();
    let mut parts = platform.split('/').take(2);
    parts.all(|part| matches!(part, "" | "linux") || architecture(part) == own)
}
