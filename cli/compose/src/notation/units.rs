//! Parses and formats durations, and parses CPU counts and byte sizes.

use super::ValueError;

/// Parses a non-negative duration in Go's syntax (`1h2m3.5s`, `500ms`) into nanoseconds.
pub fn duration(text: &str) -> Result<i64, ValueError> {
    let invalid = || {
        ValueError::invalid(
            "duration",
            text,
            "expected a number with a unit, such as 10s, 1m30s or 500ms",
        )
    };
    let mut rest = text;
    let mut total: u128 = 0;
    if text == "0" {
        return Ok(0);
    }
    if text.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(invalid)?;
        let (number, after) = rest.split_at(digits);
        let letters = after
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(after.len());
        let (unit, after) = after.split_at(letters);
        let scale: u128 = match unit {
            "ns" => 1,
            "us" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return Err(invalid()),
        };
        total = decimal(number, scale)
            .and_then(|part| total.checked_add(part))
            .ok_or_else(invalid)?;
        rest = after;
    }
    i64::try_from(total).map_err(|_| invalid())
}

/// Formats a duration in nanoseconds like Go does: `5s`, `1m30s`, `1.5s`, `20ms`.
pub fn go_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();
    let fraction = |value: u64, unit: u64| {
        let rest = format!("{:09}", value % unit * (1_000_000_000 / unit));
        let rest = rest.trim_end_matches('0');
        if rest.is_empty() {
            String::new()
        } else {
            format!(".{rest}")
        }
    };
    let (hours, minutes) = (nanos / 3_600_000_000_000, nanos / 60_000_000_000 % 60);
    let seconds = nanos % 60_000_000_000;
    let body = match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}{}µs", nanos / 1_000, fraction(nanos, 1_000)),
        1_000_000..1_000_000_000 => format!("{}{}ms", nanos / 1_000_000, fraction(nanos, 1_000_000)),
        _ => {
            let tail = format!("{}{}s", seconds / 1_000_000_000, fraction(seconds, 1_000_000_000));
            match (hours, minutes) {
                (0, 0) => tail,
                (0, minutes) => format!("{minutes}m{tail}"),
                (hours, minutes) => format!("{hours}h{minutes}m{tail}"),
            }
        }
    };
    format!("{sign}{body}")
}

/// Parses a number of CPUs, such as `0.5`. Returns billionths of a CPU.
pub fn cpus(text: &str) -> Result<i64, ValueError> {
    decimal(text, 1_000_000_000)
        .and_then(|nanos| i64::try_from(nanos).ok())
        .ok_or_else(|| ValueError::invalid("number of CPUs", text, "expected a number, such as 0.5 or 2"))
}

/// Parses a size such as `64m`, `1.5g` or `512k` into bytes. Units are powers of 1024, and the default unit is bytes.
pub fn memory(text: &str) -> Result<i64, ValueError> {
    let lower = text.trim().to_ascii_lowercase();
    let number = lower
        .trim_end_matches(|c: char| c.is_ascii_alphabetic())
        .trim_end();
    let unit = lower[number.len()..].trim_start();
    let scale: Option<u128> = match unit {
        "" | "b" => Some(1),
        "k" | "kb" | "kib" => Some(1 << 10),
        "m" | "mb" | "mib" => Some(1 << 20),
        "g" | "gb" | "gib" => Some(1 << 30),
        "t" | "tb" | "tib" => Some(1 << 40),
        _ => None,
    };
    scale
        .and_then(|scale| decimal(number, scale))
        .and_then(|bytes| i64::try_from(bytes).ok())
        .ok_or_else(|| {
            ValueError::invalid("size", text, "expected a number with a unit, such as 64m or 1.5g")
        })
}

/// Parses a decimal `number` and multiplies it by `scale`, rounding down. Returns `None` for invalid input or on
/// overflow.
fn decimal(number: &str, scale: u128) -> Option<u128> {
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && part.is_empty() || part.len() > 18 {
        return None;
    }
    let digits = |text: &str| {
        if text.is_empty() {
            Some(0)
        } else {
            text.parse::<u128>().ok()
        }
    };
    let divisor = 10_u128.checked_pow(u32::try_from(part.len()).ok()?)?;
    let fraction = digits(part)?.checked_mul(scale)? / divisor;
    digits(whole)?.checked_mul(scale)?.checked_add(fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_in_go_syntax_are_parsed() {
        for (text, nanos) in [
            ("0", 0),
            ("5s", 5_000_000_000),
            ("1m30s", 90_000_000_000),
            ("1h2m3.5s", 3_723_500_000_000),
            ("500ms", 500_000_000),
            ("1.5h", 5_400_000_000_000),
            ("7us", 7_000),
            ("9ns", 9),
        ] {
            assert_eq!(duration(text), Ok(nanos), "{text}");
        }
        let overflowing = format!("{}ns1ns", u128::MAX);
        for text in [
            "",
            "5",
            "s",
            "5x",
            "-5s",
            "5s5",
            "1..5s",
            "99999999999999h",
            " 5s",
            &overflowing,
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_formatted_as_in_golang() {
        for (nanos, text) in [
            (0, "0s"),
            (5_000_000_000, "5s"),
            (1_500_000_000, "1.5s"),
            (90_000_000_000, "1m30s"),
            (7_776_000_000_000_000, "2160h0m0s"),
            (20_000_000, "20ms"),
            (1_500, "1.5µs"),
            (7, "7ns"),
            (-1_000_000_000, "-1s"),
        ] {
            assert_eq!(go_duration(nanos), text);
        }
    }

    #[test]
    fn decimal_number_of_cpus_is_converted_to_nano_cpus() {
        for (text, nanos) in [
            ("0.5", 500_000_000),
            ("2", 2_000_000_000),
            (".25", 250_000_000),
            ("0.000000001", 1),
        ] {
            assert_eq!(cpus(text), Ok(nanos), "{text}");
        }
        for text in ["", ".", "x", "-1", "1e3", "1.2.3"] {
            assert!(cpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn memory_size_is_parsed_with_binary_units() {
        for (text, bytes) in [
            ("64m", 64 << 20),
            ("1.5g", 3 << 29),
            ("512k", 512 << 10),
            ("10", 10),
            ("10b", 10),
            ("1GiB", 1 << 30),
            ("2 mb", 2 << 20),
        ] {
            assert_eq!(memory(text), Ok(bytes), "{text}");
        }
        for text in ["", "m", "64x", "-1m", "9999999999t"] {
            assert!(memory(text).is_err(), "{text}");
        }
    }
}
