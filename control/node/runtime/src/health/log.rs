//! The most recent health check results of a task, which `docker inspect` shows as `State.Health`.

use std::collections::VecDeque;
use std::sync::Arc;

use mesh_model::time::Timestamp;
use parking_lot::Mutex;

use super::ProbeOutcome;

/// Maximum number of health check results that are kept for each task. Docker keeps the same number.
const RESULTS_MAX: usize = 5;

/// One completed health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthResult {
    /// The time at which the check started.
    pub start: Timestamp,
    /// The time at which the check ended.
    pub end: Timestamp,
    /// The exit status and output of the check.
    pub outcome: ProbeOutcome,
}

/// A snapshot of a [`HealthLog`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthHistory {
    /// Number of consecutive failures. Failures in the start period do not count unless a check has already passed.
    pub failing_streak: u32,
    /// The last five results, oldest first.
    pub results: VecDeque<HealthResult>,
}

/// The in-memory record of one task's health checks. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct HealthLog(Arc<Mutex<HealthHistory>>);

impl HealthLog {
    /// Appends a result, and drops the oldest result if the log is full.
    pub fn push(&self, result: HealthResult, failing_streak: u32) {
        let mut history = self.0.lock();
        if history.results.len() == RESULTS_MAX {
            history.results.pop_front();
        }
        history.results.push_back(result);
        history.failing_streak = failing_streak;
    }

    /// Returns a copy of the current contents.
    pub fn history(&self) -> HealthHistory {
        self.0.lock().clone()
    }
}
