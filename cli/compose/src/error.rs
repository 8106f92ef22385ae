//! The crate's error type, and the lookup of a key's file and line.

use std::collections::BTreeMap;
use std::fmt;

use crate::notation::ValueError;

/// A problem in a Compose file. Warnings have this type too.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ComposeError {
    /// The file name and the line number, which starts at 1.
    pub location: Option<(String, usize)>,
    /// Dotted path of the value, such as `services.web.ports.0`. Empty if the problem concerns no particular key.
    pub key: String,
    pub message: String,
}

impl ComposeError {
    pub(crate) fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            location: None,
            key: key.into(),
            message: message.into(),
        }
    }

    /// Creates an error without a key. The caller that knows the value's key adds it with [`at`].
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new("", message)
    }

    /// Prefixes the error's key with the dotted path `parent`.
    pub(crate) fn under(self, parent: &str) -> Self {
        Self {
            key: if self.key.is_empty() {
                parent.to_owned()
            } else {
                format!("{parent}.{}", self.key)
            },
            ..self
        }
    }
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((file, line)) = &self.location {
            write!(f, "{file}:{line}: ")?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}

/// Returns a function that places an error under the dotted path `key`.
pub(crate) fn at<E: Into<ComposeError>>(key: &str) -> impl Fn(E) -> ComposeError {
    move |error| error.into().under(key)
}

impl From<ValueError> for ComposeError {
    fn from(error: ValueError) -> Self {
        Self::invalid(error.to_string())
    }
}

/// The locations of the keys that have been read. Each entry holds a file name and a map from dotted path to line
/// number.
#[derive(Debug, Default)]
pub(crate) struct Locations(pub Vec<(String, BTreeMap<String, usize>)>);

impl Locations {
    /// Adds the file name and line number of `error.key` to the error. If several files contain the key, uses the last
    /// file. If no file contains the key, uses the location of the closest parent key.
    pub fn locate(&self, error: ComposeError) -> ComposeError {
        let mut keys = std::iter::successors(Some(error.key.as_str()), |key| Some(key.rsplit_once('.')?.0));
        let find = |key| {
            self.0
                .iter()
                .rev()
                .find_map(|(file, lines)| Some((file.clone(), *lines.get(key)?)))
        };
        ComposeError {
            location: error.location.clone().or_else(|| keys.find_map(find)),
            ..error
        }
    }
}
