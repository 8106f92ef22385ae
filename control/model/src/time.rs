//! Timestamps and clock readings. This crate never reads a clock, so callers pass the current time in.

use std::ops::{Add, Sub};
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A point in time, in nanoseconds since the Unix epoch. The range ends in the year 2554.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, Encode, Decode,
)]
#[cbor(transparent)]
pub struct Timestamp(#[n(0)] pub u64);

impl Timestamp {
    /// The Unix epoch, which also represents an unset time.
    pub const ZERO: Self = Self(0);

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the first multiple of `step` strictly after `self`. Rounding deadlines in this way makes timers fire
    /// together.
    #[must_use]
    pub fn next_multiple_of(self, step: Duration) -> Self {
        let step = u64::try_from(step.as_nanos()).unwrap_or(u64::MAX).max(1);
        Self((self.0 / step).saturating_add(1).saturating_mul(step))
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;
    fn sub(self, span: Duration) -> Self {
        Self(
            self.0
                .saturating_sub(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

/// Maximum difference between two clocks that the leader tolerates. A larger difference counts as clock skew or as a
/// step of the wall clock.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// A simultaneous reading of a machine's wall clock and monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The wall-clock time, which NTP or an operator can step in either direction.
    pub wall: Timestamp,
    /// The time elapsed since an arbitrary starting point. Setting the wall clock does not affect this value.
    pub monotonic: Duration,
}

/// A clock that starts at the wall-clock time and then advances with the monotonic clock. Its timestamps can be stored
/// and displayed like wall-clock times, but they do not jump when the wall clock is set.
#[derive(Debug, Clone, Copy)]
pub struct SteadyClock {
    start: ClockReading,
}

impl SteadyClock {
    /// Creates a clock that agrees with the wall clock at `start`.
    pub fn new(start: ClockReading) -> Self {
        Self { start }
    }

    /// Converts a reading of the machine's clocks to this clock's time. Only the monotonic part of `reading` is used.
    pub fn now(self, reading: ClockReading) -> Timestamp {
        self.start.wall + reading.monotonic.saturating_sub(self.start.monotonic)
    }

    /// Returns whether the wall clock has moved away from this clock by more than [`CLOCK_TOLERANCE`].
    pub fn has_wall_clock_stepped(self, reading: ClockReading) -> bool {
        Duration::from_nanos(self.now(reading).0.abs_diff(reading.wall.0)) > CLOCK_TOLERANCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_clock_detects_wall_clock_steps_without_following_them() {
        let (start, minute) = (Timestamp(1 << 60), Duration::from_mins(1));
        let clock = SteadyClock::new(ClockReading {
            wall: start,
            monotonic: minute,
        });
        let expected = start + minute;
        for (wall, stepped) in [
            (expected, false),
            (expected - CLOCK_TOLERANCE, false),
            (expected - minute * 10, true),
            (expected + minute * 10, true),
        ] {
            let reading = ClockReading {
                wall,
                monotonic: minute * 2,
            };
            assert_eq!(
                (clock.now(reading), clock.has_wall_clock_stepped(reading)),
                (expected, stepped)
            );
        }
    }

    #[test]
    fn timestamp_arithmetic_saturates() {
        let (early, late) = (Timestamp(5), Timestamp(9));
        assert_eq!(late.since(early), Duration::from_nanos(4));
        assert_eq!(early.since(late), Duration::ZERO);
        assert_eq!(early + Duration::from_nanos(4), late);
        assert_eq!(late - Duration::from_nanos(4), early);
        assert_eq!(early + Duration::MAX, Timestamp(u64::MAX));
        assert_eq!(early - Duration::MAX, Timestamp::ZERO);
        assert_eq!(
            (
                early.next_multiple_of(Duration::from_nanos(5)),
                late.next_multiple_of(Duration::from_nanos(5))
            ),
            (Timestamp(10), Timestamp(10))
        );
        assert_eq!(late.next_multiple_of(Duration::ZERO), Timestamp(10));
    }
}
