//! Parsers for the Docker value formats that appear both in Compose files and in `meshctl` flags.

pub mod container_labels;
pub mod env;
pub mod publish;
pub mod shell_words;
pub mod units;

/// The reason why a value in a flag or a Compose file cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The text is not a valid value of its `kind`, such as a port or a duration.
    #[error("invalid {kind} {text:?}: {reason}")]
    Invalid {
        kind: &'static str,
        text: String,
        reason: &'static str,
    },
    #[error("unknown field {name:?}: expected {expected}")]
    UnknownField { name: String, expected: &'static str },
    #[error("{name} must be true or false, not {text:?}")]
    Boolean { name: String, text: String },
    #[error("mode {text:?} is not a number; expected a value such as 0440")]
    Mode { text: String },
    /// The value as a whole breaks a rule, for example because a field is missing.
    #[error("{0}")]
    Rule(&'static str),
    /// A part of a flag's value is invalid.
    #[error("invalid {flag} {text:?}: {error}")]
    Flag {
        flag: &'static str,
        text: String,
        error: Box<Self>,
    },
}

impl ValueError {
    pub fn invalid(kind: &'static str, text: &str, reason: &'static str) -> Self {
        Self::Invalid {
            kind,
            text: text.to_owned(),
            reason,
        }
    }

    /// Adds the name of the flag and its whole value to the error.
    #[must_use]
    pub fn in_flag(self, flag: &'static str, text: &str) -> Self {
        Self::Flag {
            flag,
            text: text.to_owned(),
            error: Box::new(self),
        }
    }
}

/// Normalizes a capability name to Docker's form, such as `CAP_NET_ADMIN` or `ALL`. Never fails.
pub fn capability(text: &str) -> Result<String, ValueError> {
    let upper = text.to_ascii_uppercase();
    Ok(if upper == "ALL" || upper.starts_with("CAP_") {
        upper
    } else {
        format!("CAP_{upper}")
    })
}

/// Splits `name=value,name=value` into pairs. Fails if a field has no `=`.
pub fn fields(text: &str) -> Result<Vec<(&str, &str)>, ValueError> {
    let invalid = |part: &str| ValueError::invalid("field", part, "expected KEY=VALUE");
    text.split(',')
        .map(|part| part.split_once('=').ok_or_else(|| invalid(part)))
        .collect()
}
