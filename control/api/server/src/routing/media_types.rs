//! Gives Docker's streaming responses the content type that the client accepts, or that its API version has.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use futures_util::TryStreamExt;

use super::route::Route;
use crate::docker::containers::logs::{MULTIPLEXED, RAW};
use crate::http::next::Next;
use crate::http::version::ClientVersion;

const JSON_LINES: &str = "application/jsonl";
/// A sequence of JSON values, each after a [`RECORD_SEPARATOR`] (RFC 7464).
const JSON_SEQUENCE: &str = "application/json-seq";
const RECORD_SEPARATOR: u8 = 0x1e;

/// The content types of `GET /events`, with the preferred type last.
const EVENT_TYPES: [&str; 3] = [JSON_SEQUENCE, "application/x-ndjson", JSON_LINES];

/// Serves a request and sets the response's content type. This stage must follow redaction, which reads JSON lines.
pub async fn negotiate(route: &Route, request: Request, next: Next<'_>) -> Response {
    let version = ClientVersion::of(request.extensions());
    let event_type = (route.path == "/events").then(|| event_type(request.headers(), version));
    let mut response = next.run(request).await;
    if version.is_before(42) && response.headers().get(CONTENT_TYPE) == Some(&MULTIPLEXED) {
        response.headers_mut().insert(CONTENT_TYPE, RAW);
    }
    let Some(event_type) = event_type.filter(|_| response.status().is_success()) else {
        return response;
    };
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(event_type));
    if event_type == JSON_SEQUENCE {
        response.map(to_sequence)
    } else {
        response
    }
}

fn event_type(headers: &HeaderMap, version: ClientVersion) -> &'static str {
    let accepted = EVENT_TYPES
        .into_iter()
        .filter_map(|offer| Some((offer, weight(headers, offer)?)));
    match accepted.max_by(|(_, left), (_, right)| left.total_cmp(right)) {
        Some((offer, _)) => offer,
        None if version.is_before(52) => "application/json",
        None => JSON_LINES,
    }
}

/// Returns the weight that the `Accept` headers give to exactly `offer` (RFC 9110 section 12.5.1), unless it is 0.
fn weight(headers: &HeaderMap, offer: &str) -> Option<f32> {
    let values = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let weight = values.flat_map(|value| value.split(',')).find_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        parts.next().filter(|name| name.eq_ignore_ascii_case(offer))?;
        parts
            .find_map(|part| part.strip_prefix("q="))
            .map_or(Some(1.0), |weight| weight.parse().ok())
    });
    weight.filter(|weight| *weight > 0.0)
}

/// Converts JSON lines to a JSON sequence. Each chunk of `body` must consist of whole lines.
fn to_sequence(body: Body) -> Body {
    Body::from_stream(body.into_data_stream().map_ok(|chunk| {
        let lines = chunk.split_inclusive(|byte| *byte == b'\n');
        lines
            .flat_map(|line| [&[RECORD_SEPARATOR], line].concat())
            .collect::<Bytes>()
    }))
}
