//! Errors of parsing and rendering.

/// Length, in characters, to which error messages from the `gotmpl` crate are truncated. These messages can be long,
/// because they can quote the template and its data.
const REASON_MAX: usize = 1000;

/// The reason why a template cannot be parsed or rendered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The text is not a valid template.
    #[error("{reason}")]
    Syntax {
        /// A description of the syntax error.
        reason: String,
    },
    /// A template action (`{{ ... }}`) failed, for example because a field does not exist.
    #[error("{reason}")]
    Execution {
        /// A description of the failure.
        reason: String,
    },
    /// The template exceeded its time or memory [`Budget`](crate::Budget).
    #[error(
        "the template needs too much time or memory; use fewer actions, fewer iterations or smaller values"
    )]
    TooExpensive,
    /// The rendered text is longer than the caller allows.
    #[error("the rendered template is larger than {} KiB", limit >> 10)]
    OutputTooLarge {
        /// The limit in bytes.
        limit: usize,
    },
}

impl From<gotmpl::TemplateError> for TemplateError {
    fn from(error: gotmpl::TemplateError) -> Self {
        use gotmpl::TemplateError::{Exec, Lex, Parse};
        let shorten = |text: String| text.chars().take(REASON_MAX).collect();
        match error {
            Lex { line, message, .. } | Parse { line, message, .. } => Self::Syntax {
                reason: shorten(format!("line {}: {message}", line.max(1))),
            },
            Exec(reason) => Self::Execution {
                reason: shorten(reason),
            },
            other => Self::Execution {
                reason: shorten(other.to_string()),
            },
        }
    }
}
