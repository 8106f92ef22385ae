//! Health checks of tasks: their configuration, execution and evaluation.
//!
//! # From a failed health check to the agent
//!
//! 1. [`prober`] runs each check through [`crate::Runtime::probe`].
//! 2. [`health_tracker`] counts consecutive failures. One failure makes a healthy task `Failing`, and `retries`
//!    failures make it `Unhealthy`. A timeout does not count while [`crate::starvation`] excuses the task.
//! 3. The prober passes each change to a callback, which sends `Event::Health` to the agent
//!    (`control/node/agent/src/agent.rs`).
//! 4. The agent removes a failing task from its load balancers and reports the health to the leader. It stops an
//!    unhealthy task (`serves` and `next` in `control/node/agent/src/tasks/state_machine.rs`).
//! 5. The leader replaces the stopped task (`restart` in `control/core/src/leader/orchestrate/restart.rs`).
//!
//! `control/core/src/leader/dispatch.rs` describes how the failure reaches the load balancers of the other nodes.

pub mod health_tracker;
pub mod http;
pub mod log;
pub mod prober;

use std::fmt;
use std::time::Duration;

use mesh_model::port::Port;
use mesh_model::spec::{HealthConfig, HealthTest};
use serde::{Deserialize, Serialize};

/// Default interval between health checks. The default interval, timeout, start period and number of retries are the
/// same as in Docker.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const START_PERIOD: Duration = Duration::ZERO;
/// Docker waits five seconds, but here connections may be waiting for the task.
const START_INTERVAL: Duration = Duration::from_secs(1);
const RETRIES: u32 = 3;

/// Minimum health check interval that an image can set, so that an image cannot overload the node. A service's spec can
/// set a shorter interval.
const IMAGE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The test that a health check performs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Probe {
    /// A program and its arguments, run in the task. Exit status 0 means healthy.
    Exec(Vec<String>),
    /// A command line that is run with `/bin/sh -c` in the task.
    Shell(String),
    /// An HTTP GET request to 127.0.0.1 in the task's network namespace. A status from 200 to 399 means healthy.
    Http {
        port: Port,
        /// Request path, starting with `/`.
        path: String,
    },
}

impl Probe {
    /// Returns the program and arguments to run, or `None` for an HTTP check.
    pub fn command(&self) -> Option<Vec<String>> {
        match self {
            Self::Exec(line) => Some(line.clone()),
            Self::Shell(line) => Some(["/bin/sh", "-c", line].map(str::to_owned).to_vec()),
            Self::Http { .. } => None,
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exec(line) => f.write_str(&line.join(" ")),
            Self::Shell(line) => f.write_str(line),
            Self::Http { port, path } => write!(f, "GET http://127.0.0.1:{port}{path}"),
        }
    }
}

/// A task's health check, with all defaults applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The test to perform.
    pub probe: Probe,
    /// Time from the end of one check to the start of the next.
    pub interval: Duration,
    /// Time after which a running check counts as failed.
    pub timeout: Duration,
    /// Grace period after the task starts. Failed checks do not count during this period, unless a check has already
    /// passed.
    pub start_period: Duration,
    /// Interval between checks until the first success.
    pub start_interval: Duration,
    /// Number of consecutive failures that make the task unhealthy.
    pub retries: u32,
}

impl HealthCheck {
    /// Combines the health check settings of the spec, the image and Docker's defaults, in that order of precedence.
    /// Returns `None` if the task has no health check.
    pub fn resolve(spec: &HealthConfig, image: &HealthConfig) -> Option<Self> {
        let test = if spec.test == HealthTest::Inherit {
            &image.test
        } else {
            &spec.test
        };
        let probe = match test {
            HealthTest::Inherit | HealthTest::Disabled => return None,
            HealthTest::Exec(line) => Probe::Exec(line.clone()),
            HealthTest::Shell(line) => Probe::Shell(line.clone()),
            HealthTest::Http { port, path } => Probe::Http {
                port: *port,
                path: path.clone(),
            },
        };
        let of_image = |interval: Option<Duration>| interval.map(|interval| interval.max(IMAGE_INTERVAL_MIN));
        Some(Self {
            probe,
            interval: spec.interval.or(of_image(image.interval)).unwrap_or(INTERVAL),
            timeout: spec.timeout.or(image.timeout).unwrap_or(TIMEOUT),
            start_period: spec.start_period.or(image.start_period).unwrap_or(START_PERIOD),
            start_interval: spec
                .start_interval
                .or(of_image(image.start_interval))
                .unwrap_or(START_INTERVAL),
            retries: spec.retries.or(image.retries).unwrap_or(RETRIES),
        })
    }

