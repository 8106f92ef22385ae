//! The gRPC status of a failed call to the `Node` service.
//!
//! The details of the status carry the HTTP status that the API's client finally receives, which gRPC codes cannot
//! express. A failed transport has no details.

use http::StatusCode;
use tonic::{Code, Status};

/// Returns the gRPC status for an error with the HTTP status `http`.
pub fn new(http: StatusCode, message: String) -> Status {
    let code = if http == StatusCode::NOT_FOUND {
        Code::NotFound
    } else {
        Code::Unknown
    };
    Status::with_details(code, message, http.as_u16().to_be_bytes().to_vec().into())
}

/// Returns the HTTP status of a failed call. It is 503 if the transport has failed.
pub fn http_status(status: &Status) -> StatusCode {
    if is_unknown_method(status) {
        return StatusCode::NOT_IMPLEMENTED;
    }
    let number = status.details().try_into().map_or(0, u16::from_be_bytes);
    StatusCode::from_u16(number).unwrap_or(StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns the error text of a failed call. The text comes from the other node, and can contain any character.
pub fn message(status: &Status) -> &str {
    if is_unknown_method(status) {
        return "the other node runs an older meshd, which lacks this feature: upgrade it";
    }
    status.message()
}

/// Returns whether the node could not be reached, or is still starting.
pub fn is_unavailable(status: &Status) -> bool {
    http_status(status) == StatusCode::SERVICE_UNAVAILABLE
}

/// Returns whether the `Node` service itself has returned `status`.
pub fn is_from_service(status: &Status) -> bool {
    status.details().len() == size_of::<u16>()
}

fn is_unknown_method(status: &Status) -> bool {
    status.code() == Code::Unimplemented && status.message().is_empty()
}
