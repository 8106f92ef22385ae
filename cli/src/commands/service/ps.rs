//! The `meshctl service ps` command.

use clap::Args;

use crate::client::Client;
use crate::commands::task_list::{TaskArgs, list_tasks, release_note};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl service ps`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl service ps web\n  meshctl service ps web --filter desired-state=running -q"
)]
pub struct PsArgs {
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    tasks: TaskArgs,
}

/// Lists the tasks of the services, then prints notes on their releases to standard error. If a service does not
/// exist, prints an error, continues and fails at the end.
pub async fn run(args: &PsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut filters = args.tasks.filters(client).await?;
    let (mut missing, mut notes) = (false, Vec::new());
    for name in &args.services {
        match client.service(name).await {
            Ok(service) => {
                filters.add("service", &service.id);
                notes.extend(release_note(&service));
            }
            Err(error) if error.is_not_found() => {
                output.note(&error.or_no_such("service", name).to_string());
                missing = true;
            }
            Err(error) => return Err(error),
        }
    }
    if filters.get("service").is_some() {
        // Docker prints whole IDs for `service ps -q`, but not for `node ps -q` or `stack ps -q`.
        let mut tasks = args.tasks.clone();
        tasks.list.no_trunc |= tasks.list.quiet;
        list_tasks(&filters, &tasks, client, output).await?;
    }
    for note in &notes {
        output.note(note);
    }
    if missing {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}
