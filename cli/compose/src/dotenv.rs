//! Parses environment files in the syntax of the Compose Specification.
//!
//! Single quotes keep a value literally. Double quotes allow escape sequences. Variables are substituted unless a value
//! is in single quotes. A quoted value can span lines.

use crate::variables::{EXPANDED_BYTES_MAX, TemplateError, Variables, substitute};

/// An invalid line in an environment file. The error omits the line's text, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("line {line}: expected KEY=value")]
    Name { line: usize },
    #[error("line {line}: unterminated quote")]
    Quote { line: usize },
    #[error("line {line}: text follows the closing quote; put the whole value in one pair of quotes")]
    AfterQuote { line: usize },
    #[error("line {line}: {}", mesh_text::DAMAGED)]
    Encoding { line: usize },
    #[error("line {line}: {error}")]
    Variable { line: usize, error: TemplateError },
}

/// Parses an environment file. `environment` supplies the values of variables that the file refers to, and takes
/// precedence over the file's earlier lines. Those take precedence over the variables of `earlier` files.
///
/// Adds the number of each line that uses an unset variable to `unset_lines`.
pub fn parse(
    text: &str,
    environment: &Variables,
    earlier: &Variables,
    unset_lines: &mut Vec<usize>,
) -> Result<Variables, SyntaxError> {
    let (mut parsed, mut scope) = (Variables::new(), earlier.clone());
    scope.extend(environment.clone());
    let mut lines = text.lines().zip(1..);
    let mut bytes = 0;
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = line
            .split_once(['=', ':'])
            .map_or((line, None), |(name, value)| (name, Some(value)));
        let name = name.trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(SyntaxError::Name { line: number });
        }
        let Some(value) = value else {
            parsed.extend(
                environment
                    .get(name)
                    .map(|value| (name.to_owned(), value.clone())),
            );
            continue;
        };
        let template = match value.trim_start().split_at_checked(1) {
            Some((quote @ ("'" | "\""), first)) => {
                let mut template = String::new();
                let mut rest = unquote(quote == "'", first, &mut template);
                while rest.is_none() {
                    template.push('\n');
                    let (next, _) = lines.next().ok_or(SyntaxError::Quote { line: number })?;
                    rest = unquote(quote == "'", next, &mut template);
                }
                if rest
                    .map(str::trim_start)
                    .is_some_and(|it| !it.is_empty() && !it.starts_with('#'))
                {
                    return Err(SyntaxError::AfterQuote { line: number });
                }
                template
            }
            _ => value.split(" #").next().unwrap_or_default().trim().to_owned(),
        };
        if mesh_text::is_damaged(name) || mesh_text::is_damaged(&template) {
            return Err(SyntaxError::Encoding { line: number });
        }
        let mut unset = Vec::new();
        let value = substitute(&template, &scope, &mut unset)
            .map_err(|error| SyntaxError::Variable { line: number, error })?;
        bytes += value.len();
        if bytes > EXPANDED_BYTES_MAX {
            return Err(SyntaxError::Variable {
                line: number,
                error: TemplateError::TooLarge,
            });
        }
        unset_lines.extend((!unset.is_empty()).then_some(number));
        if !environment.contains_key(name) {
            scope.insert(name.to_owned(), value.clone());
        }
        parsed.insert(name.to_owned(), value);
    }
    Ok(parsed)
}

/// Appends one line of a quoted value to `value`, and returns the text after the closing quote if the line has one.
/// Escapes literal dollar signs as `$$` to protect them from variable substitution.
fn unquote<'a>(is_single: bool, line: &'a str, value: &mut String) -> Option<&'a str> {
    let quote = if is_single { '\'' } else { '"' };
    let mut letters = line.chars();
    loop {
        match letters.next()? {
            letter if letter == quote => return Some(letters.as_str()),
            '$' if is_single => value.push_str("$$"),
            '\\' if is_single && letters.as_str().starts_with(quote) => value.extend(letters.next()),
            '\\' if !is_single => match letters.next() {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some('t') => value.push('\t'),
                Some('$') => value.push_str("$$"),
                Some(letter @ ('"' | '\\')) => value.push(letter),
                other => value.extend(['\\'].into_iter().chain(other)),
            },
            letter => value.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, environment: &Variables) -> Result<Variables, String> {
        super::parse(text, environment, &Variables::new(), &mut Vec::new()).map_err(|error| error.to_string())
    }

    /// The examples come from the section on the `env_file` format of the Compose Specification.
    #[test]
    fn env_file_values_follow_compose_specification() {
        let environment = Variables::from([("OTHER".to_owned(), "o".to_owned())]);
        for (text, expected) in [
            ("VAR=VAL # comment", "VAL"),
            ("VAR=VAL# not a comment", "VAL# not a comment"),
            ("VAR=\"VAL # not a comment\"", "VAL # not a comment"),
            ("export VAR = \"VAL\" # comment", "VAL"),
            ("VAR: VAL", "VAL"),
            ("VAR='$OTHER'", "$OTHER"),
            (r"VAR='Let\'s go!'", "Let's go!"),
            (r#"VAR="{\"hello\": \"json\"}""#, r#"{"hello": "json"}"#),
            (r#"VAR="some\tvalue""#, "some\tvalue"),
            (r"VAR='some\tvalue'", r"some\tvalue"),
            ("A='x\ny'\nOTHER=ignored\nVAR=${A}${OTHER}", "x\nyo"),
        ] {
            assert_eq!(parse(text, &environment).unwrap()["VAR"], expected, "{text}");
        }
        assert_eq!(
            parse("\nA=\"secret", &environment),
            Err("line 2: unterminated quote".to_owned())
        );
    }
}
