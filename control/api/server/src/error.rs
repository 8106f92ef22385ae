//! What the API answers when it does not do what was asked: one closed list, each with its HTTP status and
//! the words that Docker's users know.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::decode::DecodeError;
use mesh_api::engine::ErrorResponse;
use mesh_api::engine::filter::FilterError;
use mesh_convert::ConvertError;
use mesh_core::command::{Refusal, RefusalKind};
use mesh_core::store::LookupError;
use mesh_identity::LockError;
use mesh_rpc::envelope::EnvelopeError;
use mesh_runtime::copy::CopyFailure;
use mesh_runtime::error::{Origin, RuntimeError};
use mesh_runtime::images::ImageError;
use mesh_runtime::images::registries::RegistryError;
use tonic::{Code, Status};

/// A request that was not done.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The body is no JSON, or a field has the wrong type.
    #[error(transparent)]
    Body(#[from] DecodeError),
    /// The body is larger than any request needs.
    #[error("the request's body is larger than {limit} bytes")]
    TooLarge {
        /// The bound.
        limit: usize,
    },
    /// The body did not arrive whole.
    #[error("the request's body is not whole: {reason}")]
    BrokenBody {
        /// What happened.
        reason: String,
    },
    /// The body takes too long.
    #[error("the request's body did not arrive within {} s", limit.as_secs())]
    SlowBody {
        /// The bound.
        limit: Duration,
    },
    /// Others keep all places for large bodies.
    #[error("{limit} other large requests are under way: try again")]
    Busy {
        /// How many are taken at once.
        limit: usize,
    },
    /// What was asked for is wrong, or not done here.
    #[error(transparent)]
    Convert(ConvertError),
    /// A filter cannot be used.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// An update without the version it was made from.
    #[error("invalid {kind} version '{text}': a number is expected, as inspect shows it under Version.Index")]
    NoVersion {
        /// Kind of the object.
        kind: &'static str,
        /// What was given.
        text: String,
    },
    /// Nothing of that name or id.
    #[error("{kind} {reference} not found")]
    NotFound {
        /// Kind of the object.
        kind: &'static str,
        /// What was asked for.
        reference: String,
    },
    /// No task of this node, or of the cluster, has a container of that name or id.
    #[error("No such container: {reference}")]
    NoContainer {
        /// What was asked for.
        reference: String,
    },
    /// A service was named where one of its tasks is needed.
    #[error("No such container: {service} is a service; name one of its tasks, such as {task}")]
    ServiceForContainer {
        /// What was asked for.
        service: String,
        /// A name that would do.
        task: String,
    },
    /// A version of the API that is not spoken here.
    #[error("{0}")]
    ApiVersion(String),
    /// No such endpoint.
    #[error("{method} {path} is not part of this API")]
    NoEndpoint {
        /// Method.
        method: String,
        /// Path.
        path: String,
    },
    /// An endpoint of Docker's that the mesh does not answer.
    #[error("{what} is not supported by meshd")]
    NotImplemented {
        /// What it would do.
        what: String,
    },
    /// An endpoint of Docker's that needs its engine.
    #[error("{reason}")]
    NoEngine {
        /// What it would do, and what to do instead.
        reason: &'static str,
    },
    /// A change that the rules of the cluster do not allow.
    #[error("{message}")]
    Refused {
        /// The status that Docker answers.
        status: StatusCode,
        /// The rule, in words.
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
    /// The cluster could not be asked.
    #[error("{message}")]
    Cluster {
        /// What went wrong.
        message: String,
        /// Whether asking again may help.
        retry: bool,
    },
}

impl From<RuntimeError> for ApiError {
    fn from(error: RuntimeError) -> Self {
        let status = match &error {
            RuntimeError::NoSuchTask { task } => return Self::NoContainer { reference: task.to_string() },
            RuntimeError::Image(error) => image_status(error),
            RuntimeError::Registry(error) => registry_status(error),
            RuntimeError::Engine { status, .. } => {
                StatusCode::from_u16(*status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
            }
            RuntimeError::Copy { failure: CopyFailure::Refused, .. } => StatusCode::BAD_REQUEST,
            RuntimeError::Copy { failure: CopyFailure::NotFound, .. }
            | RuntimeError::NoSuchImage { .. }
            | RuntimeError::NoSuchVolume { .. } => StatusCode::NOT_FOUND,
            RuntimeError::WrongState { .. } | RuntimeError::VolumeInUse { .. } => StatusCode::CONFLICT,
            other if other.origin() == Origin::Spec => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::Refused { status, message: error.to_string() }
    }
}

/// The status that says whose trouble it is.
fn registry_status(error: &RegistryError) -> StatusCode {
    match error {
        RegistryError::NotFound { .. } => StatusCode::NOT_FOUND,
        // For 401 docker asks for a login at its hub.
        RegistryError::Denied { .. } => StatusCode::FORBIDDEN,
        RegistryError::Login { .. } => StatusCode::UNAUTHORIZED,
        RegistryError::Unreachable { .. }
        | RegistryError::Refused { .. }
        | RegistryError::Broken { .. }
        | RegistryError::Engine { .. } => StatusCode::BAD_GATEWAY,
        RegistryError::Image(error) => image_status(error),
        RegistryError::Settings { .. } => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The status that Docker answers.
fn image_status(error: &ImageError) -> StatusCode {
    match error {
        ImageError::NoSuchImage { .. } => StatusCode::NOT_FOUND,
        ImageError::Conflict { .. } => StatusCode::CONFLICT,
        ImageError::Reference(_)
        | ImageError::Archive { .. }
        | ImageError::Manifest { .. }
        | ImageError::Layer { .. }
        | ImageError::Digest { .. }
        | ImageError::Change { .. }
        | ImageError::Transfer { .. } => StatusCode::BAD_REQUEST,
        ImageError::Full { .. } | ImageError::Io { .. } | ImageError::Damaged { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

impl ApiError {
    /// A field with a value that it cannot have.
    pub fn field(field: impl Into<String>, reason: impl Into<String>) -> Self {
        ConvertError::field(field, reason).into()
    }

    /// A field that asks for something that is not done here.
    pub fn unsupported(field: impl Into<String>, reason: impl Into<String>) -> Self {
        ConvertError::unsupported(field, reason).into()
    }

    /// No container is the one that a user means, or several could be.
    pub fn no_container(reference: &str, error: LookupError) -> Self {
        match error {
            LookupError::NotFound { .. } => Self::NoContainer { reference: reference.to_owned() },
            several @ LookupError::Ambiguous { .. } => Refusal::from(several).into(),
        }
    }

    /// The status that goes with it.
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
            Self::Refused { status, .. } => *status,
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
        (status, Json(ErrorResponse { message })).into_response()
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

/// Encodes an error for the `Node` service. The details carry the HTTP status, which gRPC codes cannot express.
impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let status = error.status();
        let code = if status == StatusCode::NOT_FOUND { Code::NotFound } else { Code::Unknown };
        Self::with_details(code, error.to_string(), status.as_u16().to_be_bytes().to_vec().into())
    }
}

/// Decodes an error of the `Node` service. An error without an HTTP status is a transport failure.
impl From<Status> for ApiError {
    fn from(error: Status) -> Self {
        let code = error.details().try_into().map_or(0, u16::from_be_bytes);
        let status = StatusCode::from_u16(code).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
        Self::Refused { status, message: error.message().to_owned() }
    }
}

impl From<EnvelopeError> for ApiError {
    fn from(error: EnvelopeError) -> Self {
        Self::Cluster { message: error.to_string(), retry: false }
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
        Self::Refused { status, message: error.to_string() }
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { status: refusal_status(refusal.kind()), message: refusal.to_string() }
    }
}

/// The status of each kind of refusal, as Swarm answers it.
fn refusal_status(kind: RefusalKind) -> StatusCode {
    match kind {
        RefusalKind::NotFound => StatusCode::NOT_FOUND,
        RefusalKind::AlreadyExists | RefusalKind::Exhausted => StatusCode::CONFLICT,
        RefusalKind::OutOfSequence => StatusCode::INTERNAL_SERVER_ERROR,
        RefusalKind::Ambiguous | RefusalKind::InvalidArgument | RefusalKind::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        RefusalKind::NotAvailable => StatusCode::NOT_IMPLEMENTED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The whole table: a kind that is added has to be placed here.
    #[test]
    fn each_kind_of_refusal_has_swarms_status() {
        for (kind, status) in [
            (RefusalKind::NotFound, 404),
            (RefusalKind::Ambiguous, 400),
            (RefusalKind::AlreadyExists, 409),
            (RefusalKind::OutOfSequence, 500),
            (RefusalKind::InvalidArgument, 400),
            (RefusalKind::FailedPrecondition, 400),
            (RefusalKind::Exhausted, 409),
            (RefusalKind::NotAvailable, 501),
        ] {
            assert_eq!(refusal_status(kind).as_u16(), status, "{kind:?}");
        }
    }

    #[test]
    fn the_apis_own_refusals_have_a_status_each() {
        let cluster = |retry| ApiError::Cluster { message: "no quorum".to_owned(), retry };
        for (error, status) in [
            (ApiError::field("Name", "bad"), 400),
            (ApiError::unsupported("Mounts", "leave it out"), 400),
            (ApiError::NoVersion { kind: "service", text: String::new() }, 400),
            (ApiError::ApiVersion("too new".to_owned()), 400),
            (ApiError::NotFound { kind: "network", reference: "x".to_owned() }, 404),
            (ApiError::NotImplemented { what: "exec".to_owned() }, 501),
            (ApiError::NoEngine { reason: "no Docker here" }, 501),
            (ApiError::TooLarge { limit: 1 }, 413),
            (ApiError::BrokenBody { reason: "it ended".to_owned() }, 400),
            (ApiError::SlowBody { limit: Duration::from_secs(1) }, 408),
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
                "through an RPC"
            );
        }
    }
}
