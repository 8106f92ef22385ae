//! The commands `meshctl map`, `meshctl dashboard` and `meshctl policy learn`. The `mesh_map` crate renders their
//! output.

use std::process::Stdio;

use clap::Args;
use futures_util::FutureExt;
use jiff::Timestamp;
use mesh_api::engine::filter::Filters;
use mesh_api::map::{MapEdge, MethodTraffic, PathList, PathTraffic, ServiceMap, Skew, TaskTraffic};
use mesh_api::percent_encode;
use mesh_map::dashboard::Dashboard;
use mesh_map::summary::{
    NOT_MEASURED, STATUS_CODES_NOTE, Summary, has_only_status_codes, or_unmeasured, request_cells,
};
use mesh_map::{Daemon, Fetched, export, learn, terminal};
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::commands::stack::name::{stack_name, with_stack};
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::go_duration;
use crate::parse::units;

/// Maximum size of a response for the dashboard or the terminal view, in bytes.
const RESPONSE_MAX: usize = 256 << 20;

const NO_PROXIED_REQUESTS: &str =
    "The services have had no request through a route or a port with --protocol in this period.";

/// Arguments of `meshctl map`.
#[derive(Debug, Args)]
#[command(
    after_help = "RATE counts requests for routes, ports with --protocol and plain HTTP/1, calls for other TCP \
                  protocols such as PostgreSQL, and connections otherwise. P50 and P99 are the time to the first byte of \
                  a response.\n\nExamples:\n  meshctl map\n  meshctl map shop --since 15m\n  meshctl map --watch\n  \
                  meshctl map --tasks web\n  meshctl map --methods web\n  meshctl map --paths web --since 1h\n  \
                  meshctl map --format dot | dot -Tsvg >map.svg"
)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub struct MapArgs {
    /// Show only the traffic to or from this stack or service
    #[arg(value_name = "STACK|SERVICE", value_parser = stack_name)]
    scope: Option<String>,
    /// Show traffic from this recent period, up to 1h, or 'all' for the time since meshd started
    #[arg(long, value_name = "DURATION|all", default_value = "1m", value_parser = period)]
    since: Period,
    /// Format output as 'table', 'json', 'dot' or 'mermaid', or using a Go template, such as '{{.Target}} {{.P99}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show a live view, in which you can select a row to see its tasks and flows
    #[arg(short, long, conflicts_with = "format")]
    watch: bool,
    /// List the requests and connections of each task instead of the edges
    #[arg(long, conflicts_with_all = ["format", "watch"])]
    tasks: bool,
    /// List the requests by HTTP or gRPC method, for routes and ports with --protocol
    #[arg(long, conflicts_with_all = ["format", "watch", "tasks"])]
    methods: bool,
    /// List the paths that fail most and the slowest ones, for routes and ports with --protocol
    #[arg(long, conflicts_with_all = ["watch", "tasks", "methods"])]
    paths: bool,
}

/// Arguments of `meshctl dashboard`.
#[derive(Debug, Args)]
#[command(
    after_help = "The page is read-only, and its address contains a random token. Press Ctrl-C to stop.\n\nExamples:\n  \
                  meshctl dashboard\n  meshctl --context production dashboard\n  meshctl dashboard --port 8084 --no-open"
)]
pub struct DashboardArgs {
    /// Port on 127.0.0.1 to listen on [default: a free port]
    #[arg(short, long)]
    port: Option<u16>,
    /// Only print the address, and do not open it in a browser
    #[arg(long)]
    no_open: bool,
}

/// Arguments of `meshctl policy learn`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl policy learn shop >policy.yaml\n  meshctl stack deploy -c compose.yaml -c policy.yaml shop"
)]
pub struct LearnArgs {
    /// Name of the stack
    #[arg(value_parser = stack_name)]
    stack: String,
    /// Learn from traffic in this recent period, up to 1h, or 'all' for the time since meshd started
    #[arg(long, value_name = "DURATION|all", default_value = "all", value_parser = period)]
    since: Period,
    /// Print the labels even if traffic data from some nodes is missing
    #[arg(short, long)]
    force: bool,
}

