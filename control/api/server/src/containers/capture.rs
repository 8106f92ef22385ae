//! The packets of a container.

use crate::observe::capture::{CaptureRequest, start};
use axum::body::Body;
use axum::extract::State;
use futures_util::StreamExt;

use super::{conflict, find_running};
use crate::Api;
use crate::answer::until_closed;
use crate::error::ApiError;
use crate::extract::{Params, Path};

/// `GET /containers/ID/capture?port=80&count=10&text=1`: frames, as of logs
pub async fn of_container(State(api): State<Api>, Path(id): Path, params: Params) -> Result<Body, ApiError> {
    let port = params.number("port")?.map(u16::try_from).transpose();
    let request = CaptureRequest {
        port: port.map_err(|_| ApiError::field("port", "it is more than 65535"))?,
        count: params.number("count")?,
        text: params.switch("text"),
        netns: find_running(&api, &id).await?.1.prepared.netns,
    };
    let frames = start(request).map_err(|error| conflict(error.to_string()))?;
    Ok(until_closed(&api.closing, frames.map(Ok)))
}
