//! Waits for one or more services to converge. With `--monitor`, then watches the tasks of all these services for
//! failures.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_api::engine::filter::Filters;

use super::progress_view::Completion;
use super::{MAX_FAILURES, ServiceChange, Stability, keeps_failing, monitor, wait_complete, wait_converged};
use crate::client::Client;
use crate::commands::logs;
use crate::commands::service::flags::WaitFlags;
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Progress;

/// Time for which tasks are monitored for failures if the service has no update configuration.
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// The state of a command that is waiting for services to converge.
pub struct Waiter<'a> {
    flags: WaitFlags,
    client: &'a Client,
    output: &'a mut Output,
    /// The names of the services that have failed. Their errors have already been printed.
    failed: Vec<String>,
}

/// A changed service that the command is still waiting for.
struct Pending<'a> {
    change: &'a ServiceChange<'a>,
    /// The `NAME: ` prefix for output lines, or an empty string if there is only one service.
    prefix: String,
    /// Number of times that a task failed while the command was monitoring the converged service.
    failures: u32,
}

impl<'a> Waiter<'a> {
    pub fn new(flags: WaitFlags, client: &'a Client, output: &'a mut Output) -> Self {
        Self { flags, client, output, failed: Vec::new() }
    }

    /// Waits until all services have converged and, with `--monitor`, their tasks are stable. Fails if any service
    /// fails.
    pub async fn wait(mut self, changes: &[ServiceChange<'_>]) -> Result<(), CliError> {
        let prefix = |change: &ServiceChange<'_>| match changes {
            [_] => String::new(),
            _ => format!("{}: ", change.service_name()),
        };
        let all = changes.iter().map(|change| Pending { change, prefix: prefix(change), failures: 0 });
        let mut pending: Vec<_> = all.collect();
        while !pending.is_empty() {
            let mut complete = Vec::new();
            for entry in pending {
                match self.wait_complete(&entry).await {
                    Ok(completion) => complete.push((entry, completion)),
                    Err(error) => self.fail(&entry, error).await?,
                }
            }
            if !complete.is_empty() {
                // Wait until every node has applied the service changes. All services share this one wait, so that a
                // slow node delays the command only once.
                wait_converged(self.client, self.output).await?;
            }
            let mut running = Vec::new();
            for (entry, completion) in complete {
                match completion {
                    Completion::Running { monitor, .. } if self.flags.monitor => {
                        running.push((entry, monitor.unwrap_or(DEFAULT_MONITOR)));
                    }
                    Completion::Running { updated: true, .. } => {
                        self.report(&entry, "verify: All tasks are updated");
                    }
                    Completion::NoEligibleNode => {
                        self.report(&entry, "verify: No node is eligible to run the service");
                    }
                    Completion::Running { .. } => self.report(&entry, "verify: Service converged"),
                    Completion::JobComplete => self.report(&entry, "job complete"),
                    Completion::Scheduled(next) => {
                        let next = next.map_or("not scheduled".to_owned(), |at| at.to_string());
                        let name = entry.change.service_name();
                        self.report(
                            &entry,
                            &format!("next run: {next}; `meshctl service run {name}` starts a run now"),
                        );
                    }
                }
            }
            pending = self.monitor(running).await?;
        }
        if self.failed.is_empty() { Ok(()) } else { Err(CliError::AlreadyReported) }
    }

    async fn wait_complete(&mut self, entry: &Pending<'_>) -> Result<Completion, CliError> {
        let progress = Progress::new(self.flags.quiet, self.output.interactive).with_prefix(&entry.prefix);
        wait_complete(entry.change, &self.failed, progress, self.client, self.output).await
    }

    /// Watches all converged services concurrently for task failures. Each service has its own monitoring period.
    /// Returns the services in which a task failed. The caller must wait for those services to converge again. A
    /// service that reaches `MAX_FAILURES` is reported as failed instead.
    async fn monitor<'c>(
        &mut self,
        running: Vec<(Pending<'c>, Duration)>,
    ) -> Result<Vec<Pending<'c>>, CliError> {
        let Some(longest) = running.iter().map(|(_, period)| period.as_secs().max(1)).max() else {
            return Ok(Vec::new());
        };
        if !self.flags.quiet {
            let line = format!("verify: Waiting {longest} seconds to verify that tasks are stable...");
            self.output.note(&line);
        }
        let client = self.client;
        let watched = running.iter().map(|(entry, period)| monitor(entry.change, *period, client));
        let outcomes = join_all(watched).await;
        let mut unstable = Vec::new();
        for ((mut entry, _), outcome) in running.into_iter().zip(outcomes) {
            match outcome {
                Ok(Stability::Finished) => {
                    self.report(&entry, "verify: Service has exited with status 0, and is not restarted");
                }
                Ok(Stability::Stable) => self.report(&entry, "verify: Service converged"),
                Err(error) => self.fail(&entry, error).await?,
                Ok(Stability::Unstable) => {
                    self.report(&entry, "verify: Detected task failure");
                    entry.failures += 1;
                    if entry.failures < MAX_FAILURES {
                        unstable.push(entry);
                    } else {
                        self.fail(&entry, keeps_failing(entry.change)).await?;
                    }
                }
            }
        }
        Ok(unstable)
    }

    fn report(&mut self, entry: &Pending<'_>, line: &str) {
        if !self.flags.quiet {
            self.output.note(&format!("{}{line}", entry.prefix));
        }
    }

    /// Prints a service's error and adds the service to `failed`, so that the command can keep waiting for the other
    /// services. If a task has failed, first prints that task's last log lines.
    ///
    /// Returns the error instead if there are no other services, or if the connection to the daemon failed.
    async fn fail(&mut self, entry: &Pending<'_>, error: CliError) -> Result<(), CliError> {
        let task_id = match &error {
            CliError::TaskFailed { task_id, .. } => Some(task_id.clone()),
            CliError::Failed(_) => last_failed_task(entry.change, self.client).await,
            _ => None,
        };
        if let Some(task_id) = task_id {
            for line in logs::last_lines(&task_id, self.client).await {
                self.output.note(&format!("{}output: {line}", entry.prefix));
            }
        }
        let is_connection_error =
            matches!(error, CliError::Unreachable { .. } | CliError::ConnectionLost { .. });
        if entry.prefix.is_empty() || is_connection_error {
            return Err(error);
        }
        self.output.note(&format!("{}{error}", entry.prefix));
        self.failed.push(entry.change.service_name().to_owned());
        Ok(())
    }
}

/// Returns the ID of the service's last task that has failed since `change`.
async fn last_failed_task(change: &ServiceChange<'_>, client: &Client) -> Option<String> {
    let mut filters = Filters::default();
    filters.add("service", change.id);
    let tasks = client.tasks(&filters).await.ok()?.into_iter();
    let failed =
        tasks.filter(|task| task.status.state == "failed" && task.version.index > change.previous_version);
    failed.max_by_key(|task| task.version.index).map(|task| task.id)
}
