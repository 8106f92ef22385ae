//! Parses environment variables and environment files.

use super::ValueError;

/// Returns the lines of an environment file, without blank lines, comments and the byte order mark.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'))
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
        return Err(ValueError::invalid("environment variable", text, "expected KEY=value"));
    }
    Ok(value.map(|value| (key.to_owned(), value)))
}
