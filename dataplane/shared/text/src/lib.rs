//! Decodes the text files that users write.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a file, in bytes.
pub const FILE_MAX: u64 = 16 << 20;

/// The reason for refusing a value that [is damaged](is_damaged).
pub const DAMAGED: &str = "a value has bytes that cannot be decoded; save the file as UTF-8";

/// Decodes UTF-8, or the encoding that a byte order mark selects. Undecodable bytes become U+FFFD.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Returns whether `value` has a part that [`decode`] could not decode, or the NUL bytes of UTF-16 without a mark.
/// Such a part does no harm in a comment.
pub fn is_damaged(value: &str) -> bool {
    value.contains([char::REPLACEMENT_CHARACTER, '\0'])
}

/// Reads all of `source`. Fails if it has more than [`FILE_MAX`] bytes.
pub fn read_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(FILE_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_MAX {
        let reason = format!("the file is larger than the limit of {} MiB", FILE_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Reads and [decodes](decode) `source`.
pub fn read(source: impl Read) -> io::Result<String> {
    Ok(decode(&read_bytes(source)?).into_owned())
}

/// Reads and [decodes](decode) the file at `path`.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<String> {
    read(File::open(path)?)
}

/// Returns `text`, of which every line is a value. Fails with the first line that [is damaged](is_damaged).
pub fn intact(text: String) -> io::Result<String> {
    match text.lines().position(is_damaged) {
        Some(index) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("line {}: {DAMAGED}", index + 1),
        )),
        None => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_select_the_encoding_and_are_dropped() {
        for bytes in [
            &b"\xc3\xa4"[..],
            b"\xef\xbb\xbf\xc3\xa4",
            b"\xff\xfe\xe4\0",
            b"\xfe\xff\0\xe4",
        ] {
            assert_eq!(read(bytes).unwrap(), "ä");
        }
        assert!(
            read(&b"a\n\xe4"[..])
                .and_then(intact)
                .unwrap_err()
                .to_string()
                .starts_with("line 2: ")
        );
        assert!(read(io::repeat(0)).unwrap_err().to_string().contains("16 MiB"));
    }
}