    /// Extends the start period to at least `grace`, without making the checks less frequent.
    #[must_use]
    pub fn with_start_grace(self, grace: Option<Duration>) -> Self {
        let Some(start_period) = grace.filter(|grace| *grace > self.start_period) else {
            return self;
        };
        Self {
            start_period,
            start_interval: self.start_interval.min(self.interval),
            ..self
        }
    }
}

/// The ways in which a health check can end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The task has reported a failure, or the check could not start in the task.
    Failed,
    /// The check has exceeded its timeout.
    TimedOut,
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeOutcome {
    pub verdict: Verdict,
    /// The check's output on a single line, or its exit status if there was no output.
    pub output: String,
    /// The command's exit status, or -1 if the check timed out or could not run. An HTTP check reports 0 for success
    /// and 1 for any other response or a connection error.
    pub exit_code: i32,
    /// The check's output with its original whitespace, for `docker inspect`. Long output is truncated.
    pub raw_output: String,
}

impl ProbeOutcome {
    /// Returns the outcome of a command that wrote `raw_output` and exited.
    pub fn exited(exit_code: i32, raw_output: String) -> Self {
        let line = raw_output.split_whitespace().collect::<Vec<_>>().join(" ");
        let output = if line.is_empty() {
            format!("exit status {exit_code}")
        } else {
            line
        };
        Self {
            verdict: if exit_code == 0 {
                Verdict::Passed
            } else {
                Verdict::Failed
            },
            output,
            exit_code,
            raw_output,
        }
    }

    /// Returns the outcome of a check that failed without an exit status.
    pub fn unhealthy(output: String) -> Self {
        Self::exited(-1, output)
    }

    /// Returns the failure for a check that exceeded `limit`, with Docker's message.
    pub fn timed_out(limit: Duration) -> Self {
        Self {
            verdict: Verdict::TimedOut,
            ..Self::unhealthy(format!("Health check exceeded timeout ({limit:?})"))
        }
    }

    /// Returns whether the check has passed.
    pub fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(test: HealthTest) -> HealthConfig {
        HealthConfig {
            test,
            ..HealthConfig::default()
        }
    }

    fn exec(word: &str) -> HealthTest {
        HealthTest::Exec(vec![word.to_owned()])
    }

    #[test]
    fn health_check_defaults_are_taken_from_image_and_then_from_docker() {
        let spec = HealthConfig {
            retries: Some(7),
            ..HealthConfig::default()
        };
        let image = HealthConfig {
            interval: Some(Duration::from_secs(1)),
            retries: Some(9),
            ..config(exec("image"))
        };
        let check = HealthCheck::resolve(&spec, &image).expect("the image defines a health check");
        let expected = HealthCheck {
            probe: Probe::Exec(vec!["image".to_owned()]),
            interval: Duration::from_secs(1),
            timeout: TIMEOUT,
            start_period: START_PERIOD,
            start_interval: START_INTERVAL,
            retries: 7,
        };
        assert_eq!(check, expected);
        let too_frequent = HealthConfig {
            interval: Some(Duration::from_nanos(1)),
            ..image
        };
        assert_eq!(
            HealthCheck::resolve(&spec, &too_frequent)
                .expect("probe")
                .interval,
            IMAGE_INTERVAL_MIN
        );
    }

    #[test]
    fn health_check_in_spec_overrides_health_check_in_image() {
        let probe =
            |spec, image| HealthCheck::resolve(&config(spec), &config(image)).map(|check| check.probe);
        let named = |word: &str| Some(Probe::Exec(vec![word.to_owned()]));
        assert_eq!(probe(exec("spec"), exec("image")), named("spec"));
        assert_eq!(probe(HealthTest::Inherit, exec("image")), named("image"));
        assert_eq!(probe(HealthTest::Disabled, exec("image")), None);
        assert_eq!(probe(HealthTest::Inherit, HealthTest::Disabled), None);
        assert_eq!(probe(HealthTest::Inherit, HealthTest::Inherit), None);
    }
}
