//! The errors that the API returns, with their HTTP statuses. Messages follow Docker's wording where Docker has an
//! equivalent.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::decode::DecodeError;
use mesh_api::engine::filter::FilterError;
use mesh_api::engine::{ErrorCode, ErrorResponse};
use mesh_convert::ConvertError;
use mesh_core::command::{Refusal, RefusalKind};
use mesh_core::store::LookupError;
use mesh_identity::LockError;
use mesh_node_service::ServiceError;
use mesh_rpc::envelope::EnvelopeError;
use mesh_runtime::error::RuntimeError;
use mesh_standalone::StandaloneError;
use tonic::Status;

pub use crate::http::version::VersionError;

/// The reason why an API request failed.
///
/// ```
/// use mesh_api_server::error::ApiError;
///
/// let error = ApiError::NotFound { kind: "service", reference: "web".to_owned() };
/// assert_eq!(error.status().as_u16(), 404);
/// assert_eq!(error.to_string(), "service web not found");
/// ```
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The request body is not valid JSON, or a field has the wrong type.
    #[error(transparent)]
    Body(#[from] DecodeError),
    /// The request body exceeds the size limit.
    #[error("the request body is larger than {limit} bytes")]
    TooLarge { limit: usize },
    /// The request body was truncated or could not be read.
    #[error("failed to read the request body: {reason}")]
    BrokenBody { reason: String },
    /// Reading the request body timed out.
    #[error("timed out after {} s while reading the request body", limit.as_secs())]
    SlowBody { limit: Duration },
    /// The server is already handling the maximum number of requests with large bodies.
    #[error("too many requests with large bodies are in progress (limit: {limit}); try again")]
    Busy { limit: usize },
    /// A field of the request is invalid or unsupported.
    #[error(transparent)]
    Convert(ConvertError),
    /// A filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// An update request lacks a valid object version.
    #[error("invalid {kind} version '{text}': expected the number that inspect shows as Version.Index")]
    NoVersion {
        kind: &'static str,
        /// The value of the `version` parameter.
        text: String,
    },
    /// No object has the given name or ID.
    #[error("{kind} {reference} not found")]
    NotFound { kind: &'static str, reference: String },
    /// No container has the given name or ID.
    #[error("No such container: {reference}")]
    NoContainer { reference: String },
    /// The request names a service where a container is required.
    #[error("No such container: {service} is a service; name one of its tasks, such as {task}")]
    ServiceForContainer {
        service: String,
        /// The name of one of the service's tasks. The error message suggests this name to the user.
        task: String,
    },
    /// The requested API version is invalid or unsupported.
    #[error(transparent)]
    ApiVersion(#[from] VersionError),
    /// No route matches the request.
    #[error("unknown API endpoint: {method} {path}")]
    NoEndpoint { method: String, path: String },
    /// The request is for a Docker API endpoint that meshd does not implement.
    #[error("{what} is not supported by meshd")]
    NotImplemented {
        /// A description of the unsupported operation.
        what: String,
    },
    /// The requested Docker endpoint is unavailable. Either this node's container runtime does not support it, or it
    /// cannot be used on a container that belongs to a service.
    #[error("{reason}")]
    NoEngine {
        /// The reason why the endpoint is unavailable, and what to use instead if there is an alternative.
        reason: &'static str,
    },
    /// An error with an explicit HTTP status, such as a change that fails the cluster's validation.
    #[error("{message}")]
    Refused {
        /// The HTTP status of the response.
        status: StatusCode,
        message: String,
    },
    /// An error on which clients can act.
    #[error("{message}")]
    Coded {
        status: StatusCode,
        code: ErrorCode,
        message: String,
    },
    /// The node is not part of a cluster.
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this \
         node to swarm and try again."
    )]
    NoCluster,
    /// The request needs a manager, but the node is a worker.
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please \
         run this command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    /// A server-side failure, such as an unreachable leader or node.
    #[error("{message}")]
    Cluster {
        message: String,
        /// Whether a retry may succeed. The status is 503 if so, and 500 otherwise.
        retry: bool,
    },
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::NoContainer { reference } => Self::NoContainer { reference },
            other => Self::new(other.status(), other.code(), other.to_string()),
        }
    }
}

impl From<ApiError> for ServiceError {
    fn from(error: ApiError) -> Self {
        Self::Reported {
            status: error.status(),
            code: error.code(),
            message: error.to_string(),
        }
    }
}

impl From<RuntimeError> for ApiError {
    fn from(error: RuntimeError) -> Self {
        ServiceError::from(error).into()
    }
}

