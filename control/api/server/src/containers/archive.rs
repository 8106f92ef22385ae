//! `/containers/ID/archive`: files of containers, in and out (`docker cp`).

use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::engine::archive::{PATH_STAT, PathStat, go_mode};
use mesh_runtime::copy::{CopyTarget, FileInfo};

use super::find_running;
use crate::Api;
use crate::error::ApiError;
use crate::extract::{Params, Path};
use crate::transfer::download;

/// `HEAD`: what is at a path.
pub async fn look(State(api): State<Api>, Path(id): Path, params: Params) -> Result<Response, ApiError> {
    let (runtime, found) = find_running(&api, &id).await?;
    let file = runtime.look(&found.launch.id, path(&params)?).await?;
    Ok([(PATH_STAT, stat(&file)?)].into_response())
}

/// `GET`: the same, with an archive of it.
pub async fn read(State(api): State<Api>, Path(id): Path, params: Params) -> Result<Response, ApiError> {
    let (runtime, found) = find_running(&api, &id).await?;
    let (file, archive) = runtime.copy_from(&found.launch.id, path(&params)?).await?;
    let kind = HeaderValue::from_static("application/x-tar");
    Ok(([(CONTENT_TYPE.as_str(), kind), (PATH_STAT, stat(&file)?)], download(archive)).into_response())
}

/// `PUT`: unpacks an archive into a directory. A file never takes the place of a directory, nor the other way, whatever
/// `noOverwriteDirNonDir` says.
pub async fn write(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let (runtime, found) = find_running(&api, &id).await?;
    let target = CopyTarget { directory: path(&params)?.to_owned(), as_user: params.switch("copyUIDGID") };
    let task = found.launch.id;
    let take = |archive| async move { runtime.copy_to(&task, &target, archive).await };
    api.files_in.pass(body, take).await?;
    Ok(StatusCode::OK)
}

fn path(params: &Params) -> Result<&str, ApiError> {
    match params.text("path") {
        "" => Err(ApiError::field("path", "missing")),
        path if path.contains('\0') => Err(ApiError::field("path", "it contains a byte 0")),
        path => Ok(path),
    }
}

fn stat(file: &FileInfo) -> Result<HeaderValue, ApiError> {
    let (seconds, nanos) = file.modified;
    let changed = jiff::Timestamp::new(seconds, i32::try_from(nanos).unwrap_or(0)).unwrap_or_default();
    let stat = PathStat {
        name: file.name.clone(),
        size: file.size,
        mode: go_mode(file.mode),
        mtime: changed.to_string(),
        link_target: file.target.as_ref().map(|target| target.display().to_string()).unwrap_or_default(),
    };
    let failed = |error: String| ApiError::Cluster { message: error, retry: false };
    let text = serde_json::to_vec(&stat).map_err(|error| failed(error.to_string()))?;
    HeaderValue::try_from(STANDARD.encode(text)).map_err(|error| failed(error.to_string()))
}
