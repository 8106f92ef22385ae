//! Parses the time values of `--since` and `--until`.

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::ValueError;
use super::units;

/// Parses a Unix time in seconds, an RFC 3339 date or time, or a duration before `now`. A date or time without an
/// offset is interpreted in `zone`. Returns a Unix time in the API's format, `SECONDS[.FRACTION]`.
pub fn timestamp(text: &str, now: Timestamp, zone: &TimeZone) -> Result<String, ValueError> {
    let seconds = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    if seconds(whole) && seconds(part) && part.len() <= 9 {
        return Ok(text.to_owned());
    }
    let time = units::duration(text)
        .ok()
        .and_then(|nanos| now.checked_sub(SignedDuration::from_nanos(nanos)).ok())
        .or_else(|| text.parse::<Timestamp>().ok())
        .or_else(|| local(text.parse::<DateTime>().ok()?, zone))
        .or_else(|| {
            local(
                text.parse::<Date>()
                    .ok()?
                    .to_datetime(jiff::civil::Time::midnight()),
                zone,
            )
        });
    // The API has no times before 1970, and takes 0 for no limit.
    let earliest = Timestamp::UNIX_EPOCH + SignedDuration::from_nanos(1);
    match time.map(|it| it.max(earliest)) {
        Some(time) => Ok(format!("{}.{:09}", time.as_second(), time.subsec_nanosecond())),
        None => Err(ValueError::invalid(
            "time",
            text,
            "expected a relative time (10m), a date (2026-01-31), a timestamp \
             (2026-01-31T12:00:00Z) or a Unix time in seconds",
        )),
    }
}

fn local(time: DateTime, zone: &TimeZone) -> Option<Timestamp> {
    zone.to_timestamp(time).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_parser_accepts_unix_timestamps_and_durations_and_rfc3339_dates() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        for (text, wanted) in [
            ("1700000000", "1700000000"),
            ("1700000000.5", "1700000000.5"),
            ("10m", "1799999400.000000000"),
            ("1h30m", "1799994600.000000000"),
            ("2023-11-14T22:13:20Z", "1700000000.000000000"),
            ("2023-11-14T22:13:20.123456789Z", "1700000000.123456789"),
            ("2023-11-15T00:13:20", "1700000000.000000000"),
            ("2023-11-15", "1699999200.000000000"),
        ] {
            assert_eq!(timestamp(text, now, &zone), Ok(wanted.to_owned()), "{text}");
        }
        for text in ["", "soon", "1700000000.1234567890", "2023-13-01", "-5s"] {
            assert!(timestamp(text, now, &zone).is_err(), "{text}");
        }
    }

    #[test]
    fn time_before_1970_becomes_earliest_time() {
        for text in ["1960-01-01T00:00:00.5Z", "1970-01-01", "600000h"] {
            let parsed = timestamp(text, Timestamp::UNIX_EPOCH, &TimeZone::UTC);
            assert_eq!(parsed.unwrap(), "0.000000001");
        }
    }
}
