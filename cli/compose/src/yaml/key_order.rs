//! The order in which Go's yaml.v3 writes the keys of a map.

use std::cmp::Ordering;

/// Compares two mapping keys as Go's yaml.v3 does. Runs of digits compare numerically. Letters sort after other
/// characters, except directly after a digit, where letters sort first.
pub fn key_order(one: &str, other: &str) -> Ordering {
    let (one, other): (Vec<char>, Vec<char>) = (one.chars().collect(), other.chars().collect());
    let Some(at) = one.iter().zip(&other).position(|(one, other)| one != other) else {
        return one.len().cmp(&other.len());
    };
    let (a, b) = (one[at], other[at]);
    let after_digit = at > 0 && one[at - 1].is_numeric();
    match (a.is_alphabetic(), b.is_alphabetic()) {
        (true, true) => a.cmp(&b),
        (true, false) if after_digit => Ordering::Less,
        (false, true) if after_digit => Ordering::Greater,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => number(&one, at).cmp(&number(&other, at)).then(a.cmp(&b)),
    }
}

/// Returns a numeric sort key for the run of digits that starts at `text[at]`. The key consists of the number of
/// significant digits, those digits, and the length of the run.
///
/// Leading zeros are significant only if `at` is in the middle of a number and follows a nonzero digit of that number.
fn number(text: &[char], at: usize) -> (usize, Vec<char>, usize) {
    let digits: Vec<char> = text[at..]
        .iter()
        .copied()
        .take_while(char::is_ascii_digit)
        .collect();
    let before = text[..at].iter().rev().take_while(|digit| digit.is_ascii_digit());
    let is_within = before.clone().any(|digit| *digit != '0');
    let zeros = if is_within {
        0
    } else {
        digits.iter().take_while(|digit| **digit == '0').count()
    };
    (digits.len() - zeros, digits[zeros..].to_vec(), digits.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that YAML mapping keys are sorted in the same order as in the Docker CLI's output.
    #[test]
    fn key_order_matches_go_yaml() {
        let expected = [
            "1", "2", "10", "Z", "a b", "a-b", "a.b", "a: b", "a_b", "a2", "a10", "aB", "ab", "true", "é",
        ];
        let mut keys = expected;
        keys.reverse();
        keys.sort_by(|one, other| key_order(one, other));
        assert_eq!(keys, expected);
    }
}
