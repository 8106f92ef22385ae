//! Variable interpolation: `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:?error}`, `${NAME:+replacement}`, and `$$`
//! for a literal dollar sign. Defaults and replacements can contain variables too.

use std::collections::BTreeMap;

/// Environment variables by name.
pub type Variables = BTreeMap<String, String>;

/// An error from variable interpolation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// A `${...}` expression is malformed.
    #[error("invalid interpolation format; write $$ for a literal dollar sign")]
    Syntax,
    #[error("variables are nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error(
        "the variables expand to more than {} MiB; check for variables that repeat each other",
        EXPANDED_BYTES_MAX >> 20
    )]
    TooLarge,
    /// A required variable has no value.
    #[error("required variable {name} is missing a value: {message}")]
    Missing {
        name: String,
        /// The `MESSAGE` in `${NAME:?MESSAGE}` or `${NAME?MESSAGE}`.
        message: String,
    },
}

/// Maximum size in bytes of an interpolated value, and of all values of an environment file. An API request has the
/// same limit.
pub const EXPANDED_BYTES_MAX: usize = 2 << 20;

/// Maximum nesting depth of `${...}` expressions.
const MAX_DEPTH: usize = 16;

/// Substitutes the variables in `text`. An unset variable without a default expands to an empty string, and its name is
/// added to `unset`.
pub fn substitute(
    text: &str,
    variables: &Variables,
    unset: &mut Vec<String>,
) -> Result<String, TemplateError> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        filled.push_str(before);
        let (expression, after) = match after.strip_prefix('{') {
            Some(inner) => split_expression(inner)?,
            None => split_name(after).unwrap_or(("", after.strip_prefix('$').unwrap_or(after))),
        };
        match expression {
            // A dollar sign is literal if it is doubled, or if no variable name follows.
            "" => filled.push('$'),
            _ => filled.push_str(&evaluate(expression, variables, unset)?),
        }
        if filled.len() > EXPANDED_BYTES_MAX {
            return Err(TemplateError::TooLarge);
        }
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}

/// Splits the text after `${` at the matching closing brace.
fn split_expression(text: &str) -> Result<(&str, &str), TemplateError> {
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        match letter {
            '{' if depth == MAX_DEPTH => return Err(TemplateError::TooDeep),
            '{' => depth += 1,
            '}' if at == 0 => break,
            '}' if depth == 0 => return Ok((&text[..at], &text[at + 1..])),
            '}' => depth -= 1,
            _ => {}
        }
    }
    Err(TemplateError::Syntax)
}

/// Evaluates `${expression}`. An operator with a colon, such as `:-`, treats an empty variable as unset.
fn evaluate(
    expression: &str,
    variables: &Variables,
    unset: &mut Vec<String>,
) -> Result<String, TemplateError> {
    let (name, operation) = split_name(expression)?;
    let value = variables.get(name).cloned();
    if operation.is_empty() {
        unset.extend(value.is_none().then(|| name.to_owned()));
        return Ok(value.unwrap_or_default());
    }
    let (value, operation) = match operation.strip_prefix(':') {
        Some(operation) => (value.filter(|value| !value.is_empty()), operation),
        None => (value, operation),
    };
    match (operation.split_at_checked(1), value) {
        (Some(("-" | "?", _)), Some(value)) => Ok(value),
        (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => substitute(text, variables, unset),
        (Some(("+", _)), None) => Ok(String::new()),
        (Some(("?", message)), None) => Err(TemplateError::Missing {
            name: name.to_owned(),
            message: message.to_owned(),
        }),
        _ => Err(TemplateError::Syntax),
    }
}

/// Splits `text` into a leading variable name and the rest. Fails if `text` does not start with a valid name.
fn split_name(text: &str) -> Result<(&str, &str), TemplateError> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let end = text.find(|letter| !is_part(letter)).unwrap_or(text.len());
    if end == 0 || text.starts_with(|first: char| first.is_ascii_digit()) {
        return Err(TemplateError::Syntax);
    }
    Ok(text.split_at(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<String, TemplateError> {
        let variables =
            [("SET", "set"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        substitute(text, &variables.into(), &mut Vec::new())
    }

    #[test]
    fn variables_and_their_defaults_are_expanded() {
        for (text, expected) in [
            ("plain", "plain"),
            ("$SET ${SET}x $SET$SET", "set setx setset"),
            ("$$SET $${SET}", "$SET ${SET}"),
            ("<$UNSET><${UNSET}>", "<><>"),
            (
                "${UNSET-d} ${UNSET:-d} ${EMPTY-d} ${EMPTY:-d} ${SET:-d}",
                "d d  d set",
            ),
            ("${UNSET:-a:-b} ${UNSET-x:?y} ${UNSET:-}", "a:-b x:?y "),
            ("${SET:?e} ${EMPTY?e}", "set "),
            ("${UNSET:-${EMPTY:-${SET}}}", "set"),
            ("<${SET:+x}${EMPTY:+y}${EMPTY+z}${UNSET+w}>", "<xz>"),
            ("$1 $- a $", "$1 $- a $"),
            // This crate treats the dash in `$SET-alpine` as plain text. Given the same input, the Docker CLI treats
            // the dash as the default-value operator.
            ("app:$SET-alpine ${SET:?is non-empty}", "app:set-alpine set"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn interpolation_fails_if_syntax_is_invalid_or_required_variable_is_missing() {
        for text in ["${", "${SET", "${1}", "${SET:}", "${SET }", "${}"] {
            assert_eq!(filled(text), Err(TemplateError::Syntax), "{text}");
        }
        let missing = |name: &str, message: &str| {
            Err(TemplateError::Missing {
                name: name.to_owned(),
                message: message.to_owned(),
            })
        };
        assert_eq!(
            filled("${UNSET:?must be non-empty}"),
            missing("UNSET", "must be non-empty")
        );
        assert_eq!(filled("${EMPTY:?}"), missing("EMPTY", ""));
        assert_eq!(filled("${UNSET?x}"), missing("UNSET", "x"));
    }
}
