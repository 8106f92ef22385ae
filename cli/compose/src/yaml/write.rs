//! Writes YAML with the same layout and quoting as the Docker CLI.

use serde_json::Value;

use super::scalar::{number_text, resolve};

/// A YAML value whose mapping keys are in output order.
#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    /// A string, number, boolean or null.
    Scalar(Value),
    List(Vec<Node>),
    Mapping(Vec<(String, Node)>),
}

/// Formats `node` as a YAML document.
pub fn write(node: &Node) -> String {
    let mut text = String::new();
    value(node, 0, &mut text);
    text
}

/// Appends `node` to `text` as YAML, including the final newline. The last line of `text` must already extend to column
/// `indent`, where the value starts.
fn value(node: &Node, indent: usize, text: &mut String) {
    let indent_item = |text: &mut String, at: usize| {
        if at > 0 {
            text.push_str(&" ".repeat(indent));
        }
    };
    match node {
        Node::Scalar(value) => {
            text.push_str(&scalar(value, indent));
            text.push('\n');
        }
        Node::List(items) if items.is_empty() => text.push_str("[]\n"),
        Node::Mapping(fields) if fields.is_empty() => text.push_str("{}\n"),
        Node::List(items) => {
            for (at, item) in items.iter().enumerate() {
                indent_item(text, at);
                text.push_str("- ");
                value(item, indent + 2, text);
            }
        }
        Node::Mapping(fields) => {
            for (at, (key, field)) in fields.iter().enumerate() {
                indent_item(text, at);
                text.push_str(&quoted(key));
                text.push(':');
                let is_block = match field {
                    Node::Scalar(_) => false,
                    Node::List(items) => !items.is_empty(),
                    Node::Mapping(fields) => !fields.is_empty(),
                };
                if is_block {
                    text.push('\n');
                    text.push_str(&" ".repeat(indent + 2));
                } else {
                    text.push(' ');
                }
                value(field, indent + 2, text);
            }
        }
    }
}

fn scalar(value: &Value, indent: usize) -> String {
    match value {
        Value::Number(number) => number_text(number),
        Value::String(text) => literal(text, indent).unwrap_or_else(|| quoted(text)),
        other => other.to_string(),
    }
}

/// Formats a string as a literal block scalar. Returns `None` if the string has no newline or starts with a newline.
/// Also returns `None` if a line ends with a space, or has an unprintable character other than a tab.
fn literal(text: &str, indent: usize) -> Option<String> {
    let is_representable = text.contains('\n')
        && !text.starts_with('\n')
        && !text.ends_with(' ')
        && !text.contains(" \n")
        && text
            .chars()
            .all(|ch| ch == '\t' || ch == '\n' || is_printable(ch));
    if !is_representable {
        return None;
    }
    let hint = if text.starts_with(' ') { "2" } else { "" };
    let (body, end) = match text.strip_suffix('\n') {
        None => (text, "-"),
        Some(body) if body.ends_with('\n') => (body, "+"),
        Some(body) => (body, ""),
    };
    let line = |line: &str| {
        if line.is_empty() {
            "\n".to_owned()
        } else {
            format!("\n{}{line}", " ".repeat(indent))
        }
    };
    Some(format!(
        "|{hint}{end}{}",
        body.split('\n').map(line).collect::<String>()
    ))
}

/// Formats a string on one line, quoting and escaping it if necessary.
fn quoted(text: &str) -> String {
    let is_plain_text = resolve(text).is_none() && !is_yaml_1_1_boolean(text) && !is_base_60(text);
    let fits_one_line = text.chars().all(|ch| is_printable(ch) && !is_break(ch));
    if !is_plain_text || !fits_one_line {
        format!("\"{}\"", text.chars().map(escaped).collect::<String>())
    } else if needs_quotes(text) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        text.to_owned()
    }
}

/// Returns whether `text` contains YAML syntax that makes it invalid as a plain scalar.
fn needs_quotes(text: &str) -> bool {
    let begins = text.starts_with(|first| "#,[]{}&*!|>'\"%@`".contains(first));
    let is_mark = |mark: &str| text == mark || text.starts_with(&format!("{mark} "));
    begins
        || ["-", "?", ":"].into_iter().any(is_mark)
        || text.starts_with("---")
        || text.starts_with("...")
        || text.starts_with(' ')
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
}

