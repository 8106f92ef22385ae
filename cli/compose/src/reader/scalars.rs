//! Reads the strings, numbers, booleans and commands in a Compose file.

use crate::yaml::number_text;
use serde_json::{Number, Value};

use super::{Reader, type_error, value_error};
use crate::ComposeError;
use crate::keys::Shape;
use crate::notation::ValueError;
use crate::notation::shell_words::ShellWords;
use crate::variables::substitute;

/// A function that checks whether a value has the expected type.
type Check = fn(&Value) -> bool;

/// A function that parses a string into a value of the expected type.
type Parse = fn(&str) -> Option<Value>;

impl Reader<'_> {
    /// Interpolates the variables in `text`, unless interpolation is disabled.
    fn substitute(&mut self, text: &str, path: &str) -> Result<String, ComposeError> {
        let Some(variables) = self.variables else {
            return Ok(text.to_owned());
        };
        let mut unset = Vec::new();
        let filled =
            substitute(text, variables, &mut unset).map_err(|error| value_error(path, error.to_string()))?;
        self.budget
            .spend(filled.len())
            .map_err(|error| value_error(path, error.to_string()))?;
        let warning = |name| value_error(path, format!("variable {name} is not set; using an empty string"));
        self.warnings.extend(unset.into_iter().map(warning));
        Ok(filled)
    }

    /// Reads a string, a number or a boolean as a string.
    pub(super) fn text(&mut self, value: &Value, path: &str) -> Result<String, ComposeError> {
        match value {
            Value::String(text) => self.substitute(text, path),
            Value::Number(number) => Ok(number_text(number)),
            Value::Bool(value) => Ok(value.to_string()),
            _ => Err(type_error(path, "string")),
        }
    }

    /// Interpolates every string in `value`, recursively.
    pub(super) fn any(&mut self, value: &Value, path: &str) -> Result<Value, ComposeError> {
        Ok(match value {
            Value::String(text) => self.substitute(text, path)?.into(),
            Value::Array(items) => items
                .iter()
                .map(|item| self.any(item, path))
                .collect::<Result<Vec<_>, _>>()?
                .into(),
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| {
                    let value = self.any(value, &super::child(path, name))?;
                    Ok((name.clone(), value))
                });
                Value::Object(fields.collect::<Result<_, ComposeError>>()?)
            }
            other => other.clone(),
        })
    }

    pub(super) fn one_of(
        &mut self,
        words: &[&str],
        value: &Value,
        path: &str,
    ) -> Result<Value, ComposeError> {
        let text = self.text(value, path)?;
        if words.contains(&text.as_str()) {
            return Ok(text.into());
        }
        let words: Vec<_> = words.iter().map(|word| format!("{word:?}")).collect();
        Err(value_error(
            path,
            format!("must be one of the following: {}", words.join(", ")),
        ))
    }

    /// Reads a boolean or a number, as specified by `shape`. A string such as `"3"` or `"${REPLICAS}"` is
    /// accepted if it expands to a valid value.
    pub(super) fn boolean_or_number(
        &mut self,
        shape: &Shape,
        value: &Value,
        path: &str,
    ) -> Result<Value, ComposeError> {
        let (expected, has_expected_type, parse): (_, Check, Parse) = match shape {
            Shape::Boolean => ("boolean", Value::is_boolean, boolean),
            Shape::External => ("boolean or mapping", Value::is_boolean, boolean),
            Shape::Mode => ("file mode", Value::is_u64, octal),
            Shape::Integer => ("whole number", |value| value.is_i64() || value.is_u64(), integer),
            _ => ("number", Value::is_number, number),
        };
        if has_expected_type(value) {
            return Ok(value.clone());
        }
        let text = value.as_str().ok_or_else(|| type_error(path, expected))?;
        let filled = self.substitute(text, path)?;
        parse(&filled).ok_or_else(|| value_error(path, format!("must be a {expected}, not {filled:?}")))
    }

    /// Reads a duration or size string and converts it with `parse`. `reason` is the error message if `parse` fails.
    pub(super) fn quantity(
        &mut self,
        value: &Value,
        path: &str,
        parse: fn(&str) -> Result<i64, ValueError>,
        reason: &str,
    ) -> Result<Value, ComposeError> {
        parse(&self.text(value, path)?)
            .map(Value::from)
            .map_err(|_| value_error(path, reason))
    }

    pub(super) fn command(
        &mut self,
        shape: &Shape,
        value: &Value,
        path: &str,
    ) -> Result<Value, ComposeError> {
        match (shape, value) {
            (_, Value::Array(_)) => self.strings(value, path).map(Value::from),
            (Shape::Test, _) => Ok(vec!["CMD-SHELL".to_owned(), self.text(value, path)?].into()),
            _ => {
                let ShellWords(words) = ShellWords::parse(&self.text(value, path)?, self.dialect)
                    .map_err(|error: ValueError| value_error(path, error.to_string()))?;
                Ok(words.into())
            }
        }
    }
}

fn boolean(text: &str) -> Option<Value> {
    match text.to_lowercase().as_str() {
        "y" | "yes" | "true" | "on" => Some(true.into()),
        "n" | "no" | "false" | "off" => Some(false.into()),
        _ => None,
    }
}

fn octal(text: &str) -> Option<Value> {
    u32::from_str_radix(text.trim_start_matches("0o"), 8)
        .ok()
        .map(Value::from)
}

fn integer(text: &str) -> Option<Value> {
    text.parse::<i64>().ok().map(Value::from)
}

fn number(text: &str) -> Option<Value> {
    integer(text).or_else(|| text.parse().ok().and_then(Number::from_f64).map(Value::Number))
}
