//! Probes a task again and again: the clock and the runtime around [`HealthTracker`]. Only changes are reported, so
//! that thousands of good answers cost the agent nothing.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::id::TaskId;
use mesh_core::object::Health;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::error::{Origin, RuntimeError};
use crate::health::health_tracker::HealthTracker;
use crate::health::{HealthCheck, ProbeOutcome};
use crate::runtime::Runtime;

/// The longest wait after a probe that the node could not run.
const NODE_RETRY: Duration = Duration::from_secs(1);

/// A probe that ends this much after its timeout was held up by the node.
const STALL: Duration = Duration::from_secs(1);

/// Probes one task, until this is dropped.
#[derive(Debug)]
pub struct Prober(AbortHandle);

impl Drop for Prober {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Prober {
    /// Starts to probe a task that was started `age` ago and had this health when it was probed last.
    /// `report` gets each change, with what the probe said when it failed.
    pub fn start(
        runtime: Arc<dyn Runtime>,
        task: TaskId,
        check: HealthCheck,
        age: Duration,
        health: Health,
        report: impl Fn(Health, Option<String>) + Send + Sync + 'static,
    ) -> Self {
        let tracker = HealthTracker::new(check, health);
        let probes = async move { run(&*runtime, task, tracker, (age, health), report).await };
        Self(tokio::spawn(probes).abort_handle())
    }
}

async fn run(
    runtime: &dyn Runtime,
    task: TaskId,
    mut tracker: HealthTracker,
    (age, health): (Duration, Health),
    report: impl Fn(Health, Option<String>),
) {
    let (begun, mut reported) = (Instant::now(), (health, tracker.is_failing()));
    let age = || age + begun.elapsed();
    // Whether the last probe said nothing of the task.
    let mut excused = false;
    loop {
        let at = age();
        let outcome = match probe(runtime, task, tracker.check(), excused).await {
            Probed::Task(outcome) => outcome,
            Probed::Ended => return,
            Probed::Node(error) => {
                if !excused {
                    tracing::warn!(%task, error, "a task could not be probed; its health stays as it was");
                }
                excused = true;
                tokio::time::sleep(NODE_RETRY.min(tracker.check().interval)).await;
                continue;
            }
        };
        excused = false;
        let health = tracker.record(at, &outcome);
        let failing = tracker.is_failing();
        if reported != (health, failing) {
            reported = (health, failing);
            report(health, failing.then(|| format!("health check failed: {}", outcome.output)));
        }
        let Some(wait) = tracker.next_probe_in(age()) else { return };
        tokio::time::sleep(wait).await;
    }
}

/// Of whom a probe says something.
enum Probed {
    /// Of the task.
    Task(ProbeOutcome),
    /// Of the node, which could not ask.
    Node(String),
    /// Of nobody: the task does not run any more, which the runtime tells the agent.
    Ended,
}

/// Probes once. Whoever stands still for a while finds that time is up for everything that it waited for: a probe that
/// ends much later than it may is no failure of the task, unless the one before it was `excused` already.
async fn probe(runtime: &dyn Runtime, task: TaskId, check: &HealthCheck, excused: bool) -> Probed {
    let begun = Instant::now();
    match runtime.probe(&task, &check.probe, check.timeout).await {
        Ok(outcome) if !outcome.healthy && !excused && begun.elapsed() > check.timeout + STALL => {
            Probed::Node("this node stood still meanwhile".to_owned())
        }
        Ok(outcome) => Probed::Task(outcome),
        Err(RuntimeError::NoSuchTask { .. } | RuntimeError::WrongState { .. }) => Probed::Ended,
        Err(error) if error.origin() == Origin::Node => Probed::Node(error.to_string()),
        Err(error) => Probed::Task(ProbeOutcome::unhealthy(error.to_string())),
    }
}
