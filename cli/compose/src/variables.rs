//! Variables in texts: `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:?error}`, and `$$` for a dollar sign.

use std::collections::BTreeMap;

/// Environment variables by name.
pub type Variables = BTreeMap<String, String>;

/// Why variables of a text cannot be filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplateError {
    /// A dollar sign stands before something that is no name.
    Syntax,
    /// A variable that must have a value has none.
    Missing {
        /// The variable.
        name: String,
        /// What the file says about it.
        message: String,
    },
}

/// Fills in the variables of a text. One that is not set is empty.
pub fn substitute(text: &str, variables: &Variables) -> Result<String, TemplateError> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('$') {
        filled.push_str(before);
        if let Some(behind) = behind.strip_prefix('$') {
            filled.push('$');
            rest = behind;
        } else if let Some(behind) = behind.strip_prefix('{') {
            let (expression, behind) = behind.split_once('}').ok_or(TemplateError::Syntax)?;
            filled.push_str(value(expression, variables)?);
            rest = behind;
        } else {
            let (name, behind) = split_name(behind)?;
            filled.push_str(variables.get(name).map_or("", String::as_str));
            rest = behind;
        }
    }
    filled.push_str(rest);
    Ok(filled)
}

/// What stands for `${expression}`. With a colon an empty variable counts as one that is not set.
fn value<'a>(expression: &'a str, variables: &'a Variables) -> Result<&'a str, TemplateError> {
    let (name, operation) = split_name(expression)?;
    let value = variables.get(name).map(String::as_str);
    let (value, operation) = match operation.strip_prefix(':') {
        Some(operation) => (value.filter(|value| !value.is_empty()), operation),
        None => (value, operation),
    };
    if let Some(default) = operation.strip_prefix('-') {
        return Ok(value.unwrap_or(default));
    }
    if let Some(message) = operation.strip_prefix('?') {
        let missing = || TemplateError::Missing { name: name.to_owned(), message: message.to_owned() };
        return value.ok_or_else(missing);
    }
    if expression == name { Ok(value.unwrap_or_default()) } else { Err(TemplateError::Syntax) }
}

/// Splits a text behind the name that it begins with.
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
        substitute(text, &variables.into())
    }

    #[test]
    fn variables_are_filled_in() {
        for (text, expected) in [
            ("plain", "plain"),
            ("$SET ${SET}x $SET$SET", "set setx setset"),
            ("$$SET $${SET}", "$SET ${SET}"),
            ("<$UNSET><${UNSET}>", "<><>"),
            ("${UNSET-d} ${UNSET:-d} ${EMPTY-d} ${EMPTY:-d} ${SET:-d}", "d d  d set"),
            ("${UNSET:-a:-b} ${UNSET-x:?y} ${UNSET:-}", "a:-b x:?y "),
            ("${SET:?e} ${EMPTY?e}", "set "),
            ("${UNSET:-${SET}}", "${SET}"),
            // Docker's client takes the dash for a default here.
            ("app:$SET-alpine ${SET:?is non-empty}", "app:set-alpine set"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn what_is_no_variable_or_must_be_set_is_refused() {
        for text in ["a $", "${", "${SET", "${1}", "$1", "${SET:+x}", "${SET }", "${}", "$-"] {
            assert_eq!(filled(text), Err(TemplateError::Syntax), "{text}");
        }
        let missing = |name: &str, message: &str| {
            Err(TemplateError::Missing { name: name.to_owned(), message: message.to_owned() })
        };
        assert_eq!(filled("${UNSET:?must be non-empty}"), missing("UNSET", "must be non-empty"));
        assert_eq!(filled("${EMPTY:?}"), missing("EMPTY", ""));
        assert_eq!(filled("${UNSET?x}"), missing("UNSET", "x"));
    }
}
