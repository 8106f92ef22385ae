//! Resolves the type of plain (unquoted) YAML scalars and formats numbers.

use jiff::Timestamp;
use jiff::civil::Date;
use serde_json::{Number, Value};

/// Resolves an unquoted scalar to null, a boolean, a number or a normalized timestamp. Returns `None` for an ordinary
/// string.
pub fn resolve(text: &str) -> Option<Value> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Some(Value::Null),
        "true" | "True" | "TRUE" => return Some(Value::Bool(true)),
        "false" | "False" | "FALSE" => return Some(Value::Bool(false)),
        // JSON cannot represent infinity or NaN, so these become strings.
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => return Some("+Inf".into()),
        "-.inf" | "-.Inf" | "-.INF" => return Some("-Inf".into()),
        ".nan" | ".NaN" | ".NAN" => return Some("NaN".into()),
        _ => {}
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-' | '.')) {
        return None;
    }
    if let Some(time) = time(text) {
        return Some(Value::String(time));
    }
    let plain = text.replace('_', "");
    integer(&plain)
        .or_else(|| is_decimal(&plain).then(|| plain.parse().ok().and_then(Number::from_f64))?)
        .map(Value::Number)
}

/// Parses an integer. The prefix `0x`, `0o`, `0b` or `0` selects the base.
fn integer(text: &str) -> Option<Number> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let prefix = digits.get(..2).unwrap_or_default().to_ascii_lowercase();
    let (digits, base) = match prefix.as_str() {
        "0x" => (&digits[2..], 16),
        "0o" => (&digits[2..], 8),
        "0b" => (&digits[2..], 2),
        _ if digits.len() > 1 && digits.starts_with('0') => (&digits[1..], 8),
        _ => (digits, 10),
    };
    if !digits.starts_with(|first: char| first.is_ascii_hexdigit()) {
        return None;
    }
    let size = u64::from_str_radix(digits, base).ok()?;
    if negative {
        0_i64.checked_sub_unsigned(size).map(Number::from)
    } else {
        Some(Number::from(size))
    }
}

/// Returns whether `text` is a decimal number, such as `1.5`, `.5`, `1.` or `-1e+3`.
fn is_decimal(text: &str) -> bool {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, part) = unsigned(number).split_once('.').unwrap_or((unsigned(number), ""));
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number(&format!("{whole}{part}")) && is_number(unsigned(exponent))
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['-', '+']).unwrap_or(text)
}

/// Parses a date or a UTC timestamp and formats it like Go's `time.Time.String`.
fn time(text: &str) -> Option<String> {
    if text.find('-') != Some(4) {
        return None;
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return text
            .ends_with(['Z', 'z'])
            .then(|| format!("{} +0000 UTC", time.strftime("%Y-%m-%d %H:%M:%S%.f")));
    }
    let mut parts = text.split('-').map(str::parse::<i16>);
    let (year, month, day) = (parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?);
    let date = Date::new(year, i8::try_from(month).ok()?, i8::try_from(day).ok()?).ok()?;
    parts
        .next()
        .is_none()
        .then(|| format!("{date} 00:00:00 +0000 UTC"))
}

/// Formats a number like Go does: `5`, `1.1`, `1e+06`.
pub fn number_text(number: &Number) -> String {
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else {
        return number.to_string();
    };
    let scientific = format!("{float:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
        _ => float.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from the Docker CLI, which was given each scalar as a value in the `environment`
    /// section of a Compose file.
    #[test]
    fn plain_scalars_resolve_like_go_yaml() {
        for (text, written) in [
            ("1.0", "1"),
            ("1.10", "1.1"),
            ("1e3", "1000"),
            ("0x10", "16"),
            ("0o17", "15"),
            ("017", "15"),
            ("08", "8"),
            ("1_000", "1000"),
            ("123456789012345678901", "1.2345678901234568e+20"),
            ("9223372036854775808", "9223372036854775808"),
            ("1000000.0", "1e+06"),
            ("100000.0", "100000"),
            (".5", "0.5"),
            ("1.", "1"),
            ("0.0001", "0.0001"),
            ("0.00001", "1e-05"),
            ("12345678.9", "1.23456789e+07"),
            ("-0.0", "-0"),
            ("-0x10", "-16"),
            ("+5", "5"),
            ("0b11", "3"),
        ] {
            let Some(Value::Number(number)) = resolve(text) else {
                panic!("{text} should resolve to a number")
            };
            assert_eq!(number_text(&number), written, "{text}");
        }
        for (text, value) in [
            ("", Value::Null),
            ("~", Value::Null),
            ("True", Value::Bool(true)),
            ("2020-01-02", "2020-01-02 00:00:00 +0000 UTC".into()),
            ("2020-01-02T10:00:00.5Z", "2020-01-02 10:00:00.5 +0000 UTC".into()),
        ] {
            assert_eq!(resolve(text), Some(value), "{text}");
        }
        for text in [
            "yes",
            "on",
            "12:30",
            "1.2.3",
            "0x",
            "-",
            "...",
            "1e",
            "10.0.0.1/8",
            "2020-13-01",
            "a",
            "é",
        ] {
            assert_eq!(resolve(text), None, "{text}");
        }
    }
}
