//! Why a request's words cannot be read.

use mesh_core::command::Refusal;

/// What is wrong with them.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// A field has a value that it cannot have.
    #[error("invalid value for {field}: {reason}")]
    Field {
        /// The field, as `EndpointSpec.Ports[0].TargetPort`.
        field: String,
        /// Why.
        reason: String,
    },
    /// A field asks for something that this mesh does not do.
    #[error("{field} is not supported: {reason}")]
    Unsupported {
        /// The field.
        field: String,
        /// What to do instead.
        reason: String,
    },
    /// A rule of Swarm's that is told in its words.
    #[error("{message}")]
    Rule {
        /// Those words.
        message: String,
    },
    /// They name what the store does not have.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl ConvertError {
    /// A field with a wrong value.
    pub fn field(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Field { field: field.into(), reason: reason.into() }
    }

    /// Creates the error for a field whose template cannot be rendered.
    pub fn template(field: &str, error: &mesh_core::template::TemplateError) -> Self {
        Self::field(field, format!("template: {error}"))
    }

    /// A field that asks for something that is not done here.
    pub fn unsupported(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unsupported { field: field.into(), reason: reason.into() }
    }
}
