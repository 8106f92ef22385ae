//! Stack names, and the filter that selects the objects of a stack.

use mesh_api::engine::filter::Filters;
use mesh_compose::NAMESPACE_LABEL;

/// Validates a stack name. Fails if it is empty or consists only of whitespace and quotes.
pub fn stack_name(text: &str) -> Result<String, String> {
    if text.chars().all(|letter| letter.is_whitespace() || matches!(letter, '"' | '\'')) {
        return Err(format!("invalid stack name: {text:?}"));
    }
    Ok(text.to_owned())
}

/// Adds a label filter that selects the objects of `stack`.
pub fn with_stack(mut filters: Filters, stack: &str) -> Filters {
    filters.add("label", &format!("{NAMESPACE_LABEL}={stack}"));
    filters
}
