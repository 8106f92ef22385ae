//! The crate's error type, and the lookup of a key's file and line.

use std::collections::BTreeMap;
use std::fmt;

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
        Self { location: None, key: key.into(), message: message.into() }
    }

    /// Makes the error's key relative to the top of the file, given that it is relative to `parent`.
    pub(crate) fn under(self, parent: &str) -> Self {
        Self {
            key: if self.key.is_empty() { parent.to_owned() } else { format!("{parent}.{}", self.key) },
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

/// Returns a function that turns a message into an error about `key`.
pub(crate) fn at(key: &str) -> impl Fn(String) -> ComposeError {
    move |message| ComposeError::new(key, message)
}

/// The line of each key in the files that have been read, as pairs of a file name and its lines by dotted path.
#[derive(Debug, Default)]
pub(crate) struct Locations(pub Vec<(String, BTreeMap<String, usize>)>);

impl Locations {
    /// Fills in the location of the error's key. If no file contains the key, uses its closest parent. The last file
    /// that contains a key wins.
    pub fn locate(&self, error: ComposeError) -> ComposeError {
        let mut keys = std::iter::successors(Some(error.key.as_str()), |key| Some(key.rsplit_once('.')?.0));
        let find = |key| self.0.iter().rev().find_map(|(file, lines)| Some((file.clone(), *lines.get(key)?)));
        ComposeError { location: error.location.clone().or_else(|| keys.find_map(find)), ..error }
    }
}
