//! Lets the watchdog notice a stuck packet loop in a helper whose other threads still run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The step counter of one loop. The count is odd during a step. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<AtomicU32>);

impl Progress {
    /// Runs one step of the loop. `work` must not wait for input, because the watchdog replaces a helper whose step
    /// takes several seconds.
    pub fn step<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let output = work();
        self.0.fetch_add(1, Ordering::Relaxed);
        output
    }

    /// Waits until the current step, if any, has finished.
    pub(super) async fn step_finished(&self) {
        let count = self.0.load(Ordering::Relaxed);
        while count % 2 == 1 && self.0.load(Ordering::Relaxed) == count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{REPLY_TIMEOUT, within};

    #[test]
    fn only_a_stuck_step_fails_the_watchdog_check() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let (runtime, progress) = (runtime.unwrap(), Progress::default());
        let passes = || {
            runtime
                .block_on(within(REPLY_TIMEOUT, progress.step_finished()))
                .is_ok()
        };
        assert_eq!([passes(), progress.step(passes), passes()], [true, false, true]);
    }
}