/// The value of `--since` in seconds, or `None` for `all`.
#[derive(Debug, Clone, Copy)]
struct Period(Option<u32>);

fn period(text: &str) -> Result<Period, String> {
    match units::duration(text)
        .ok()
        .and_then(|nanos| u32::try_from(nanos / 1_000_000_000).ok())
    {
        _ if text == "all" => Ok(Period(None)),
        Some(seconds @ 1..=3600) => Ok(Period(Some(seconds))),
        _ => Err("expected a duration from 1s to 1h, such as 15m, or 'all'".to_owned()),
    }
}

impl Period {
    /// Returns the API path for requesting the service map of this time period.
    fn path(self) -> String {
        format!(
            "/mesh/v1/map?since={}",
            self.0
                .map_or_else(|| "all".to_owned(), |seconds| format!("{seconds}s"))
        )
    }

    /// Returns the seconds of this period during which all services existed. `created` has their RFC 3339 creation
    /// times.
    fn limited_to_age<'a>(self, created: impl Iterator<Item = &'a str>, now: Timestamp) -> Option<u64> {
        let age =
            |text: &str| u64::try_from(now.as_second() - text.parse::<Timestamp>().ok()?.as_second()).ok();
        created
            .map(|text| age(text).unwrap_or(0))
            .chain(self.0.map(u64::from))
            .min()
    }

    fn describe(self) -> String {
        let last = |seconds| {
            format!(
                "in the last {}",
                go_duration(i64::from(seconds) * 1_000_000_000)
                    .replace("m0s", "m")
                    .replace("h0m", "h")
            )
        };
        self.0.map_or_else(|| "since meshd started".to_owned(), last)
    }
}

const FIELDS: &[(&str, &str)] = &[
    ("Caller", "CALLER"),
    ("Target", "TARGET"),
    ("Port", "PORT"),
    ("Rate", "RATE"),
    ("Success", "SUCCESS"),
    ("P50", "P50"),
    ("P99", "P99"),
    ("Throughput", "THROUGHPUT"),
    ("Open", "OPEN"),
    ("Problems", "PROBLEMS"),
];

/// Wraps `client` for the dashboard and the terminal view. Responses are limited to `RESPONSE_MAX` bytes.
fn daemon(client: &Client) -> Daemon {
    let http = client.http().clone();
    Daemon::new(move |path| {
        let http = http.with_own_view();
        let mut body = Vec::new();
        let fetch = async move {
            let append = |chunk: &[u8]| {
                body.extend_from_slice(chunk);
                if body.len() > RESPONSE_MAX {
                    Err(std::io::Error::other("the response is too large"))
                } else {
                    Ok(())
                }
            };
            match http.download(&path, append).await {
                Ok(()) => Ok(Fetched {
                    body,
                    is_stale: http.has_seen_stale_view(),
                }),
                Err(CliError::Daemon { message, .. }) => Err(message),
                Err(CliError::ConnectionLost { host, reason }) => {
                    Err(format!("lost the connection to meshd at {host}: {reason}"))
                }
                Err(error) => Err(error.to_string()),
            }
        };
        fetch.boxed()
    })
}

/// Fetches `path` for `args.scope`, and returns the requested API path and the response. If the scope is the name of both
/// a stack and a service, selects the stack.
async fn fetch<T: DeserializeOwned>(
    path: String,
    args: &MapArgs,
    client: &Client,
) -> Result<(String, T), CliError> {
    let get = async |path: String| client.http().get(&path).await.map(|map| (path, map));
    let Some(name) = &args.scope else {
        return get(path).await;
    };
    for kind in ["stack", "service"] {
        match get(format!("{path}&{kind}={}", percent_encode(name))).await {
            Err(error) if error.is_not_found() => {}
            result => return result,
        }
    }
    Err(CliError::NoSuch {
        kind: "stack or service",
        name: name.clone(),
    })
}

