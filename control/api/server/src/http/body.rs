//! Buffers each request body before the handler runs, except on routes that stream their body.
//!
//! Without buffering, a handler could reject a request before its body has been read. The connection would then break
//! before the client receives the error response.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use mesh_shares::Owner;
use mesh_shares::{Permit, Shares};
use tokio::time::timeout;

use super::next::Next;
use crate::error::ApiError;

/// Maximum size of a buffered request body, in bytes.
pub const BODY_MAX: usize = 2 << 20;

/// The limit for a whole stack. In Base64, its secrets and configs can then almost fill one transaction.
pub const STACK_BODY_MAX: usize = 20 << 20;

/// Size in bytes above which a request body counts as large. A large body holds one of [`LARGE_BODIES_MAX`] semaphore
/// permits until the handler returns.
const LARGE_BODY_THRESHOLD: usize = 64 << 10;

/// Maximum number of request bodies above `LARGE_BODY_THRESHOLD` that one router buffers for its handlers at once.
/// Bodies that are proxied to the Docker Engine do not count.
const LARGE_BODIES_MAX: usize = 8;

/// Timeout for each of the three stages of reading a request body. The server first reads up to `LARGE_BODY_THRESHOLD`
/// bytes. For a larger body, it then waits for a semaphore permit, and finally reads the rest.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The semaphore that limits concurrent large request bodies.
pub struct LargeBodies(Shares);

impl Default for LargeBodies {
    fn default() -> Self {
        Self(Shares::new(LARGE_BODIES_MAX))
    }
}

/// Buffers the request body, and then passes the request to `next`.
pub async fn read_body(permits: &LargeBodies, limit: usize, request: Request, next: Next<'_>) -> Response {
    let (parts, body) = request.into_parts();
    match read(body, limit, &permits.0, &Owner::of(&parts.headers)).await {
        Ok((bytes, _permit)) => next.run(Request::from_parts(parts, Body::from(bytes))).await,
        Err(error) => error.into_response(),
    }
}

/// Reads a whole request body. A body above `LARGE_BODY_THRESHOLD` is returned with a permit from `permits`. Fails if
/// the body is too large, too slow or truncated, or if no permit becomes free in time.
async fn read(
    mut body: Body,
    limit: usize,
    permits: &Shares,
    owner: &Owner,
) -> Result<(Bytes, Option<Permit>), ApiError> {
    let slow = |_| ApiError::SlowBody { limit: READ_TIMEOUT };
    let mut text = Vec::new();
    if !timeout(READ_TIMEOUT, fill(&mut body, &mut text, LARGE_BODY_THRESHOLD))
        .await
        .map_err(slow)??
    {
        return Ok((text.into(), None));
    }
    let permit = timeout(READ_TIMEOUT, permits.take(owner))
        .await
        .ok()
        .or_else(|| permits.try_take(owner));
    let permit = permit.ok_or(ApiError::Busy {
        limit: LARGE_BODIES_MAX,
    })?;
    if timeout(READ_TIMEOUT, fill(&mut body, &mut text, limit))
        .await
        .map_err(slow)??
    {
        drop((text, permit));
        discard_body(body).await;
        return Err(ApiError::TooLarge { limit });
    }
    Ok((text.into(), Some(permit)))
}

/// Buffers a whole request or response body that this server proxies, for example to the Docker Engine. The body does
/// not count towards `LARGE_BODIES_MAX`. Fails if the body is too large, too slow or truncated.
pub async fn read_for_forwarding(body: Body) -> Result<Bytes, ApiError> {
    read_up_to(body, BODY_MAX).await
}

/// Does the work of [`read_for_forwarding`] with another `limit` in bytes.
pub async fn read_up_to(mut body: Body, limit: usize) -> Result<Bytes, ApiError> {
    let mut text = Vec::new();
    let is_too_large = timeout(READ_TIMEOUT, fill(&mut body, &mut text, limit)).await;
    if is_too_large.map_err(|_| ApiError::SlowBody { limit: READ_TIMEOUT })?? {
        discard_body(body).await;
        return Err(ApiError::TooLarge { limit });
    }
    Ok(text.into())
}

