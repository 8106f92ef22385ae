//! Natural sort order for names, as in Docker's lists: `n2` sorts before `n10`.

use std::cmp::Ordering;
use std::iter;

/// Compares two names in natural order. Runs of digits compare numerically and sort before other characters, which
/// compare by byte value.
pub fn natural_order(one: &str, other: &str) -> Ordering {
    tokens(one).cmp(tokens(other))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Token<'a> {
    /// A sequence of ASCII digits of any length. `length` and `digits` exclude leading zeros, so the derived `Ord`
    /// compares by numeric value. Of two equal numbers, the one with fewer leading `zeros` sorts first.
    Number {
        length: usize,
        digits: &'a [u8],
        zeros: usize,
    },
    /// A byte that is not an ASCII digit.
    Byte(u8),
}

fn tokens(text: &str) -> impl Iterator<Item = Token<'_>> {
    let mut rest = text.as_bytes();
    iter::from_fn(move || {
        let token;
        (token, rest) = first_token(rest)?;
        Some(token)
    })
}

fn first_token(text: &[u8]) -> Option<(Token<'_>, &[u8])> {
    let (&byte, remainder) = text.split_first()?;
    if !byte.is_ascii_digit() {
        return Some((Token::Byte(byte), remainder));
    }
    let end = text
        .iter()
        .position(|byte| !byte.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, remainder) = text.split_at(end);
    let zeros = number.iter().take_while(|digit| **digit == b'0').count();
    let digits = &number[zeros..];
    Some((
        Token::Number {
            length: digits.len(),
            digits,
            zeros,
        },
        remainder,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_within_names_are_sorted_by_value() {
        for ordered in [
            &["n1", "n2", "n10"][..],
            &["web", "web1", "web2", "web10", "web10a", "weba"],
            &["", "0", "00", "1", "01", "a"],
            &["key", "key.v2", "key.v9", "key.v10"],
            &["a2b1", "a2b3", "a10b2", "a-1"],
            &[
                "x99999999999999999999998",
                "x99999999999999999999999",
                "x100000000000000000000000",
            ],
        ] {
            let mut sorted = ordered.to_vec();
            sorted.reverse();
            sorted.sort_by(|one, other| natural_order(one, other));
            assert_eq!(sorted, ordered);
        }
        assert_eq!(natural_order("n10", "n10"), Ordering::Equal);
    }
}
