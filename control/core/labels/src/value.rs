//! The input and the error of a label's parser.

use std::collections::BTreeMap;

use mesh_policy::RuleError;

/// User-defined key-value metadata of an object.
pub type Labels = BTreeMap<String, String>;

/// Maximum number of characters of user input that `excerpt` keeps.
const EXCERPT_CHARS: usize = 64;

/// Truncates user input so that it can be quoted in an error message.
pub fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS).collect()
}

/// The error returned when a label has an invalid value. Each `text` is an [`excerpt`] of that value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("{text:?} is not a valid {kind}; use {usage}")]
    Malformed {
        text: String,
        kind: &'static str,
        usage: &'static str,
    },
    #[error("expected {}, got {text:?}", alternatives(choices))]
    Choice {
        text: String,
        choices: Vec<&'static str>,
    },
    #[error(
        "{text:?} is not a valid schedule ({reason}); use MINUTE HOUR DAY MONTH WEEKDAY, such as \"0 3 * * *\""
    )]
    Schedule { text: String, reason: String },
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error("{text:?} is not a valid route: {reason}")]
    RouteSyntax {
        text: String,
        reason: mesh_route::SyntaxError,
    },
    #[error("route {route:?}: {reason}")]
    Route { route: String, reason: &'static str },
    #[error("the gateway manages the header {name} itself; remove it from the label")]
    ReservedHeader { name: String },
    #[error("the value must be the name of a secret; store the content with `meshctl secret create`")]
    SecretName,
    #[error("a seccomp profile must be a JSON object with a defaultAction")]
    SeccompProfile,
    #[error("SELinux labels can be disabled but not set")]
    Selinux,
}

/// The value of a label, or one entry of a list.
#[derive(Debug, Clone, Copy)]
pub struct Value<'a> {
    pub text: &'a str,
    /// All labels of the object.
    pub labels: &'a Labels,
}

impl Value<'_> {
    /// Parses one of the words in `choices`.
    pub fn choice<T: Copy>(self, choices: &[(&'static str, T)]) -> Result<T, ValueError> {
        let found = choices.iter().find(|(name, _)| *name == self.text);
        found.map(|(_, value)| *value).ok_or_else(|| ValueError::Choice {
            text: excerpt(self.text),
            choices: choices.iter().map(|(name, _)| *name).collect(),
        })
    }

    /// Parses `on` or `off`.
    pub fn switch(self) -> Result<bool, ValueError> {
        self.choice(&[("on", true), ("off", false)])
    }

    /// Parses a comma-separated list.
    pub fn list<T>(self, entry: impl Fn(Self) -> Result<T, ValueError>) -> Result<Vec<T>, ValueError> {
        self.text
            .split(',')
            .map(|text| entry(Self { text, ..self }))
            .collect()
    }

    /// Parses the value with `parse`. If that returns `None`, fails with "… is not a valid `kind`; use `usage`".
    pub fn parse_as<T>(
        self,
        kind: &'static str,
        usage: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, ValueError> {
        parse(self.text).ok_or_else(|| ValueError::Malformed {
            text: excerpt(self.text),
            kind,
            usage,
        })
    }
}

fn alternatives(choices: &[&str]) -> String {
    match choices {
        [first, second] => format!("{first:?} or {second:?}"),
        [only] => format!("{only:?}"),
        _ => format!("one of {}", choices.join(", ")),
    }
}
