//! Limits the number of concurrent streaming responses. This keeps half of a client's connections available for
//! short requests.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONNECTION;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use mesh_shares::Owner;
use mesh_shares::Shares;

use super::route::Route;
use crate::error::ApiError;
use crate::http::next::Next;

/// Maximum number of concurrent connections to each socket, and of the users with each role.
pub const CONNECTIONS_MAX: usize = 512;

/// Maximum number of concurrent streaming responses.
const STREAMS_MAX: usize = CONNECTIONS_MAX / 2;

/// The semaphore that limits concurrent streaming responses.
pub struct Streams(Shares);

impl Default for Streams {
    fn default() -> Self {
        Self(Shares::new(STREAMS_MAX))
    }
}

/// Rejects a streaming request with status 503 if its owner has used up its share of the streams.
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
    let owner = Owner::of(request.headers());
    let Some(permit) = permits.try_take(&owner) else {
        let message = format!(
            "too many event, log, stats or exec streams are open on this node ({owner} has used up its share of \
             {STREAMS_MAX}): close some and try again"
        );
        return (
            [(CONNECTION, "close")],
            ApiError::Cluster { message, retry: true },
        )
            .into_response();
    };
    let holding = move |error| {
        let _held = &permit;
        error
    };
    next.run(request)
        .await
        .map(|body| Body::new(body.map_err(holding)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn short_requests_succeed_when_limit_on_streaming_requests_is_reached() {
        let streams = Streams::default();
        let send = async |target: &str| {
            let method = if target.ends_with("/wait") || target.ends_with("/start") {
                "POST"
            } else {
                "GET"
            };
            let request = Request::builder()
                .method(method)
                .uri(target)
                .body(Body::empty())
                .unwrap();
            let (route, _) = crate::routing::routes::find(request.method(), request.uri().path());
            limit_streams(&streams, route, request, Next::new(|_| async { "response" })).await
        };
        let mut open = Vec::new();
        for _ in 0..STREAMS_MAX * 3 / 4 {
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
                (
                    refused.status().as_u16(),
                    refused.headers()[CONNECTION].as_bytes()
                ),
                (503, &b"close"[..])
            );
        }
        for target in [
            "/nodes",
            "/services/events",
            "/containers/a/stats?stream=0",
            "/services/a/logs",
        ] {
            assert!(send(target).await.status().is_success(), "{target}");
        }
        assert!(open.pop().unwrap().status().is_success());
        assert!(send("/events").await.status().is_success());
    }
}