/// Prints the service map, or shows it live.
pub async fn map(args: &MapArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    if args.watch && !(output.interactive && crate::terminal::stdin_is_terminal()) {
        return Err(CliError::Usage(
            "--watch needs a terminal; use --format json in a script".to_owned(),
        ));
    }
    let format = args.format.as_deref();
    if format.is_some_and(|format| {
        !format.contains("{{") && !["table", "json", "dot", "mermaid"].contains(&format)
    }) {
        return Err(CliError::Usage(
            "--format must be table, json, dot, mermaid or a Go template".to_owned(),
        ));
    }
    if args.paths && matches!(format, Some("dot" | "mermaid")) {
        return Err(CliError::Usage(
            "--paths is not a graph; use table, json or a Go template".to_owned(),
        ));
    }
    if args.paths {
        let path = args.since.path().replacen('?', "/paths?", 1);
        let (_, list) = fetch(path, args, client).await?;
        return list_paths(&list, args.format.clone(), output);
    }
    let (path, map) = fetch::<ServiceMap>(args.since.path(), args, client).await?;
    if args.watch {
        let title = format!(
            "Traffic of {} {}",
            args.scope.as_deref().unwrap_or("the cluster"),
            args.since.describe()
        );
        return Ok(terminal::watch(&daemon(client), &path, title).await?);
    }
    map.warnings
        .iter()
        .for_each(|warning| output.note(&format!("WARNING: {warning}")));
    // Warn if a node has observed only part of the period. Tolerate 10 s, because nodes do not start at the same time.
    if map
        .edges
        .iter()
        .any(|edge| edge.traffic.seconds > map.observed_seconds.saturating_add(10))
    {
        let seconds = map.observed_seconds;
        output.note(&format!(
            "WARNING: a node started counting only {seconds} s ago, so some rows cover a shorter period"
        ));
    }
    match format {
        _ if args.tasks => list_tasks(&map.tasks, output)?,
        _ if args.methods => list_methods(&map.methods, output)?,
        Some("json") => {
            output.json(&serde_json::to_value(&map).map_err(|error| CliError::Output(error.into()))?)?;
        }
        Some("dot") => output.raw(&export::dot(&map.edges))?,
        Some("mermaid") => output.raw(&export::mermaid(&map.edges))?,
        _ => {
            let row = |edge: &MapEdge| {
                let Summary {
                    port,
                    rate,
                    success,
                    p50,
                    p99,
                    throughput,
                    problems,
                } = Summary::of(edge);
                let (caller, target) = (edge.caller.name.clone(), edge.target.name.clone());
                Row::new(
                    FIELDS,
                    [
                        caller,
                        target,
                        port,
                        rate,
                        or_unmeasured(success),
                        or_unmeasured(p50),
                        or_unmeasured(p99),
                        throughput,
                        edge.traffic.open.to_string(),
                        problems,
                    ],
                )
            };
            let list = ListArgs {
                format: args.format.clone(),
                ..ListArgs::default()
            };
            let columns = &[
                "Caller",
                "Target",
                "Port",
                "Rate",
                "Success",
                "P50",
                "P99",
                "Throughput",
                "Open",
                "Problems",
            ];
            Listing {
                fields: FIELDS,
                columns,
                rows: map.edges.iter().map(row).collect(),
            }
            .show(&list, output)?;
            if map.edges.is_empty() && list.is_table() {
                output.note(&format!("There was no traffic {}.", args.since.describe()));
            }
            if format.is_none() && map.edges.iter().any(has_only_status_codes) {
                output.note(STATUS_CODES_NOTE);
            }
        }
    }
    for Skew { service, message } in map.skews.iter().filter(|_| format.is_none()) {
        output.note(&format!("{service} has {message}"));
    }
    Ok(())
}

