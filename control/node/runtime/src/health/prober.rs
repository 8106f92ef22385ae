//! Runs a task's health checks in a loop, on the schedule of a [`HealthTracker`].
//!
//! Only changes are reported to the agent, so a task that keeps passing its checks causes no work for the agent.
//! [`crate::health`] describes how the agent handles a failure.

use std::sync::Arc;
use std::time::Duration;

use mesh_model::id::TaskId;
use mesh_model::object::Health;
use mesh_process::essential;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::error::{Origin, RuntimeError};
use crate::freezer::was_frozen_since;
use crate::health::health_tracker::HealthTracker;
use crate::health::log::{HealthLog, HealthResult};
use crate::health::{HealthCheck, ProbeOutcome};
use crate::native::clock::now;
use crate::runtime::Runtime;
use crate::starvation::Starvation;

/// Maximum delay before retrying a health check that could not run because of a problem on the node.
const NODE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Threshold for detecting a stalled node. If a failed health check overruns its timeout by more than this, the failure
/// is blamed on the node instead of the task.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// A handle to the health check loop of one task. Dropping it stops the loop.
#[derive(Debug)]
pub struct Prober(AbortHandle);

impl Drop for Prober {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Prober {
    /// Starts the health checks of a task. `age` is the time since the task started.
    ///
    /// Every result is appended to `log`. Whenever a report is due (see [`HealthTracker::next_report_in`]), `report` is
    /// called with the task's health and, if the last check failed, an error message.
    pub fn start(
        runtime: Arc<dyn Runtime>,
        task: TaskId,
        tracker: HealthTracker,
        age: Duration,
        starvation: Starvation,
        log: HealthLog,
        report: impl Fn(Health, Option<String>) + Send + Sync + 'static,
    ) -> Self {
        let probes = async move { run(&*runtime, task, tracker, age, &starvation, &log, report).await };
        Self(essential::spawn("health checks", probes).abort_handle())
    }
}

async fn run(
    runtime: &dyn Runtime,
    task: TaskId,
    mut tracker: HealthTracker,
    age: Duration,
    starvation: &Starvation,
    log: &HealthLog,
    report: impl Fn(Health, Option<String>),
) {
    let begun = Instant::now();
    let age = || age + begun.elapsed();
    // Tracks whether the previous health check's result was discarded because of a problem on the node.
    let mut last_discarded = false;
    loop {
        let (at, start) = (age(), now());
        // Pause while a backup has frozen the task, and discard the result of a check that the freeze interrupted.
        let started = std::time::Instant::now();
        let is_paused = || was_frozen_since(task, started);
        let probed = if is_paused() {
            None
        } else {
            Some(probe(runtime, task, tracker.check(), last_discarded).await)
        };
        let Some(probed) = probed.filter(|_| !is_paused()) else {
            tokio::time::sleep(NODE_RETRY_DELAY.min(tracker.check().interval)).await;
            continue;
        };
        let outcome = match probed {
            Probed::Task(outcome) => outcome,
            Probed::Ended => return,
            Probed::Node(error) => {
                if !last_discarded {
                    tracing::warn!(%task, error, "failed to run a health check; the task's health is unchanged");
                }
                last_discarded = true;
                tokio::time::sleep(NODE_RETRY_DELAY.min(tracker.check().interval)).await;
                continue;
            }
        };
        last_discarded = false;
        let end = now();
        if tracker.needs_excuse(&outcome) && starvation.excuse(task).is_none() {
            starvation.measure(runtime).await;
        }
        tracker.record(at, age(), &outcome, || starvation.excuse(task));
        log.push(HealthResult { start, end, outcome }, tracker.failing_streak());
        let next_probe = tracker.next_probe_in(age());
        let next_report = tracker.next_report_in(age());
        let next_report = next_report.filter(|wait| *wait <= next_probe.unwrap_or_default());
        if let Some(wait) = next_report {
            // Skip the sleep if `wait` is zero, because tokio would still wait for its timer's next tick.
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            let (health, output) = tracker.take_report(age());
            report(
                health,
                output.map(|output| format!("health check failed: {output}")),
            );
        }
        let Some(wait) = next_probe else { return };
        tokio::time::sleep(wait.saturating_sub(next_report.unwrap_or_default())).await;
    }
}

/// The result of an attempt to run a health check.
enum Probed {
    /// An outcome that affects the task's health status. Either the check ran, or a problem in the task kept it from
    /// starting, such as a missing command.
    Task(ProbeOutcome),
    /// The node could not run the check, or stalled while the check ran.
    Node(String),
    /// The task is no longer running. The runtime reports its exit to the agent.
    Ended,
}

/// Runs one health check.
///
/// A failure that arrives long after the timeout is discarded, because it suggests that the whole node stalled.
/// `last_discarded` is `true` if the previous result was discarded. In that case a late failure is kept and counts
/// against the task.
async fn probe(runtime: &dyn Runtime, task: TaskId, check: &HealthCheck, last_discarded: bool) -> Probed {
    let begun = Instant::now();
    match runtime.probe(&task, &check.probe, check.timeout).await {
        Ok(outcome)
            if !outcome.is_healthy()
                && !last_discarded
                && begun.elapsed() > check.timeout + STALL_THRESHOLD =>
        {
            Probed::Node(
                "the health check ended long after its timeout; the node may have stalled".to_owned(),
            )
        }
        Ok(outcome) => Probed::Task(outcome),
        Err(RuntimeError::NoSuchTask { .. } | RuntimeError::WrongState { .. }) => Probed::Ended,
        Err(error) if error.origin() == Origin::Node => Probed::Node(error.to_string()),
        Err(error) => Probed::Task(ProbeOutcome::unhealthy(error.to_string())),
    }
}
