//! Parses durations in Go's syntax.

use std::time::Duration;

use crate::value::{ValueError, excerpt};

/// The supported duration units, with their length in nanoseconds. `ms` must precede `m`, because units are matched by
/// prefix.
const UNITS: [(&str, u64); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration in Go's syntax, such as `1m30s` or `1.5s`. Every number except a plain `0` needs a unit. Fails on
/// invalid syntax, a sign or overflow.
pub fn duration(text: &str) -> Result<Duration, ValueError> {
    let usage = "a number and a unit, such as 30s, 1m30s or 500ms";
    let refused = || ValueError::Malformed {
        text: excerpt(text),
        kind: "duration",
        usage,
    };
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let (mut rest, mut total) = (text, Duration::ZERO);
    while let Some((part, after)) = part(rest) {
        total = total.checked_add(part).ok_or_else(refused)?;
        rest = after;
    }
    if rest.is_empty() && !text.is_empty() {
        Ok(total)
    } else {
        Err(refused())
    }
}

/// Parses one number and its unit from the start of `text`, and returns the duration and the remaining text.
fn part(text: &str) -> Option<(Duration, &str)> {
    let number = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, rest) = text.split_at(number);
    let (unit, nanos) = UNITS.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let whole = if whole.is_empty() {
        0
    } else {
        whole.parse::<u64>().ok()?.checked_mul(nanos)?
    };
    // Ignore everything after the 13th fractional digit. Thirteen digits give nanosecond precision even if the unit is
    // hours.
    let digits = fraction.get(..fraction.len().min(13))?;
    let scale = 10_u128.pow(u32::try_from(digits.len()).ok()?);
    let numerator = if digits.is_empty() {
        0
    } else {
        digits.parse::<u128>().ok()?
    };
    let fraction = u64::try_from(numerator * u128::from(nanos) / scale).ok()?;
    Some((
        Duration::from_nanos(whole.checked_add(fraction)?),
        &rest[unit.len()..],
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed() {
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("30s", 30_000),
            ("1m30s", 90_000),
            ("500ms", 500),
            ("1.5s", 1500),
            (".5s", 500),
            ("2h", 7_200_000),
            ("1000us", 1),
            ("1000µs", 1),
            ("1000000ns", 1),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn error_for_invalid_duration_contains_truncated_input() {
        for text in [
            "",
            "10",
            "s",
            "-1s",
            "1x",
            "1s ",
            "1..5s",
            ".s",
            "1m30",
            "99999999999999999999h",
        ] {
            assert!(
                matches!(duration(text), Err(ValueError::Malformed { text: quoted, .. }) if quoted == text),
                "{text}"
            );
        }
        let error = duration(&"9".repeat(1000)).unwrap_err();
        assert!(matches!(error, ValueError::Malformed { text, .. } if text == "9".repeat(64)));
    }
}
