//! Base36 encoding of fixed-length byte strings, as Docker Swarm uses for IDs and join tokens.
//!
//! The bytes are treated as one big-endian number, written with the digits `0-9a-z` and padded with leading zeros.

use std::fmt;

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Number of digits converted per step. Six digits fit into 32 bits, so intermediate values fit into 64 bits.
const STEP: usize = 6;

/// Writes `bytes` as exactly `WIDTH` base36 digits. `WIDTH` must be large enough, or the leading digits are lost.
pub fn format<const WIDTH: usize, const N: usize>(bytes: [u8; N], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut rest = bytes;
    let mut text = [b'0'; WIDTH];
    for group in text.rchunks_mut(STEP) {
        let mut value = divide(&mut rest);
        for digit in group.iter_mut().rev() {
            *digit = DIGITS[usize::try_from(value % 36).unwrap_or(0)];
            value /= 36;
        }
    }
    f.pad(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
}

/// Divides a big-endian number in place by 36 to the power of [`STEP`], and returns the remainder.
fn divide(number: &mut [u8]) -> u64 {
    const DIVISOR: u64 = 36_u64.pow(6);
    let mut remainder = 0;
    for part in number.chunks_mut(4) {
        let value = part
            .iter()
            .fold(remainder, |value, byte| (value << 8) | u64::from(*byte));
        store(part, value / DIVISOR);
        remainder = value % DIVISOR;
    }
    remainder
}

/// Decodes `text` into `N` big-endian bytes. Returns `None` if a character is not a base36 digit or the number does not
/// fit.
pub fn parse<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut number = [0; N];
    for group in text.as_bytes().chunks(STEP) {
        let (mut factor, mut carry) = (1, 0);
        for character in group {
            (factor, carry) = (factor * 36, carry * 36 + digit(*character)?);
        }
        for part in number.rchunks_mut(4) {
            let value = part.iter().fold(0, |value, byte| (value << 8) | u64::from(*byte)) * factor + carry;
            store(part, value);
            carry = value >> (8 * part.len());
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

fn digit(character: u8) -> Option<u64> {
    match character {
        b'0'..=b'9' => Some(u64::from(character - b'0')),
        b'a'..=b'z' => Some(u64::from(character - b'a') + 10),
        _ => None,
    }
}

/// Writes the low bytes of `value` into `part` in big-endian order.
fn store(part: &mut [u8], value: u64) {
    for (byte, low) in part.iter_mut().rev().zip(value.to_le_bytes()) {
        *byte = low;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Written<const WIDTH: usize, const N: usize>([u8; N]);

    impl<const WIDTH: usize, const N: usize> fmt::Display for Written<WIDTH, N> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            format::<WIDTH, N>(self.0, f)
        }
    }

    #[test]
    fn bytes_are_unchanged_after_base36_encoding_and_decoding() {
        for bytes in [[0u8; 16], [255; 16], *b"0123456789abcdef"] {
            let text = Written::<25, 16>(bytes).to_string();
            assert_eq!(text.len(), 25);
            assert_eq!(parse::<16>(&text), Some(bytes));
        }
        assert_eq!(Written::<2, 1>([35]).to_string(), "0z");
        assert_eq!(Written::<2, 1>([36]).to_string(), "10");
    }

    #[test]
    fn base36_encoding_gives_same_digits_as_repeated_division_by_36() {
        for number in [
            1,
            36_u128.pow(6) - 1,
            36_u128.pow(6),
            36_u128.pow(12) + 35,
            u128::MAX / 7,
        ] {
            let (mut rest, mut text) = (number, String::new());
            for _ in 0..25 {
                text.insert(
                    0,
                    char::from_digit(u32::try_from(rest % 36).unwrap(), 36).unwrap(),
                );
                rest /= 36;
            }
            assert_eq!(Written::<25, 16>(number.to_be_bytes()).to_string(), text);
            assert_eq!(parse::<16>(&text), Some(number.to_be_bytes()));
            let [_, odd @ ..] = (number >> 8).to_be_bytes();
            assert_eq!(parse::<15>(&Written::<25, 15>(odd).to_string()), Some(odd));
        }
    }

    #[test]
    fn parse_rejects_invalid_digits_and_overflow() {
        assert_eq!(parse::<1>("73"), Some([255]));
        assert_eq!(parse::<1>("74"), None);
        assert_eq!(parse::<16>("A"), None);
        assert_eq!(parse::<16>("-"), None);
        assert_eq!(parse::<16>(&"z".repeat(25)), None);
    }
}