/// Appends at least `LARGE_BODY_THRESHOLD` more bytes of a streamed body to `bytes`. Returns `false` if the body ends
/// first. Fails if the body stalls or is truncated.
pub async fn read_more(body: &mut Body, bytes: &mut Vec<u8>) -> Result<bool, ApiError> {
    let limit = bytes.len() + LARGE_BODY_THRESHOLD;
    timeout(READ_TIMEOUT, fill(body, bytes, limit))
        .await
        .map_err(|_| ApiError::SlowBody { limit: READ_TIMEOUT })?
}

/// Appends data from `body` to `text` until `text` is longer than `limit` bytes. Returns `false` if the body ends
/// first.
async fn fill(body: &mut Body, text: &mut Vec<u8>, limit: usize) -> Result<bool, ApiError> {
    while text.len() <= limit {
        let Some(frame) = body.frame().await else {
            return Ok(false);
        };
        let frame = frame.map_err(|error| ApiError::BrokenBody {
            reason: mesh_rpc::error::chain(&error),
        })?;
        if let Ok(data) = frame.into_data() {
            text.extend_from_slice(&data);
        }
    }
    Ok(true)
}

/// Reads and discards the rest of the body of a rejected request, so that the client receives the response.
pub async fn discard_body(body: Body) {
    mesh_node_service::uploads::discard(body.into_data_stream()).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::post;
    use futures_util::{StreamExt, stream};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{UnixListener, UnixStream};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrency_limit_applies_only_to_large_bodies() {
        let (permits, ann, bob) = (
            LargeBodies::default().0,
            Owner::new("user ann"),
            Owner::new("user bob"),
        );
        let large = |owner| {
            read(
                Body::from(vec![b'x'; LARGE_BODY_THRESHOLD + 1]),
                BODY_MAX,
                &permits,
                owner,
            )
        };
        let mut held = Vec::new();
        for _ in 0..LARGE_BODIES_MAX * 3 / 4 {
            held.push(large(&ann).await.unwrap());
        }
        assert!(matches!(large(&ann).await, Err(ApiError::Busy { .. })));
        read(Body::from("small"), BODY_MAX, &permits, &ann).await.unwrap();
        large(&bob).await.unwrap();
        drop(held.pop());
        large(&ann).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out_and_releases_permit() {
        let (permits, owner) = (Shares::new(1), Owner::default());
        for size in [1, LARGE_BODY_THRESHOLD + 1] {
            let first_chunk = stream::iter([Ok::<_, Infallible>(Bytes::from(vec![b'x'; size]))]);
            let (body, started) = (
                Body::from_stream(first_chunk.chain(stream::pending())),
                Instant::now(),
            );
            assert!(matches!(
                read(body, BODY_MAX, &permits, &owner).await,
                Err(ApiError::SlowBody { .. })
            ));
            assert!(
                started.elapsed() <= READ_TIMEOUT + Duration::from_secs(1),
                "{:?}",
                started.elapsed()
            );
        }
        assert!(permits.try_take(&owner).is_some());
    }

    #[tokio::test]
    async fn error_reaches_client_when_handler_ignores_body() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let reject = async |request: Request| {
            read_body(
                &LargeBodies::default(),
                BODY_MAX,
                request,
                Next::new(|_| async { StatusCode::FORBIDDEN }),
            )
            .await
        };
        let router = Router::new().route("/", post(reject));
        tokio::spawn(crate::http::serve(
            UnixListener::bind(&path).unwrap(),
            1,
            router,
            std::future::pending(),
        ));
        for size in [1 << 20, 20 << 20] {
            let mut client = UnixStream::connect(&path).await.unwrap();
            let head =
                format!("POST / HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {size}\r\n\r\n");
            client.write_all(head.as_bytes()).await.unwrap();
            client
                .write_all(&vec![b'x'; size])
                .await
                .expect("the server should read the whole body");
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            let status = if size > 2 << 20 { "413" } else { "403" };
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        }
    }
}
