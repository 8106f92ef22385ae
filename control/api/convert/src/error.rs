//! The crate's error type.

use mesh_core::command::Refusal;

/// The reason why an API request cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// A field has an invalid value.
    #[error("invalid value for {field}: {reason}")]
    Field {
        /// Path of the field, such as `EndpointSpec.Ports[0].TargetPort`.
        field: String,
        reason: String,
    },
    /// A field requests a feature that is not supported.
    #[error("{field} is not supported: {reason}")]
    Unsupported {
        field: String,
        /// An explanation, or a hint about what to use instead.
        reason: String,
    },
    /// A validation error that is reported without a field path, usually in Docker's wording.
    #[error("{message}")]
    Rule { message: String },
    /// The request refers to an object that cannot be resolved in the store.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl ConvertError {
    /// Creates the error for a field with an invalid value.
    pub fn field(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Field {
            field: field.into(),
            reason: reason.into(),
        }
    }

    /// Creates the error for a field whose template cannot be rendered.
    pub fn template(field: &str, error: &mesh_model::template::TemplateError) -> Self {
        Self::field(field, format!("template: {error}"))
    }

    /// Creates the error for a field that requests an unsupported feature.
    pub fn unsupported(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unsupported {
            field: field.into(),
            reason: reason.into(),
        }
    }
}
