//! Errors of the registry client.

use std::time::Duration;

use crate::ImageError;

/// An error in a request to a registry. The messages follow Docker's where there is an equivalent.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The registry does not have the image.
    #[error("manifest for {image} not found: {reason}")]
    NotFound {
        image: String,
        /// The registry's error message.
        reason: String,
    },
    /// The registry denied access to the image.
    #[error(
        "access to {image} denied: {reason}; check that the image exists, or run `meshctl login {registry}` and \
         deploy with --with-registry-auth"
    )]
    Denied {
        image: String,
        registry: String,
        /// The registry's error message.
        reason: String,
    },
    /// The registry rejected the credentials.
    #[error("login at {registry} denied: {reason}")]
    Login {
        registry: String,
        /// The registry's error message, or the HTTP status if the response has no error message.
        reason: String,
    },
    /// The connection failed or timed out.
    #[error("registry {registry} is unreachable: {reason}")]
    Unreachable { registry: String, reason: String },
    /// The registry returned an unexpected HTTP status.
    #[error("registry {registry} returned status {status}: {reason}")]
    Refused {
        registry: String,
        status: u16,
        /// The registry's error message.
        reason: String,
    },
    /// The registry requires this node to wait, normally because of a pull limit.
    #[error(
        "registry {registry} returned status {status}: {reason}; this node waits {} s before its next attempt. A login or \
         a registry mirror may have a higher limit",
        wait.as_secs_f64().ceil()
    )]
    Limited {
        registry: String,
        status: u16,
        /// The registry's error message.
        reason: String,
        /// Time until this node contacts the registry again.
        wait: Duration,
    },
    /// The registry's response is malformed or too large.
    #[error("registry {registry} sent an invalid response: {reason}")]
    Broken { registry: String, reason: String },
    /// The Docker Engine reported an error from the registry.
    #[error("{reason}")]
    Engine {
        /// The Docker Engine's error message.
        reason: String,
    },
    /// The downloaded data is invalid or does not match the requested image.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// This machine's registry settings are unreadable or invalid.
    #[error("{path}: {reason}")]
    Settings { path: String, reason: String },
}

impl RegistryError {
    /// Returns the error for a settings file that cannot be used.
    pub(super) fn settings(path: &std::path::Path, reason: impl std::fmt::Display) -> Self {
        Self::Settings {
            path: path.display().to_string(),
            reason: reason.to_string(),
        }
    }
}

/// Returns the message of the innermost source of `error`. That message is the most specific one.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
