//! Builders for large responses: JSON arrays and endless streams.

use std::fmt::Write as _;
use std::io;

use axum::body::{Body, Bytes};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use serde::Serialize;
use tokio::sync::watch;

use crate::error::ApiError;

/// Initial capacity of the buffer for a JSON array, in bytes.
const INITIAL_CAPACITY: usize = 64 << 10;

/// Number of bytes to serialize before yielding to other tokio tasks.
const YIELD_BYTES: usize = 64 << 10;

/// Returns a response with `items` as a JSON array. Fails if an item cannot be serialized.
///
/// Items are serialized one at a time, so only the JSON text is held in memory. The function yields to the tokio
/// runtime regularly, so that a long list does not stall the sessions between this manager and the nodes.
pub async fn list<T: Serialize>(items: impl Iterator<Item = T>) -> Result<Response, ApiError> {
    list_with(items, |text, item| serde_json::to_writer(text, &item)).await
}

/// Returns a JSON array like [`list`], but calls `write` to append the JSON of each item.
pub async fn list_with<T>(
    items: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut Vec<u8>, T) -> serde_json::Result<()>,
) -> Result<Response, ApiError> {
    let mut text = Vec::with_capacity(INITIAL_CAPACITY);
    let mut next_yield = YIELD_BYTES;
    text.push(b'[');
    for item in items {
        if text.len() > 1 {
            text.push(b',');
        }
        let written = write(&mut text, item);
        written.map_err(|error| ApiError::Cluster {
            message: error.to_string(),
            retry: false,
        })?;
        if text.len() >= next_yield {
            next_yield = text.len() + YIELD_BYTES;
            tokio::task::yield_now().await;
        }
    }
    text.push(b']');
    Ok(json(text))
}

/// Resolves when the server shuts down.
pub async fn closed(mut closing: watch::Receiver<bool>) {
    // Wait for the shutdown signal. An error means that the server has been dropped, which also counts as a shutdown.
    let _ = closing.wait_for(|closing| *closing).await;
}

/// Returns an HTTP body that streams `chunks`. The body ends early if the server shuts down.
pub fn until_closed(
    closing: &watch::Receiver<bool>,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Body {
    Body::from_stream(chunks.take_until(closed(closing.clone())))
}

/// Returns an HTTP response for `body`, which must already be encoded as JSON.
pub fn json(body: impl Into<Body>) -> Response {
    (
        [(CONTENT_TYPE, HeaderValue::from_static("application/json"))],
        body.into(),
    )
        .into_response()
}

/// Serializes a value as one line of JSON.
pub fn line(value: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec(value).unwrap_or_default();
    text.push(b'\n');
    Bytes::from(text)
}

/// Returns a response with the content type for newline-delimited JSON.
pub fn json_lines(body: Body) -> Response {
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

/// Returns a response that streams `values` as JSON lines until the server shuts down.
pub fn json_lines_stream<T: Serialize + 'static>(
    closing: &watch::Receiver<bool>,
    values: BoxStream<'static, T>,
) -> Response {
    json_lines(until_closed(closing, values.map(|value| Ok(line(&value)))))
}

/// Formats `bytes` as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Ignore the result, because writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn json_list_response_is_identical_to_output_of_serde_json() {
        for items in [vec![], vec!["a\"b"], vec!["a", "b", "c"]] {
            let response = list(items.iter()).await.unwrap();
            assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
            let body = axum::body::to_bytes(response.into_body(), usize::MAX)
                .await
                .unwrap();
            assert_eq!(body, serde_json::to_vec(&items).unwrap());
        }
    }

    #[tokio::test]
    async fn other_tokio_tasks_can_run_while_long_list_is_serialized() {
        let other = tokio::spawn(async {});
        list(std::iter::repeat_n("x".repeat(YIELD_BYTES), 10))
            .await
            .unwrap();
        assert!(other.is_finished());
    }
}
