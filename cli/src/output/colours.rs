//! Removes everything from a task's log that controls a terminal, except for colours.

use std::sync::LazyLock;

use regex_lite::Regex;

/// The control functions of ECMA-48. The group matches those that select colours and styles.
const CONTROLS: [&str; 5] = [
    r"(\x1b\[[0-9;:]*m)",
    r"\x1b\[[0-?]*[ -/]*[@-~]",
    r"\x1b[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)?",
    r"\x1b[ -/]*[0-~]",
    r"[\x00-\x08\x0b-\x1f\x7f-\u{9f}]",
];

static CONTROL: LazyLock<Result<Regex, regex_lite::Error>> =
    LazyLock::new(|| Regex::new(&CONTROLS.join("|")));

/// Returns `line` without control functions other than colours, tabs and newlines. Its colours end with it, so that they
/// cannot hide the next line's task.
pub fn only_colours(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line);
    let body = text.strip_suffix('\n').unwrap_or(&text);
    let kept = match &*CONTROL {
        Ok(control) if body.contains(char::is_control) => control.replace_all(body, "$1"),
        _ => body.replace(char::is_control, " ").into(),
    };
    let reset = if kept.contains('\x1b') { "\x1b[0m" } else { "" };
    format!("{kept}{reset}{}", &text[body.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_its_colours_and_loses_other_controls() {
        for (line, expected) in [
            ("plain\ttext\r\n", "plain\ttext\n"),
            ("\x1b[1;31mred\n", "\x1b[1;31mred\x1b[0m\n"),
            ("\x1b]0;title\x07a\rb\x1b[2J\x1b[?25l\x1bc\u{9b}\x1b", "ab"),
        ] {
            assert_eq!(only_colours(line.as_bytes()), expected);
        }
    }
}
