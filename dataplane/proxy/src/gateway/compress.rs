//! Compresses responses.

use std::convert::Infallible;

use http_body_util::BodyExt as _;
use hyper::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, HeaderName, IF_MATCH, IF_NONE_MATCH,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, StatusCode};
use tokio::sync::Semaphore;
use tower::ServiceExt as _;
use tower_http::compression::Compression;
use tower_http::compression::predicate::SizeAbove;

use crate::forward::headers;
use crate::serve::response::{Response, boxed};

/// Minimum size of a response that is compressed, in bytes.
const COMPRESSED_MIN: u64 = 1024;
/// The end of a compressed response's entity tag. A strong tag promises identical bytes (RFC 9110, section 8.8.1), so it
/// has to change, and a weak tag would never satisfy `If-Match`.
const TAG_END: &str = "-mesh-gzip\"";

/// The permits to compress, each of which takes about 300 KB. Further responses are not compressed.
static COMPRESSORS: Semaphore = Semaphore::const_new(256);

/// Compresses a textual response if the client accepts gzip.
pub async fn compress(request: &Parts, response: Response) -> Response {
    let kind = response
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|it| it.to_str().ok())
        .unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_text = (kind.starts_with("text/") && kind != "text/event-stream")
        || (["json", "xml", "javascript", "wasm"]
            .iter()
            .any(|it| kind.ends_with(it))
            && !kind.contains("grpc"));
    if !is_text
        || request.method == Method::HEAD
        || response.status() != StatusCode::OK
        || response.headers().contains_key(CONTENT_ENCODING)
        || headers::has_token(response.headers(), CACHE_CONTROL, "no-transform")
    {
        return response;
    }
    let Ok(permit) = COMPRESSORS.try_acquire() else {
        return response;
    };
    let mut original = Some(response);
    let source = tower::service_fn(move |_| {
        std::future::ready(Ok::<_, Infallible>(original.take().unwrap_or_default()))
    });
    let layer = Compression::new(source).compress_when(SizeAbove::new(COMPRESSED_MIN));
    let Ok(mut response) = layer.oneshot(Request::from_parts(request.clone(), ())).await;
    // The layer responds with 406 if the client refuses every encoding, although the task has executed the request.
    *response.status_mut() = StatusCode::OK;
    if !response.headers().contains_key(CONTENT_ENCODING) {
        return response.map(boxed);
    }
    mark_tag(response.headers_mut());
    response.map(|body| {
        boxed(body.map_frame(move |frame| {
            let _held = &permit;
            frame
        }))
    })
}

/// Changes a response's strong entity tag to that of its compressed form.
pub fn mark_tag(headers: &mut HeaderMap) {
    if let Some(tag) = headers.get_mut(ETAG)
        && let [start @ .., b'"'] = tag.as_bytes()
        && start.starts_with(b"\"")
        && let Ok(marked) = [start, TAG_END.as_bytes()].concat().try_into()
    {
        *tag = marked;
    }
}

/// Restores the task's own entity tags in a request's conditions, and returns whether any tag was [marked](mark_tag).
/// `If-Range` stays, because the task's ranges cannot continue a compressed body. RFC 4918 defines `If`.
pub fn unmark_tags(headers: &mut HeaderMap) -> bool {
    static CONDITIONS: [HeaderName; 3] = [IF_MATCH, IF_NONE_MATCH, HeaderName::from_static("if")];
    let mut was_marked = false;
    for (_, value) in headers.iter_mut().filter(|(name, _)| CONDITIONS.contains(name)) {
        if let Ok(tags) = str::from_utf8(value.as_bytes())
            && tags.contains(TAG_END)
            && let Ok(restored) = tags.replace(TAG_END, "\"").try_into()
        {
            *value = restored;
            was_marked = true;
        }
    }
    was_marked
}
