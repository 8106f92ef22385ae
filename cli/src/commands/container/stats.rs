//! `meshctl stats`: what tasks use, on whichever nodes they are.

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

/// Containers that are asked for at once; each answers after a second.
const AT_ONCE: usize = 64;

/// Moves a terminal's cursor to its beginning and clears what is below.
const CLEAR: &str = "\x1b[H\x1b[J";

/// `meshctl stats`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl stats\n  meshctl stats --no-stream web.1\n  meshctl stats --format '{{.Name}} {{.CPUPerc}}'"
)]
pub struct StatsArgs {
    /// Names or IDs; SERVICE.SLOT will do [default: all running tasks of the cluster]
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Format output: 'table', 'table TEMPLATE', 'json' or a Go template such as '{{.Name}}: {{.Container}}'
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

const COLUMNS: &[&str] = &["ID", "Name", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO", "PIDs"];

/// Shows what the containers use, again and again until Ctrl-C.
pub async fn run(args: &StatsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let list = ListArgs { format: args.format.clone(), no_trunc: args.no_trunc, ..ListArgs::default() };
    loop {
        let Look { stats, silences } = tokio::select! {
            look = look(args, client) => look?,
            interrupted = tokio::signal::ctrl_c() => return Ok(interrupted?),
        };
        if output.interactive && !args.no_stream {
            output.raw(CLEAR)?;
        }
        let rows = stats.iter().map(|(container, stats)| row(container, stats, args.no_trunc)).collect();
        Listing { fields: FIELDS, columns: COLUMNS, rows }.show(&list, output)?;
        for silence in &silences {
            output.note(&format!("WARNING: some tasks are left out: {silence}"));
        }
        if args.no_stream {
            return Ok(());
        }
    }
}

/// What one look has found.
struct Look {
    /// Of each container, by the name that it was asked for.
    stats: Vec<(String, Stats)>,
    /// Why nodes have not answered.
    silences: BTreeSet<String>,
}

/// Looks at the containers twice, a second apart.
async fn look(args: &StatsArgs, client: &Client) -> Result<Look, CliError> {
    let all = args.containers.is_empty();
    let (mut found, mut silences) = (Vec::new(), BTreeSet::new());
    let wanted = if all { running(client, &mut silences).await? } else { args.containers.clone() };
    let places = Arc::new(Semaphore::new(AT_ONCE));
    let mut asked = JoinSet::new();
    for container in wanted {
        asked.spawn(ask(client.http().clone(), container, Arc::clone(&places)));
    }
    while let Some(answer) = asked.join_next().await {
        match answer.map_err(|error| CliError::Failed(error.to_string()))? {
            Ok(stats) => found.push(stats),
            // It has ended meanwhile.
            Err(CliError::Daemon { status: 404 | 409, .. }) if all => {}
            Err(CliError::Daemon { status: 503, message }) if all => drop(silences.insert(message)),
            Err(error) => return Err(error),
        }
    }
    found.sort_by(|(_, one), (_, other)| natural_order(&one.name, &other.name));
    Ok(Look { stats: found, silences })
}

async fn ask(
    http: HttpClient,
    container: String,
    places: Arc<Semaphore>,
) -> Result<(String, Stats), CliError> {
    // The semaphore is never closed.
    let _place = places.acquire_owned().await.ok();
    let stats = http.get(&format!("/containers/{}/stats?stream=false", percent_encode(&container))).await?;
    Ok((container, stats))
}

/// The running tasks of the cluster; a worker knows those of its own, and so does a manager without a leader, which is a silence.
async fn running(client: &Client, silences: &mut BTreeSet<String>) -> Result<Vec<String>, CliError> {
    let mut filters = Filters::default();
    filters.add("desired-state", "running");
    match client.tasks(&filters).await {
        Ok(tasks) => {
            Ok(tasks.into_iter().filter(|task| task.status.state == "running").map(|task| task.id).collect())
        }
        Err(CliError::Daemon { status: 503, message }) => {
            silences.extend(client.info().await?.swarm.control_available.then_some(message));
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
            if no_trunc { stats.id.clone() } else { short_id(&stats.id) },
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
