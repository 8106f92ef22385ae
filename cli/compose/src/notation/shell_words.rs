//! Splits a command string (`--args`, `--entrypoint`, or `command` in a Compose file) into arguments, as Docker does.
//!
//! The quoting rules are those of a shell, except that a backslash inside double quotes escapes any character.
//! Variables and wildcards are not expanded.

use std::str::{Chars, FromStr};

use super::ValueError;
use crate::Dialect;

/// The arguments of a command, parsed from a string with shell quoting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShellWords(pub Vec<String>);

impl FromStr for ShellWords {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        Self::parse(text, Dialect::Swarm)
    }
}

impl ShellWords {
    /// Splits `text`. With Compose's meaning, `#` does not start a comment, and `\n` and `\t` are control characters.
    pub(crate) fn parse(text: &str, dialect: Dialect) -> Result<Self, ValueError> {
        split(text, dialect)
            .map(Self)
            .ok_or_else(|| ValueError::invalid("command", text, "a quote is not closed"))
    }
}

/// Splits `text` into arguments. Returns `None` if it ends inside a quote or after a backslash.
fn split(text: &str, dialect: Dialect) -> Option<Vec<String>> {
    let mut chars = text.chars();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    while let Some(ch) = chars.next() {
        match ch {
            ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
            '#' if word.is_none() && dialect == Dialect::Swarm => {
                chars.find(|ch| *ch == '\n');
            }
            '\'' | '"' => quoted(ch, dialect, &mut chars, word.get_or_insert_default())?,
            '\\' => word.get_or_insert_default().push(escaped(chars.next()?, dialect)),
            ch => word.get_or_insert_default().push(ch),
        }
    }
    words.extend(word);
    Some(words)
}

/// Appends the characters up to the closing `quote` to `word`. Returns `None` if the quote is not closed.
fn quoted(quote: char, dialect: Dialect, chars: &mut Chars<'_>, word: &mut String) -> Option<()> {
    loop {
        match chars.next()? {
            ch if ch == quote => return Some(()),
            '\\' if quote == '"' => word.push(escaped(chars.next()?, dialect)),
            ch => word.push(ch),
        }
    }
}

fn escaped(ch: char, dialect: Dialect) -> char {
    match (ch, dialect) {
        ('n', Dialect::Compose) => '\n',
        ('t', Dialect::Compose) => '\t',
        _ => ch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_word_parser_understands_quoting_escaping_and_comments() {
        let words = |text: &str| text.parse::<ShellWords>().map(|ShellWords(words)| words);
        assert_eq!(
            words(r#"--name "a b" 'c  d' e\ f"#).unwrap(),
            ["--name", "a b", "c  d", "e f"]
        );
        assert_eq!(words("").unwrap(), Vec::<String>::new());
        assert_eq!(
            words(r#"a"b"'c' "" "c\"d\." 'e\f'"#).unwrap(),
            ["abc", "", "c\"d.", "e\\f"]
        );
        assert_eq!(words("a#b # c\nd").unwrap(), ["a#b", "d"]);
        for text in ["a 'b", "a \"b", "a \"b\\", "a\\"] {
            assert!(
                words(text)
                    .unwrap_err()
                    .to_string()
                    .contains("a quote is not closed"),
                "{text}"
            );
        }
    }
}
