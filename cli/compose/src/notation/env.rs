//! Parses environment variables and environment files.

use super::ValueError;
pub use crate::dotenv::SyntaxError;

/// Parses an environment file without interpreting quotes or variables. `lookup` supplies the values of bare names.
pub fn file(
    text: &str,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<Vec<(String, String)>, SyntaxError> {
    let mut variables = Vec::new();
    for (text, line) in text.lines().map(str::trim_start).zip(1..) {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        if mesh_text::is_damaged(text) {
            return Err(SyntaxError::Encoding { line });
        }
        variables.extend(variable(text, &lookup).map_err(|_| SyntaxError::Name { line })?);
    }
    Ok(variables)
}

/// Parses `KEY=value`, or a bare `KEY` whose value comes from `lookup`. Returns `None` if `lookup` finds no value,
/// because Docker omits such variables.
///
/// Fails if the key is empty or contains whitespace.
pub fn variable(
    text: &str,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<Option<(String, String)>, ValueError> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (text, lookup(text)),
    };
    if key.is_empty() || key.contains(char::is_whitespace) {
        let name = key.split_whitespace().next().unwrap_or_default();
        return Err(ValueError::invalid(
            "environment variable",
            name,
            "expected KEY=value, without spaces in KEY",
        ));
    }
    Ok(value.map(|value| (key.to_owned(), value)))
}
