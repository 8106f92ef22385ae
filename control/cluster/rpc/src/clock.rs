//! The system clock, for callers of `mesh-core`, which never reads the time itself.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use mesh_model::time::{ClockReading, Timestamp};

/// Maximum time between reading the monotonic clock and reading the wall clock for one [`ClockReading`].
const MAX_READING_DURATION: Duration = Duration::from_millis(50);

/// Reads the wall clock and the monotonic clock together.
pub fn read() -> ClockReading {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    loop {
        let reading = ClockReading {
            monotonic: ORIGIN.elapsed(),
            wall: now(),
        };
        // Retry if the thread was preempted between the two reads, because the delay would look like a clock step.
        if ORIGIN.elapsed() <= reading.monotonic + MAX_READING_DURATION {
            return reading;
        }
    }
}

/// Returns the current wall-clock time. The clock can step in either direction, so timers must use [`Instant`] or a
/// [`SteadyClock`](mesh_model::time::SteadyClock) instead.
pub fn now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
