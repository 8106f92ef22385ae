//! What goes wrong with registries.

use crate::ImageError;

/// A registry did not give what it was asked for. The words are Docker's where it has some.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// It has no such image.
    #[error("manifest for {image} not found: {reason}")]
    NotFound {
        /// What was asked for.
        image: String,
        /// The registry's words.
        reason: String,
    },
    /// It does not give that to this user.
    #[error(
        "access to {image} denied, the image does not exist or may require `meshctl login {registry}`: {reason}"
    )]
    Denied {
        /// What was asked for.
        image: String,
        /// The registry.
        registry: String,
        /// Its words.
        reason: String,
    },
    /// It does not know the user, or the password is wrong.
    #[error("login at {registry} denied: {reason}")]
    Login {
        /// The registry.
        registry: String,
        /// Its words.
        reason: String,
    },
    /// No answer came.
    #[error("registry {registry} does not answer: {reason}")]
    Unreachable {
        /// The registry.
        registry: String,
        /// Why.
        reason: String,
    },
    /// It answers that it cannot answer.
    #[error("registry {registry} refuses with status {status}: {reason}")]
    Refused {
        /// The registry.
        registry: String,
        /// HTTP status.
        status: u16,
        /// Its words.
        reason: String,
    },
    /// Its answer is not what it has to be.
    #[error("registry {registry} gave a wrong answer: {reason}")]
    Broken {
        /// The registry.
        registry: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A Docker Engine asked it, and says why it has got nothing.
    #[error("{reason}")]
    Engine {
        /// Its words.
        reason: String,
    },
    /// What it gave is not the image that was named.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The settings for registries on this machine cannot be read.
    #[error("{path}: {reason}")]
    Settings {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// The first cause of an error, which says most.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
