//! The status of a scheduled job, which is an extension to the Docker API. Times are in RFC 3339 format.

use serde::{Deserialize, Serialize};

use crate::human::human_duration;

/// The next run and the results of a scheduled job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScheduleStatus {
    /// The time of the next run. It is in the past while that run waits for the previous run.
    pub next_run: Option<String>,
    pub running: bool,
    /// The scheduled time of the latest run, unless a user has started that run.
    pub scheduled_for: Option<String>,
    /// The last run that has ended.
    pub last_run: Option<EndedRun>,
    /// Total number of failed runs.
    pub failures: u64,
    /// Total number of skipped runs.
    pub skips: u64,
    /// Number of skipped runs since a run last started on time.
    pub recent_skips: u64,
    /// The reason for the last skipped run.
    pub skip_reason: String,
}

/// The result of one run of a scheduled job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndedRun {
    pub iteration: u64,
    pub ended_at: String,
    /// The reason for the failure, or `None` if the run succeeded.
    pub error: Option<String>,
    pub cause: Option<super::task::TaskCause>,
    /// A task of the run that did not complete.
    #[serde(rename = "TaskID")]
    pub task_id: Option<String>,
}

impl ScheduleStatus {
    /// Returns the reason why the last run failed, if it did.
    pub fn error(&self) -> Option<&str> {
        self.last_run.as_ref()?.error.as_deref()
    }

    /// Describes the next run, such as `in 3 hours`. `now` is in seconds since the Unix epoch.
    pub fn describe_next(&self, now: i64) -> String {
        match self.next_run.as_deref().map(|at| second(at) - now) {
            None => "not scheduled".to_owned(),
            Some(..=0) => "due".to_owned(),
            Some(seconds) => format!("in {}", human_duration(seconds).to_lowercase()),
        }
    }

    /// Describes the latest runs, such as `failed 2 hours ago, 1 skipped`. `now` is in seconds since the Unix epoch.
    pub fn describe_last(&self, now: i64) -> String {
        let ended = self.last_run.as_ref().map(|run| {
            let result = if run.error.is_some() {
                "failed"
            } else {
                "succeeded"
            };
            format!(
                "{result} {} ago",
                human_duration(now - second(&run.ended_at)).to_lowercase()
            )
        });
        let skipped = (self.recent_skips > 0).then(|| format!("{} skipped", self.recent_skips));
        let running = self.running.then(|| "running now".to_owned());
        let parts: Vec<_> = [ended, skipped, running].into_iter().flatten().collect();
        if parts.is_empty() {
            "never".to_owned()
        } else {
            parts.join(", ")
        }
    }
}

fn second(time: &str) -> i64 {
    time.parse().map_or(0, jiff::Timestamp::as_second)
}
