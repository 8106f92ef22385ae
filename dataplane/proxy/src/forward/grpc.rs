//! The headers of [gRPC over HTTP/2](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md).

use std::error::Error;
use std::time::Duration;

use h2::Reason;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Version};
use mesh_traffic::GrpcStatus;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The units of a timeout, from the finest.
const UNITS: [(char, Duration); 6] = [
    ('n', Duration::from_nanos(1)),
    ('u', Duration::from_micros(1)),
    ('m', Duration::from_millis(1)),
    ('S', Duration::from_secs(1)),
    ('M', Duration::from_mins(1)),
    ('H', Duration::from_hours(1)),
];
/// Maximum number of units in a timeout.
const TIMEOUT_MAX: u128 = 99_999_999;

/// Returns whether the message has a content type of gRPC. gRPC-Web is ordinary HTTP.
pub fn has_content_type(headers: &HeaderMap) -> bool {
    let rest = headers
        .get(CONTENT_TYPE)
        .and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-"))
}

pub fn is_call(head: &Parts) -> bool {
    head.version == Version::HTTP_2 && has_content_type(&head.headers)
}

/// Returns the status in a response's headers or trailers.
pub fn status(headers: &HeaderMap) -> Option<GrpcStatus> {
    let code = headers.get(STATUS)?.to_str().ok().and_then(|it| it.parse().ok());
    Some(code.map_or(GrpcStatus::UNKNOWN, GrpcStatus).defined())
}

/// Returns the status that a client would derive from a reset stream or a broken connection.
pub fn status_of_error(error: &(dyn Error + 'static)) -> GrpcStatus {
    let cause =
        std::iter::successors(Some(error), |&it| it.source()).find_map(|it| it.downcast_ref::<h2::Error>());
    match cause.filter(|it| it.is_reset()).and_then(h2::Error::reason) {
        None | Some(Reason::REFUSED_STREAM) => GrpcStatus::UNAVAILABLE,
        Some(Reason::CANCEL) => GrpcStatus::CANCELLED,
        Some(Reason::ENHANCE_YOUR_CALM) => GrpcStatus::RESOURCE_EXHAUSTED,
        Some(_) => GrpcStatus::INTERNAL,
    }
}

/// Returns the trailers with which the proxy ends a call itself.
pub fn trailers(status: GrpcStatus, reason: &dyn Error) -> HeaderMap {
    let mut headers = HeaderMap::from_iter([(STATUS, u16::from(status.0).into())]);
    let message = HeaderValue::try_from(format!("mesh: {reason}").replace('%', "%25"));
    headers.extend(message.map(|it| (HeaderName::from_static("grpc-message"), it)));
    headers
}

/// Returns a call's timeout. An invalid value is left for the server to reject.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(TIMEOUT)?.to_str().ok()?;
    UNITS
        .iter()
        .find_map(|(suffix, unit)| unit.checked_mul(text.strip_suffix(*suffix)?.parse().ok()?))
}

/// Replaces a call's timeout. The value is rounded up.
pub fn set_timeout(headers: &mut HeaderMap, timeout: Duration) {
    let mut values = UNITS
        .iter()
        .map(|(suffix, unit)| (timeout.as_nanos().div_ceil(unit.as_nanos()), suffix));
    let text = values
        .find(|(count, _)| *count <= TIMEOUT_MAX)
        .map(|(count, suffix)| format!("{count}{suffix}"));
    if let Some(Ok(value)) = text.map(HeaderValue::try_from) {
        headers.insert(TIMEOUT, value);
    }
}
