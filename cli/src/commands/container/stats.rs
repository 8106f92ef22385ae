//! The `meshctl stats` command, which shows the resource usage of tasks on any node.

use std::collections::BTreeSet;
use std::sync::Arc;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::stats::Stats;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::http::HttpClient;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::{decimal_size, human_size, short_id};

/// Maximum number of concurrent stats requests. Each request takes about one second.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// The ANSI escape sequence that moves the cursor to the top left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Arguments of `meshctl stats`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stats\n  meshctl stats --no-stream web.1\n  meshctl stats --format '{{.Name}} {{.CPUPerc}}'"
)]
pub struct StatsArgs {
    /// Container names or IDs, or SERVICE.SLOT [default: all running tasks in the swarm]
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Name}}:
    /// {{.Container}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
    ("Container", "CONTAINER"),
];

const COLUMNS: &[&str] = &[
    "ID", "Name", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO", "PIDs",
];

/// Prints resource usage repeatedly until Ctrl-C, or once with `--no-stream`.
pub async fn run(args: &StatsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let list = ListArgs {
        format: args.format.clone(),
        no_trunc: args.no_trunc,
        ..ListArgs::default()
    };
    let mut ctrl_c = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let Sample { stats, warnings } = tokio::select! {
            sample = sample(args, client) => sample?,
            interrupted = &mut ctrl_c => return Ok(interrupted?),
        };
        if output.interactive && !args.no_stream {
            output.bytes(CLEAR.as_bytes())?;
        }
        let rows = stats
            .iter()
            .map(|(container, stats)| row(container, stats, args.no_trunc))
            .collect();
        Listing {
            fields: FIELDS,
            columns: COLUMNS,
            rows,
        }
        .show(&list, output)?;
        for warning in &warnings {
            output.note(&format!("WARNING: some tasks are not shown: {warning}"));
        }
        if args.no_stream {
            return Ok(());
        }
    }
}

/// The result of one round of stats requests.
struct Sample {
    /// The stats of each container, with the name or ID that was used in the request.
    stats: Vec<(String, Stats)>,
    /// Error messages that explain why some tasks have no stats, for example because their node is unreachable.
    warnings: BTreeSet<String>,
}

/// Fetches the stats of the selected containers concurrently and sorts them by name. The daemon measures each container
/// over one second.
async fn sample(args: &StatsArgs, client: &Client) -> Result<Sample, CliError> {
    let all = args.containers.is_empty();
    let (mut found, mut warnings) = (Vec::new(), BTreeSet::new());
    let wanted = if all {
        running_ids(client, &mut warnings).await?
    } else {
        args.containers.clone()
    };
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut requests = JoinSet::new();
    for container in wanted {
        requests.spawn(fetch_stats(
            client.http().clone(),
            container,
            Arc::clone(&permits),
        ));
    }
    while let Some(result) = requests.join_next().await {
        match result.map_err(|error| CliError::Failed(error.to_string()))? {
            Ok(stats) => found.push(stats),
            // Skip a container that has exited since it was listed.
            Err(CliError::Daemon {
                status: 404 | 409, ..
            }) if all => {}
            Err(CliError::Daemon {
                status: 503, message, ..
            }) if all => drop(warnings.insert(message)),
            Err(error) => return Err(error),
        }
    }
    found.sort_by(|(_, one), (_, other)| natural_order(&one.name, &other.name));
    Ok(Sample {
        stats: found,
        warnings,
    })
}

async fn fetch_stats(
    http: HttpClient,
    container: String,
    permits: Arc<Semaphore>,
) -> Result<(String, Stats), CliError> {
    // Acquiring a permit cannot fail, because the semaphore is never closed.
    let _permit = permits.acquire_owned().await.ok();
    let stats = http
        .get(&format!(
            "/containers/{}/stats?stream=false",
            percent_encode(&container)
        ))
        .await?;
    Ok((container, stats))
}

/// Returns the IDs of the running tasks in the cluster.
///
/// A worker, or a manager without a leader, cannot list tasks. In that case, returns the IDs of the containers on the
/// connected node instead. If that node is a manager, the error from listing tasks is added to `warnings`.
async fn running_ids(client: &Client, warnings: &mut BTreeSet<String>) -> Result<Vec<String>, CliError> {
    let mut filters = Filters::default();
    filters.add("desired-state", "running");
    match client.tasks(&filters).await {
        Ok(tasks) => Ok(tasks
            .into_iter()
            .filter(|task| task.status.state == "running")
            .map(|task| task.id)
            .collect()),
        Err(CliError::Daemon {
            status: 503, message, ..
        }) => {
            warnings.extend(client.info().await?.swarm.control_available.then_some(message));
            let own = client.containers(&Filters::default(), false).await?;
            Ok(own.into_iter().map(|container| container.id).collect())
        }
        Err(error) => Err(error),
    }
}

fn row(container: &str, stats: &Stats, no_trunc: bool) -> Row {
    let pair = |[one, other]: [u64; 2], text: fn(u64) -> String| format!("{} / {}", text(one), text(other));
    Row::new(
        FIELDS,
        [
            if no_trunc {
                stats.id.clone()
            } else {
                short_id(&stats.id)
            },
            stats.name.trim_start_matches('/').to_owned(),
            format!("{:.2}%", stats.cpu_percent()),
            pair([stats.memory(), stats.memory_stats.limit], human_size),
            format!("{:.2}%", stats.memory_percent()),
            pair(stats.network(), decimal_size),
            pair(stats.disks(), decimal_size),
            stats.pids_stats.current.to_string(),
            container.to_owned(),
        ],
    )
}
