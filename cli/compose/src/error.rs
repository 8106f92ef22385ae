//! Errors in compose files.

/// Why compose files cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// The text is no YAML.
    #[error(transparent)]
    Yaml(#[from] crate::yaml::YamlError),
    /// A file cannot have this value there.
    #[error("{path} {reason}")]
    Value {
        /// Keys and places in lists, as in `services.web.ports.0`.
        path: String,
        /// A description of the problem.
        reason: String,
    },
    /// A dollar sign begins no variable.
    #[error("invalid interpolation format for {path}: {text:?}; you may need to escape any $ with another $")]
    Template {
        /// Where it stands.
        path: String,
        /// The text with the dollar sign.
        text: String,
    },
    /// A variable that must have a value has none.
    #[error("{path}: required variable {name} is missing a value: {message}")]
    Missing {
        /// Where it stands.
        path: String,
        /// The variable.
        name: String,
        /// The error message that the file specifies.
        message: String,
    },
    /// A file that is referred to cannot be used.
    #[error("cannot read {path}: {reason}")]
    File {
        /// The file.
        path: String,
        /// A description of the problem.
        reason: String,
    },
    /// The files are inconsistent.
    #[error("{0}")]
    Project(String),
}
