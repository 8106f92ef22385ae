//! Sanitising of untrusted text from nodes and clients before it is stored or displayed.

pub use mesh_labels::excerpt;

/// Maximum length of a stored status or error message, in bytes.
pub const MESSAGE_MAX: usize = 1024;

/// Truncates `text` to `max` bytes and replaces control characters with spaces, so that a node cannot inject line
/// breaks or escape sequences into a user's terminal.
pub fn sanitize_text(text: &mut String, max: usize) {
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max));
        text.shrink_to_fit();
    }
    if text.contains(is_terminal_control) {
        *text = text.replace(is_terminal_control, " ");
    }
}

/// Returns whether `character` is a control character, a Unicode line or paragraph separator, or a bidirectional
/// embedding, override or isolate character.
pub fn is_terminal_control(character: char) -> bool {
    let is_separator_or_bidi =
        |character| matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    character.is_control() || is_separator_or_bidi(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_text_is_truncated_and_has_no_control_characters() {
        for (input, kept) in [
            ("it is healthy", "it is healthy"),
            ("a\r\nb\tc", "a  b c"),
            ("\x1b[31mred\u{9b}0m", " [31mred 0m"),
            ("\u{202e}drawkcab", " drawkcab"),
            ("ééééééééééé", "éééééééé"),
            ("0123456789abcdefg", "0123456789abcdef"),
        ] {
            let mut text = input.to_owned();
            sanitize_text(&mut text, 16);
            assert_eq!(text, kept);
        }
    }
}