fn list_tasks(tasks: &[TaskTraffic], output: &mut Output) -> Result<(), CliError> {
    const FIELDS: &[(&str, &str)] = &[
        ("Task", "TASK"),
        ("Requests", "REQUESTS"),
        ("Errors", "5XX"),
        ("Opened", "NEW CONNECTIONS"),
        ("Open", "OPEN"),
        ("P50", "P50"),
        ("P99", "P99"),
        ("Outcomes", "OUTCOMES"),
    ];
    let row = |it: &TaskTraffic| {
        let [requests, errors, opened, open] = [
            it.requests,
            it.requests.map(|_| it.server_errors),
            Some(it.opened),
            Some(it.open),
        ]
        .map(|count| count.map_or_else(|| NOT_MEASURED.to_owned(), |count| count.to_string()));
        let [p50, p99, outcomes] = request_cells(it.outcomes.as_ref());
        Row::new(
            FIELDS,
            [
                it.task.clone(),
                requests,
                errors,
                opened,
                open,
                p50,
                p99,
                outcomes,
            ],
        )
    };
    let columns = &[
        "Task", "Requests", "Errors", "Opened", "Open", "P50", "P99", "Outcomes",
    ];
    Listing {
        fields: FIELDS,
        columns,
        rows: tasks.iter().map(row).collect(),
    }
    .show(&ListArgs::default(), output)
}

fn list_methods(methods: &[MethodTraffic], output: &mut Output) -> Result<(), CliError> {
    const FIELDS: &[(&str, &str)] = &[
        ("Service", "SERVICE"),
        ("Method", "METHOD"),
        ("Requests", "REQUESTS"),
        ("P50", "P50"),
        ("P99", "P99"),
        ("Outcomes", "OUTCOMES"),
    ];
    if methods.is_empty() {
        output.note(NO_PROXIED_REQUESTS);
    }
    let row = |it: &MethodTraffic| {
        let [p50, p99, outcomes] = request_cells(Some(&it.outcomes));
        Row::new(
            FIELDS,
            [
                it.service.clone(),
                it.method.clone(),
                it.outcomes.total.to_string(),
                p50,
                p99,
                outcomes,
            ],
        )
    };
    let columns = &["Service", "Method", "Requests", "P50", "P99", "Outcomes"];
    Listing {
        fields: FIELDS,
        columns,
        rows: methods.iter().map(row).collect(),
    }
    .show(&ListArgs::default(), output)
}

fn list_paths(list: &PathList, format: Option<String>, output: &mut Output) -> Result<(), CliError> {
    const FIELDS: &[(&str, &str)] = &[
        ("Target", "TARGET"),
        ("Path", "PATH"),
        ("Requests", "REQUESTS"),
        ("Failed", "FAILED"),
        ("P50", "P50"),
        ("P99", "P99"),
        ("Outcomes", "OUTCOMES"),
    ];
    for warning in &list.warnings {
        output.note(&format!("WARNING: {warning}"));
    }
    let row = |it: &PathTraffic| {
        let [p50, p99, outcomes] = request_cells(Some(&it.outcomes));
        let target = format!("{}:{}", it.service, it.port);
        let [requests, failed] = [it.outcomes.total, it.outcomes.failed].map(|count| count.to_string());
        Row::new(
            FIELDS,
            [target, it.path.clone(), requests, failed, p50, p99, outcomes],
        )
    };
    Listing {
        fields: FIELDS,
        columns: &["Target", "Path", "Requests", "Failed", "P50", "P99", "Outcomes"],
        rows: list.paths.iter().map(row).collect(),
    }
    .show(
        &ListArgs {
            format,
            ..ListArgs::default()
        },
        output,
    )?;
    if list.paths.is_empty() {
        output.note(NO_PROXIED_REQUESTS);
    } else if list.omitted != 0 {
        output.note(&format!(
            "Further paths, with fewer failures and lower latency: {}",
            list.omitted
        ));
    }
    Ok(())
}

