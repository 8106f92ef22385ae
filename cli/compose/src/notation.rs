//! Parsers for the Docker value formats that appear both in Compose files and in `meshctl` flags.

pub mod container_labels;
pub mod env;
pub mod publish;
pub mod shell_words;
pub mod units;

/// Normalizes a capability name to Docker's form, such as `CAP_NET_ADMIN` or `ALL`. Never fails.
pub fn capability(text: &str) -> Result<String, String> {
    let upper = text.to_ascii_uppercase();
    Ok(if upper == "ALL" || upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") })
}

/// Splits `name=value,name=value` into pairs. Fails if a field has no `=`.
pub fn fields(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let invalid = |part: &str| format!("invalid field {part:?}: expected KEY=VALUE");
    text.split(',').map(|part| part.split_once('=').ok_or_else(|| invalid(part))).collect()
}
