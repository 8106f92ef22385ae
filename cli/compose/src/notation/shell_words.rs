//! Commands in one text (`--args`, `--entrypoint`, `command` in compose files), split into words as docker does it: like a
//! shell, but a backslash within double quotes keeps whatever follows it, and is gone itself.

use std::str::{Chars, FromStr};

/// The words of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShellWords(pub Vec<String>);

impl FromStr for ShellWords {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        split(text).map(Self).ok_or_else(|| format!("invalid command {text:?}: a quote is not closed"))
    }
}

/// Splits a text; `None` when it ends within a quote or after a backslash.
fn split(text: &str) -> Option<Vec<String>> {
    let mut letters = text.chars();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    while let Some(letter) = letters.next() {
        match letter {
            ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
            '#' if word.is_none() => {
                letters.find(|letter| *letter == '\n');
            }
            '\'' | '"' => quoted(letter, &mut letters, word.get_or_insert_default())?,
            '\\' => word.get_or_insert_default().push(letters.next()?),
            letter => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    Some(words)
}

/// Adds what stands up to the closing `quote`.
fn quoted(quote: char, letters: &mut Chars<'_>, word: &mut String) -> Option<()> {
    loop {
        match letters.next()? {
            letter if letter == quote => return Some(()),
            '\\' if quote == '"' => word.push(letters.next()?),
            letter => word.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_words_together() {
        let words = |text: &str| text.parse::<ShellWords>().map(|ShellWords(words)| words);
        assert_eq!(words(r#"--name "a b" 'c  d' e\ f"#).unwrap(), ["--name", "a b", "c  d", "e f"]);
        assert_eq!(words("").unwrap(), Vec::<String>::new());
        assert_eq!(words(r#"a"b"'c' "" "c\"d\." 'e\f'"#).unwrap(), ["abc", "", "c\"d.", "e\\f"]);
        assert_eq!(words("a#b # c\nd").unwrap(), ["a#b", "d"]);
        for text in ["a 'b", "a \"b", "a \"b\\", "a\\"] {
            assert!(words(text).unwrap_err().contains("a quote is not closed"), "{text}");
        }
    }
}