/// Serves the dashboard until the user presses Ctrl-C. Fails if the daemon is not a manager or the port is in use.
pub async fn dashboard(args: &DashboardArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    client.http().get::<ServiceMap>("/mesh/v1/map").await?;
    let port = args.port.unwrap_or(0);
    let bound = Dashboard::bind(daemon(client), client.http().host().to_owned(), port).await;
    let dashboard = bound.map_err(|error| {
        CliError::Failed(format!(
            "cannot listen on 127.0.0.1:{port}: {error}; choose another --port"
        ))
    })?;
    output.raw(&format!("{}\n", dashboard.url()?))?;
    if !args.no_open && !open_browser(&dashboard.single_use_url()?) {
        output.note("Cannot open a browser here. Open the address yourself, or run this command on your own machine with a context.");
    }
    output.note("Serving the dashboard. Press Ctrl-C to stop.");
    tokio::select! {
        () = dashboard.serve() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

/// Opens `url` in the user's browser, and returns whether the process started. `xdg-open` is used only if there is a
/// display, because it would otherwise start a text browser in this terminal.
fn open_browser(url: &str) -> bool {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let program = match variable("BROWSER") {
        Some(browser) => browser,
        None if cfg!(target_os = "macos") => "open".into(),
        None if variable("DISPLAY")
            .or_else(|| variable("WAYLAND_DISPLAY"))
            .is_some() =>
        {
            "xdg-open".into()
        }
        None => return false,
    };
    let mut command = tokio::process::Command::new(program);
    // The browser gets its own process group, so that Ctrl-C does not close it.
    command
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .is_ok()
}

/// Prints a Compose file with the policy labels that allow a stack's observed traffic.
pub async fn learn(args: &LearnArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let services = client
        .services(&with_stack(Filters::default(), &args.stack))
        .await?;
    if services.is_empty() {
        return Err(CliError::NoSuch {
            kind: "stack",
            name: args.stack.clone(),
        });
    }
    let map: ServiceMap = client
        .http()
        .get(&format!(
            "{}&stack={}",
            args.since.path(),
            percent_encode(&args.stack)
        ))
        .await?;
    if !map.warnings.is_empty() && !args.force {
        let warnings = map.warnings.join("; ");
        return Err(CliError::Failed(format!(
            "the labels could deny traffic that is in use, because {warnings}; use --force to print them anyway"
        )));
    }
    let created = services.iter().map(|service| service.created_at.as_str());
    let window = args.since.limited_to_age(created, Timestamp::now());
    let names: Vec<_> = services.into_iter().map(|service| service.spec.name).collect();
    let learned = learn::labels(&args.stack, &names, &map, window);
    print_learned(&learned, output)
}

/// Prints the file. Its comments have the notes, so those are repeated only if the file is not on the terminal.
fn print_learned(learned: &learn::Learned, output: &mut Output) -> Result<(), CliError> {
    output.raw(&learned.file)?;
    if !output.interactive {
        learned.notes.iter().for_each(|note| output.note(note));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::SharedBuffer;

    #[test]
    fn terminal_shows_learned_notes_once() {
        let learned = learn::Learned {
            file: "# note\n".to_owned(),
            notes: vec!["note".to_owned()],
        };
        for (interactive, expected) in [(true, "# note\n"), (false, "# note\nnote\n")] {
            let buffer = SharedBuffer::default();
            let mut output = Output::to(buffer.clone(), buffer.clone());
            output.interactive = interactive;
            print_learned(&learned, &mut output).unwrap();
            assert_eq!(buffer.text(), expected);
        }
    }

    #[test]
    fn learning_period_starts_with_newest_service() {
        let created = ["2026-01-01T00:00:00Z", "2026-01-01T09:58:00Z"];
        let now: Timestamp = "2026-01-01T10:00:00Z".parse().unwrap();
        let seconds = [None, Some(60)].map(|since| Period(since).limited_to_age(created.into_iter(), now));
        assert_eq!(seconds, [Some(120), Some(60)]);
    }
}
