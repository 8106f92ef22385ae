//! The `Retry-After` header of HTTP responses.

use std::time::{Duration, SystemTime};

/// Returns the delay that the value of a `Retry-After` header requests, or `None` if the value is malformed.
///
/// The value is a number of seconds or an HTTP date (RFC 9110, section 10.2.3). A date in the past gives a delay of zero.
/// The server chooses the delay, so the caller must limit it before adding it to an instant.
pub fn retry_after(value: &str, now: SystemTime) -> Option<Duration> {
    let value = value.trim();
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(value.parse().unwrap_or(u64::MAX)));
    }
    let date = httpdate::parse_http_date(value).ok()?;
    Some(date.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay in seconds at 08:49:00 UTC on 6 November 1994.
    fn seconds(value: &str) -> Option<u64> {
        let now = SystemTime::UNIX_EPOCH + Duration::from_mins(13_068_529);
        retry_after(value, now).map(|delay| delay.as_secs())
    }

    #[test]
    fn number_counts_seconds() {
        assert_eq!(seconds("0"), Some(0));
        assert_eq!(seconds(" 120 "), Some(120));
        assert_eq!(seconds("99999999999999999999999"), Some(u64::MAX));
    }

    #[test]
    fn all_three_date_formats_are_parsed() {
        assert_eq!(seconds("Sun, 06 Nov 1994 08:49:37 GMT"), Some(37));
        assert_eq!(seconds("Sunday, 06-Nov-94 08:49:37 GMT"), Some(37));
        assert_eq!(seconds("Sun Nov  6 08:49:37 1994"), Some(37));
    }

    #[test]
    fn past_date_gives_no_delay() {
        assert_eq!(seconds("Sat, 05 Nov 1994 08:49:37 GMT"), Some(0));
    }

    #[test]
    fn malformed_value_is_ignored() {
        for value in ["", "-1", "+1", "1.5", "soon"] {
            assert_eq!(seconds(value), None, "{value}");
        }
    }
}
