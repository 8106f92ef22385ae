//! Limits the number of concurrent streaming responses. This keeps a quarter of the API socket's connection limit
//! available for short requests.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONNECTION;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use tokio::sync::Semaphore;

use super::route::Route;
use crate::error::ApiError;
use crate::http::next::Next;

/// Maximum number of concurrent connections to the API socket.
pub const CONNECTIONS_MAX: usize = 256;

/// Maximum number of concurrent streaming responses.
const STREAMS_MAX: usize = CONNECTIONS_MAX - CONNECTIONS_MAX / 4;

/// The semaphore that limits concurrent streaming responses.
pub struct Streams(Arc<Semaphore>);

impl Default for Streams {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_MAX)))
    }
}

/// Rejects a streaming request with status 503 if too many streaming responses are open.
/// The rejection also closes the connection, so that it stops counting against [`CONNECTIONS_MAX`].
pub async fn limit_streams(
    Streams(permits): &Streams,
    route: &Route,
    request: Request,
    next: Next<'_>,
) -> Response {
    if !route.endless.applies(request.uri()) {
        return next.run(request).await;
    }
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        let message = format!(
            "too many event, log, stats or exec streams are open on this node (limit: {STREAMS_MAX}): \
                 close some and try again"
        );
        return ([(CONNECTION, "close")], ApiError::Cluster { message, retry: true }).into_response();
    };
    let holding = move |error| {
        let _held = &permit;
        error
    };
    next.run(request).await.map(|body| Body::new(body.map_err(holding)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn short_requests_succeed_when_limit_on_streaming_requests_is_reached() {
        let streams = Streams::default();
        let send = async |target: &str| {
            let method = if target.ends_with("/wait") || target.ends_with("/start") { "POST" } else { "GET" };
            let request = Request::builder().method(method).uri(target).body(Body::empty()).unwrap();
            let (route, _) = crate::routing::routes::find(request.method(), request.uri().path());
            limit_streams(&streams, route, request, Next::new(|_| async { "response" })).await
        };
        let mut open = Vec::new();
        for _ in 0..STREAMS_MAX {
            open.push(send("/events").await);
        }
        for target in [
            "/events",
            "/containers/a/wait",
            "/containers/a/stats",
            "/services/a/logs?follow=1",
            "/exec/a/start",
        ] {
            let refused = send(target).await;
            assert_eq!(
                (refused.status().as_u16(), refused.headers()[CONNECTION].as_bytes()),
                (503, &b"close"[..])
            );
        }
        for target in ["/nodes", "/services/events", "/containers/a/stats?stream=0", "/services/a/logs"] {
            assert!(send(target).await.status().is_success(), "{target}");
        }
        assert!(open.pop().unwrap().status().is_success());
        assert!(send("/events").await.status().is_success());
    }
}