/// Returns whether `text` is a YAML 1.1 boolean such as `yes` or `off`, which some parsers still recognize.
fn is_yaml_1_1_boolean(text: &str) -> bool {
    ["y", "yes", "on", "n", "no", "off"].into_iter().any(|word| {
        let capital = word[..1].to_uppercase() + &word[1..];
        text == word || text == capital || text == word.to_uppercase()
    })
}

/// Returns whether `text` is a YAML 1.1 base-60 number, such as `12:30`.
fn is_base_60(text: &str) -> bool {
    let mut parts = text.strip_prefix(['-', '+']).unwrap_or(text).split(':');
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let begins = parts.next().is_some_and(is_digits);
    let mut parts = parts.peekable();
    begins
        && parts.peek().is_some()
        && parts.all(|part| is_digits(part) && part.parse::<u8>().is_ok_and(|part| part < 60))
}

/// Returns whether a character needs no escape sequence to be printed. As in Go's yaml.v3, characters above U+FFFF are
/// escaped.
fn is_printable(ch: char) -> bool {
    matches!(ch, ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' | '\u{ff00}'..='\u{fffd}')
}

fn is_break(ch: char) -> bool {
    matches!(ch, '\u{2028}' | '\u{2029}')
}

fn escaped(ch: char) -> String {
    match ch {
        '"' | '\\' => format!("\\{ch}"),
        '\t' => "\\t".to_owned(),
        '\n' => "\\n".to_owned(),
        '\r' => "\\r".to_owned(),
        ch if is_printable(ch) && !is_break(ch) => ch.to_string(),
        ch => match u32::from(ch) {
            code @ ..0x100 => format!("\\x{code:02X}"),
            code @ ..0x1_0000 => format!("\\u{code:04X}"),
            code => format!("\\U{code:08X}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml::parse;

    /// The expected values in this test were taken from the output of the Docker CLI.
    #[test]
    fn yaml_strings_have_same_quoting_as_in_docker_output() {
        for (text, written) in [
            ("", r#""""#),
            (" a", "' a'"),
            ("a: b", "'a: b'"),
            ("a #b", "'a #b'"),
            ("'a'", "'''a'''"),
            ("\"a\"", "'\"a\"'"),
            ("a\tb", r#""a\tb""#),
            ("- a", "'- a'"),
            ("-a", "-a"),
            ("-", "'-'"),
            ("a,b", "a,b"),
            ("a:", "'a:'"),
            ("a:b", "a:b"),
            (":a", ":a"),
            ("?a", "?a"),
            ("@a", "'@a'"),
            ("é", "é"),
            ("\u{1}", r#""\x01""#),
            ("😀", r#""\U0001F600""#),
            ("true", r#""true""#),
            ("yes", r#""yes""#),
            ("No", r#""No""#),
            ("nO", "nO"),
            ("1:2", r#""1:2""#),
            ("80:80", "80:80"),
            ("1e3", r#""1e3""#),
            ("2020-01-01", r#""2020-01-01""#),
            ("~", r#""~""#),
            ("1.2.3", "1.2.3"),
            ("a\\b", "a\\b"),
            ("---", "'---'"),
            ("a]", "a]"),
            ("a\r", r#""a\r""#),
        ] {
            assert_eq!(quoted(text), written);
            assert_eq!(
                parse(written, crate::Dialect::Swarm).unwrap().remove(0).value,
                text
            );
        }
    }

    fn node(value: Value) -> Node {
        match value {
            Value::Array(items) => Node::List(items.into_iter().map(node).collect()),
            Value::Object(fields) => Node::Mapping(
                fields
                    .into_iter()
                    .map(|(key, value)| (key, node(value)))
                    .collect(),
            ),
            scalar => Node::Scalar(scalar),
        }
    }

    #[test]
    fn document_round_trips_through_parse_and_write() {
        let text = "a: 1\nb:\n  - x\n  - c: |-\n      1\n\n      2\n    d: {}\n  - - 1\n    - []\n  - |2+\n     a\n\ne: |\n  x\n\
                    f: \"a \\nb\"\ng: null\n";
        assert_eq!(
            write(&node(parse(text, crate::Dialect::Swarm).unwrap().remove(0).value)),
            text
        );
    }
}
