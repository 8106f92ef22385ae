//! Compresses responses.

use std::convert::Infallible;

use http_body_util::BodyExt as _;
use hyper::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use tokio::sync::Semaphore;
use tower::ServiceExt as _;
use tower_http::compression::Compression;
use tower_http::compression::predicate::SizeAbove;

use crate::forward::headers;
use crate::serve::response::{Response, boxed};

/// Minimum size of a response that is compressed, in bytes.
const COMPRESSED_MIN: u16 = 1024;

/// The permits to compress, each of which takes about 300 KB. Further responses are not compressed.
static COMPRESSORS: Semaphore = Semaphore::const_new(256);

/// Compresses a textual response if the client accepts gzip.
pub async fn compress(request: &Parts, response: Response) -> Response {
    let kind = response.headers().get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_text = (kind.starts_with("text/") && kind != "text/event-stream")
        || (["json", "xml", "javascript", "wasm"].iter().any(|it| kind.ends_with(it))
            && !kind.contains("grpc"));
    if !is_text
        || request.method == Method::HEAD
        || response.status() != StatusCode::OK
        || response.headers().contains_key(CONTENT_ENCODING)
        || headers::has_token(response.headers(), CACHE_CONTROL, "no-transform")
    {
        return response;
    }
    let Ok(permit) = COMPRESSORS.try_acquire() else { return response };
    let mut original = Some(response);
    let source = tower::service_fn(move |_| {
        std::future::ready(Ok::<_, Infallible>(original.take().unwrap_or_default()))
    });
    let layer = Compression::new(source).compress_when(SizeAbove::new(COMPRESSED_MIN));
    let Ok(mut response) = layer.oneshot(Request::from_parts(request.clone(), ())).await;
    if !response.headers().contains_key(CONTENT_ENCODING) {
        return response.map(boxed);
    }
    // A strong validator promises identical bytes (RFC 9110, section 8.8.1).
    if let Some(tag) = response.headers_mut().get_mut(ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak) = [b"W/", tag.as_bytes()].concat().try_into()
    {
        *tag = weak;
    }
    response.map(|body| {
        boxed(body.map_frame(move |frame| {
            let _held = &permit;
            frame
        }))
    })
}
