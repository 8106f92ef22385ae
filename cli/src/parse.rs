//! Parsers for flag values in Docker's syntax. Each error is a one-line message.

pub mod env;
pub mod mount;
pub mod network;
pub mod secret_config;
pub mod time;

use mesh_compose::ReadError;
pub use mesh_compose::notation::{
    ValueError, capability, container_labels, fields, publish, shell_words, units,
};

/// Parses `KEY=VALUE`, or `KEY` with an empty value.
pub fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        return Err(format!("invalid label {text:?}: expected KEY=VALUE"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `--security-opt` into a container label and its value. A seccomp profile is read from its file.
pub fn security_opt(text: &str) -> Result<(String, String), container_labels::SecurityOptError> {
    container_labels::security_opt(text, |path| {
        mesh_text::read_file(path).map_err(|error| ReadError::Io {
            path: path.into(),
            error,
        })
    })
}
