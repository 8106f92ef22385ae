//! Environment variables and environment files.

/// Returns the lines of an environment file that set a variable.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Parses `KEY=value`, or `KEY` with the value that `lookup` finds. As in docker, a variable without one is left out.
pub fn variable(
    text: &str,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<Option<(String, String)>, String> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (text, lookup(text)),
    };
    if key.is_empty() || key.contains(char::is_whitespace) {
        return Err(format!("invalid environment variable {text:?}: expected KEY=value"));
    }
    Ok(value.map(|value| (key.to_owned(), value)))
}
