//! Waits for one change or several, and then monitors them together.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::progress_view::Completion;
use super::{ServiceChange, wait_complete, wait_converged, wait_incomplete};
use crate::client::Client;
use crate::commands::service::flags::WaitFlags;
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Progress;

/// The monitoring period of a service that sets none.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// Failures of a service's tasks, while they are monitored, after which it counts as failed. With the default restart delay
/// that is about a minute: tasks may fail until the service that they need is ready.
const MAX_FAILURES: u32 = 10;

/// Waits for changes of services.
pub struct Waiter<'a> {
    pub flags: WaitFlags,
    pub client: &'a Client,
    pub output: &'a mut Output,
    /// Whether one of several changes has failed. Its error was printed.
    pub failed: bool,
}

/// A change that is not known to be complete.
struct Pending<'a> {
    change: &'a ServiceChange<'a>,
    /// The service's name before each line about it; empty for an only one.
    prefix: String,
    /// How often its tasks have failed while they were monitored.
    failures: u32,
}

impl Waiter<'_> {
    /// Waits until all changes are complete and, with `--monitor`, their tasks stable.
    pub async fn wait(mut self, changes: &[ServiceChange<'_>]) -> Result<(), CliError> {
        let prefix = |change: &ServiceChange<'_>| match changes {
            [_] => String::new(),
            _ => format!("{}: ", change.service_name()),
        };
        let all = changes.iter().map(|change| Pending { change, prefix: prefix(change), failures: 0 });
        let mut pending: Vec<_> = all.collect();
        while !pending.is_empty() {
            let mut complete = Vec::new();
            for one in pending {
                match self.wait_complete(&one).await {
                    Ok(completion) => complete.push((one, completion)),
                    Err(error) => self.fail(&one, error)?,
                }
            }
            if !complete.is_empty() {
                // Of all together: a node that is late is waited for once.
                wait_converged(self.client, self.output).await?;
            }
            let mut running = Vec::new();
            for (one, completion) in complete {
                match completion {
                    Completion::Running { monitor } if self.flags.monitor => {
                        running.push((one, monitor.unwrap_or(DEFAULT_MONITOR)));
                    }
                    Completion::Running { .. } => self.say(&one, "verify: Service converged"),
                    Completion::JobComplete => self.say(&one, "job complete"),
                }
            }
            pending = self.monitor(running).await?;
        }
        if self.failed { Err(CliError::AlreadyReported) } else { Ok(()) }
    }

    async fn wait_complete(&mut self, one: &Pending<'_>) -> Result<Completion, CliError> {
        let mut progress = Progress::new(self.flags.quiet, self.output.interactive).with_prefix(&one.prefix);
        let completion = wait_complete(one.change, &mut progress, self.client, self.output).await;
        progress.finish(self.output);
        completion
    }

    /// Monitors services whose tasks run, each for its period. Returns those of which a task has failed.
    async fn monitor<'a>(
        &mut self,
        running: Vec<(Pending<'a>, Duration)>,
    ) -> Result<Vec<Pending<'a>>, CliError> {
        let Some(longest) = running.iter().map(|(_, period)| period.as_secs().max(1)).max() else {
            return Ok(Vec::new());
        };
        if !self.flags.quiet {
            let line = format!("verify: Waiting {longest} seconds to verify that tasks are stable...");
            self.output.note(&line);
        }
        let client = self.client;
        let watched =
            running.iter().map(|(one, period)| timeout(*period, wait_incomplete(one.change, client)));
        let outcomes = join_all(watched).await;
        let mut unstable = Vec::new();
        for ((mut one, _), outcome) in running.into_iter().zip(outcomes) {
            match outcome {
                Err(_) => self.say(&one, "verify: Service converged"),
                Ok(Err(error)) => self.fail(&one, error)?,
                Ok(Ok(())) => {
                    self.say(&one, "verify: Detected task failure");
                    one.failures += 1;
                    if one.failures < MAX_FAILURES {
                        unstable.push(one);
                    } else {
                        self.fail(&one, keeps_failing(one.change))?;
                    }
                }
            }
        }
        Ok(unstable)
    }

    fn say(&mut self, one: &Pending<'_>, line: &str) {
        if !self.flags.quiet {
            self.output.note(&format!("{}{line}", one.prefix));
        }
    }

    /// Prints the error of one of several changes. An error of the connection would repeat for the others, and is returned.
    fn fail(&mut self, one: &Pending<'_>, error: CliError) -> Result<(), CliError> {
        let is_of_all = matches!(error, CliError::Unreachable { .. } | CliError::ConnectionLost { .. });
        if one.prefix.is_empty() || is_of_all {
            return Err(error);
        }
        self.output.note(&format!("{}{error}", one.prefix));
        self.failed = true;
        Ok(())
    }
}

fn keeps_failing(change: &ServiceChange<'_>) -> CliError {
    CliError::Failed(format!(
        "tasks have failed {MAX_FAILURES} times, each soon after its start: `meshctl service ps --no-trunc {}` says why",
        change.service_name()
    ))
}