impl From<StandaloneError> for ApiError {
    fn from(error: StandaloneError) -> Self {
        let status = match error {
            StandaloneError::Runtime(error) => return error.into(),
            StandaloneError::AgentStopped => return Self::NoCluster,
            StandaloneError::NameInUse { .. } => StatusCode::CONFLICT,
            StandaloneError::MountSource { .. } | StandaloneError::Rejected { .. } => StatusCode::BAD_REQUEST,
            StandaloneError::NoSuchNetwork { .. } => StatusCode::NOT_FOUND,
            StandaloneError::NoManager
            | StandaloneError::RequestFailed { .. }
            | StandaloneError::SandboxExited
            | StandaloneError::LocalSandbox { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::Refused {
            status,
            message: error.to_string(),
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        ServiceError::from(error).into()
    }
}

impl From<Status> for ApiError {
    fn from(error: Status) -> Self {
        ServiceError::from(error).into()
    }
}

impl ApiError {
    pub fn new(status: StatusCode, code: Option<ErrorCode>, message: String) -> Self {
        match code {
            Some(code) => Self::Coded {
                status,
                code,
                message,
            },
            None => Self::Refused { status, message },
        }
    }

    pub fn code(&self) -> Option<ErrorCode> {
        Some(match self {
            Self::Coded { code, .. } => *code,
            Self::NotFound { .. } => ErrorCode::NotFound,
            Self::NoContainer { .. } | Self::ServiceForContainer { .. } => ErrorCode::NoSuchContainer,
            Self::NoCluster => ErrorCode::NoCluster,
            Self::NotManager => ErrorCode::NotManager,
            _ => return None,
        })
    }

    /// Returns the error for a field with an invalid value.
    pub fn field(field: impl Into<String>, reason: impl Into<String>) -> Self {
        ConvertError::field(field, reason).into()
    }

    /// Returns the error for a field that requests an unsupported feature.
    pub fn unsupported(field: impl Into<String>, reason: impl Into<String>) -> Self {
        ConvertError::unsupported(field, reason).into()
    }

    /// Returns the error for a container lookup that found no match or several matches.
    pub fn no_container(reference: &str, error: LookupError) -> Self {
        match error {
            LookupError::NotFound { .. } => Self::NoContainer {
                reference: reference.to_owned(),
            },
            several @ LookupError::Ambiguous { .. } => Refusal::from(several).into(),
        }
    }

    /// Returns the HTTP status of this error.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Body(_)
            | Self::BrokenBody { .. }
            | Self::Convert(_)
            | Self::Filter(_)
            | Self::NoVersion { .. }
            | Self::ApiVersion(_) => StatusCode::BAD_REQUEST,
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::SlowBody { .. } => StatusCode::REQUEST_TIMEOUT,
            Self::NotFound { .. }
            | Self::NoContainer { .. }
            | Self::ServiceForContainer { .. }
            | Self::NoEndpoint { .. } => StatusCode::NOT_FOUND,
            Self::NotImplemented { .. } | Self::NoEngine { .. } => StatusCode::NOT_IMPLEMENTED,
            Self::Refused { status, .. } | Self::Coded { status, .. } => *status,
            Self::NoCluster | Self::NotManager | Self::Busy { .. } | Self::Cluster { retry: true, .. } => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Cluster { retry: false, .. } => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status();
        let message = self.to_string();
        if status.is_server_error() {
            tracing::debug!(%status, %message, "request failed");
        }
        (
            status,
            Json(ErrorResponse {
                message,
                code: self.code(),
            }),
        )
            .into_response()
    }
}

impl From<ConvertError> for ApiError {
    fn from(error: ConvertError) -> Self {
        match error {
            ConvertError::Refused(refusal) => refusal.into(),
            other => Self::Convert(other),
        }
    }
}

impl From<EnvelopeError> for ApiError {
    fn from(error: EnvelopeError) -> Self {
        Self::Cluster {
            message: error.to_string(),
            retry: false,
        }
    }
}

impl From<LockError> for ApiError {
    fn from(error: LockError) -> Self {
        let status = match error {
            LockError::NotLocked => StatusCode::CONFLICT,
            LockError::Locked => StatusCode::SERVICE_UNAVAILABLE,
            LockError::InvalidText { .. } | LockError::WrongKey => StatusCode::BAD_REQUEST,
            LockError::Corrupt { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let code = match error {
            LockError::Locked => Some(ErrorCode::Locked),
            LockError::WrongKey => Some(ErrorCode::WrongKey),
            _ => None,
        };
        Self::new(status, code, error.to_string())
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        Self::new(
            refusal_status(refusal.kind()),
            refusal_code(&refusal),
            refusal.to_string(),
        )
    }
}

/// Returns the code of a rejected change, if clients can act on it.
pub fn refusal_code(refusal: &Refusal) -> Option<ErrorCode> {
    Some(match refusal {
        Refusal::Lookup(LookupError::NotFound { .. }) | Refusal::ReferencesMissing { .. } => {
            ErrorCode::NotFound
        }
        Refusal::Lookup(LookupError::Ambiguous { .. }) => ErrorCode::Ambiguous,
        Refusal::OnlyLabels => ErrorCode::Immutable,
        Refusal::Opens { .. } => ErrorCode::OpensAccess,
        Refusal::NameTaken { .. } => ErrorCode::NameTaken,
        Refusal::PortTaken { .. } => ErrorCode::PortTaken,
        Refusal::ContentInUse { .. } => ErrorCode::ContentInUse,
        Refusal::NetworkInUse { .. } => ErrorCode::NetworkInUse,
        Refusal::AddressesExhausted { .. } => ErrorCode::AddressesExhausted,
        Refusal::NodeNotDown { .. } => ErrorCode::NodeNotDown,
        Refusal::NodeIsManager { .. } => ErrorCode::NodeIsManager,
        Refusal::OutOfSequence => ErrorCode::OutOfSequence,
        Refusal::LastManager => ErrorCode::LastManager,
        Refusal::QuorumLoss => ErrorCode::QuorumLoss,
        _ => return None,
    })
}

/// Returns the HTTP status for a rejected change. The status follows Swarm where Swarm has an equivalent error.
fn refusal_status(kind: RefusalKind) -> StatusCode {
    match kind {
        RefusalKind::NotFound => StatusCode::NOT_FOUND,
        RefusalKind::PermissionDenied => StatusCode::FORBIDDEN,
        RefusalKind::AlreadyExists | RefusalKind::Exhausted => StatusCode::CONFLICT,
        RefusalKind::OutOfSequence => StatusCode::INTERNAL_SERVER_ERROR,
        RefusalKind::Ambiguous | RefusalKind::InvalidArgument | RefusalKind::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
    }
}

pub fn conflict(message: String) -> ApiError {
    ApiError::Refused {
        status: StatusCode::CONFLICT,
        message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_requests_get_the_same_http_status_as_in_swarm() {
        for (kind, status) in [
            (RefusalKind::NotFound, 404),
            (RefusalKind::Ambiguous, 400),
            (RefusalKind::AlreadyExists, 409),
            (RefusalKind::OutOfSequence, 500),
            (RefusalKind::InvalidArgument, 400),
            (RefusalKind::FailedPrecondition, 400),
            (RefusalKind::Exhausted, 409),
        ] {
            assert_eq!(refusal_status(kind).as_u16(), status, "{kind:?}");
        }
    }

    #[test]
    fn errors_keep_their_http_status_when_sent_over_grpc() {
        let cluster = |retry| ApiError::Cluster {
            message: "no quorum".to_owned(),
            retry,
        };
        for (error, status) in [
            (ApiError::field("Name", "bad"), 400),
            (ApiError::unsupported("Mounts", "leave it out"), 400),
            (
                ApiError::NoVersion {
                    kind: "service",
                    text: String::new(),
                },
                400,
            ),
            (
                VersionError::TooNew {
                    version: "9.0".to_owned(),
                }
                .into(),
                400,
            ),
            (
                ApiError::NotFound {
                    kind: "network",
                    reference: "x".to_owned(),
                },
                404,
            ),
            (
                ApiError::NotImplemented {
                    what: "exec".to_owned(),
                },
                501,
            ),
            (
                ApiError::NoEngine {
                    reason: "no Docker here",
                },
                501,
            ),
            (ApiError::TooLarge { limit: 1 }, 413),
            (
                ApiError::BrokenBody {
                    reason: "it ended".to_owned(),
                },
                400,
            ),
            (
                ApiError::SlowBody {
                    limit: Duration::from_secs(1),
                },
                408,
            ),
            (ApiError::Busy { limit: 8 }, 503),
            (ApiError::NotManager, 503),
            (LockError::Locked.into(), 503),
            (LockError::NotLocked.into(), 409),
            (LockError::WrongKey.into(), 400),
            (LockError::InvalidText { reason: "x" }.into(), 400),
            (LockError::Corrupt { reason: "x" }.into(), 500),
            (cluster(true), 503),
            (cluster(false), 500),
        ] {
            assert_eq!(error.status().as_u16(), status, "{error}");
            let message = error.to_string();
            let received = ApiError::from(Status::from(error));
            assert_eq!(
                (received.status().as_u16(), received.to_string()),
                (status, message),
                "status and message should survive the gRPC conversion"
            );
        }
    }
}
