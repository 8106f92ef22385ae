//! The stop grace period: the time between a task's stop signal and SIGKILL.
//!
//! The deadline is persisted in the task's directory, so that a daemon restart does not extend it.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;
use crate::state_file::{missing_if_corrupt, read, write};

const DEADLINE_FILE: &str = "stop.json";

/// The stop grace period of one task.
#[derive(Debug, Default)]
pub struct GracePeriod(Mutex<Option<StopDeadline>>);

impl GracePeriod {
    /// Returns whether any daemon has sent the stop signal to the task in `dir`.
    pub fn has_begun(dir: &Path) -> bool {
        dir.join(DEADLINE_FILE).exists()
    }

    /// Starts a grace period of length `time`, unless one has already started. Returns the remaining time.
    ///
    /// `signal` must send the task's stop signal. It is called only when the period starts. Fails if `signal` fails or
    /// the deadline that is persisted in `dir` cannot be read. This call blocks.
    pub fn begin(
        &self,
        dir: &Path,
        time: Duration,
        signal: impl FnOnce() -> Result<(), RuntimeError>,
    ) -> Result<Duration, RuntimeError> {
        let path = dir.join(DEADLINE_FILE);
        let clock = |error| RuntimeError::io("read", "the system clock (CLOCK_BOOTTIME)")(error);
        let mut known = self.0.lock();
        if known.is_none() {
            *known = missing_if_corrupt(read(&path), "the stop grace period starts again")?;
        }
        if let Some(deadline) = &*known {
            return deadline.remaining().map_err(clock);
        }
        let deadline = StopDeadline::after(time).map_err(clock)?;
        signal()?;
        // If the deadline cannot be persisted, log the error instead of returning it. The stop signal has already been
        // sent, so the grace period must start anyway.
        if let Err(error) = write(&path, &deadline) {
            tracing::warn!(%error, "failed to persist the stop deadline; the grace period will start again if meshd restarts");
        }
        *known = Some(deadline);
        Ok(time)
    }
}

/// The time at which a stopping task is killed.
#[derive(Debug, Serialize, Deserialize)]
struct StopDeadline {
    /// The time at which the task is killed. It is measured from boot, with `CLOCK_BOOTTIME` (`clock_gettime(2)`).
    kill_at: Duration,
}

impl StopDeadline {
    fn after(time: Duration) -> io::Result<Self> {
        Ok(Self {
            kill_at: since_boot()?.saturating_add(time),
        })
    }

    fn remaining(&self) -> io::Result<Duration> {
        Ok(self.kill_at.saturating_sub(since_boot()?))
    }
}

fn since_boot() -> io::Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_BOOTTIME)?.into())
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    const TIME: Duration = Duration::from_mins(1);

    fn signalled_before() -> Result<(), RuntimeError> {
        panic!("the stop signal was sent twice")
    }

    #[test]
    fn stop_signal_is_not_repeated_even_if_grace_period_cannot_be_saved() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        for dir in [dir.path(), &missing] {
            let grace = GracePeriod::default();
            assert_eq!(grace.begin(dir, TIME, || Ok(())).unwrap(), TIME);
            assert!(grace.begin(dir, TIME, signalled_before).unwrap() < TIME);
        }
        let next_daemon = GracePeriod::default();
        assert!(next_daemon.begin(dir.path(), TIME, signalled_before).unwrap() < TIME);
    }

    #[test]
    fn grace_period_starts_again_if_saved_deadline_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("stop.json"), "{").unwrap();
        assert_eq!(
            GracePeriod::default().begin(dir.path(), TIME, || Ok(())).unwrap(),
            TIME
        );
    }

    #[test]
    fn grace_period_does_not_start_if_stop_signal_cannot_be_sent() {
        let (dir, grace) = (tempfile::tempdir().unwrap(), GracePeriod::default());
        let unsent = || Err(RuntimeError::io("signal", "a task")(Errno::EMFILE));
        assert!(grace.begin(dir.path(), TIME, unsent).is_err());
        assert_eq!(grace.begin(dir.path(), TIME, || Ok(())).unwrap(), TIME);
    }
}
