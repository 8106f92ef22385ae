//! The `meshctl flow` command, which shows the flows (connections) of the cluster or of one node.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use mesh_api::engine::filter::Filters;
use mesh_api::human::short_task_name;
use mesh_api::mesh::Flow;
use mesh_api::percent_encode;

use crate::client::Client;
use crate::error::CliError;
use crate::http::JsonLines;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row, key_value};
use crate::output::template::Template;
use crate::output::text::{go_duration, human_size, printable, short_duration};
use crate::parse::time::timestamp;

/// Help text for the filters that `flow ls` and `flow watch` share.
const FILTERS: &str = "Filters: node, service (either end), caller, target, address, port, protocol=tcp|udp|icmp|other, kind=vip|direct|published|egress";

/// Help text for the filters that apply only to events.
const EVENT_FILTERS: &str = "event=new|closed|refused|dropped|audited, reason";

/// Subcommands of `meshctl flow`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List tracked flows, or past flow events. A manager lists the flows of all nodes, and a worker lists its own
    #[command(
        alias = "list",
        after_help = format!("{FILTERS}, state=opening|replied|established|closing|refused\nWith --since, instead of state: {EVENT_FILTERS}\n\nExamples:\n  meshctl flow ls\n  meshctl flow ls --filter service=web --filter node=n2\n  meshctl flow ls --since 10m --filter event=dropped\n  meshctl flow ls --rtt --filter target=db")
    )]
    Ls(LsArgs),
    /// Stream flows as they are opened, closed, refused or dropped
    #[command(
        after_help = format!("{FILTERS}, {EVENT_FILTERS}\n\nExamples:\n  meshctl flow watch\n  meshctl flow watch --filter service=web --format json\n  meshctl flow watch --requests --filter target=api")
    )]
    Watch(WatchArgs),
}

/// Arguments of `meshctl flow ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// List the flow events since a timestamp (such as 2026-01-31T12:00:00Z) or a relative time (such as 10m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// List the flow events before this time (same formats as --since)
    #[arg(long, value_name = "TIME", requires = "since")]
    until: Option<String>,
    /// Show the round-trip time and the retransmissions of open TCP connections
    #[arg(long, conflicts_with = "since")]
    rtt: bool,
    /// Maximum number of flows to list, divided equally among the nodes (at most 20000). Open flows and failures take
    /// precedence
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    limit: u32,
    /// Show only the flows of this node, without contacting a manager
    #[arg(long)]
    local: bool,
}

/// Arguments of `meshctl flow watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Format output as 'json' or using a Go template, such as '{{.Event}} {{.Client}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Filter output based on conditions provided (can be repeated)
    #[arg(short, long = "filter", value_name = "KEY=VALUE", value_parser = key_value)]
    filters: Vec<(String, String)>,
    /// Stream the requests to routes and to ports with --protocol instead (admins only). The filters are node, service,
    /// caller, target and port
    #[arg(long)]
    requests: bool,
    /// Show only the flows of this node, without contacting a manager
    #[arg(long)]
    local: bool,
}

const FIELDS: &[(&str, &str)] = &[
    ("Client", "CLIENT"),
    ("Protocol", "PROTO"),
    ("Kind", "KIND"),
    ("Frontend", "FRONTEND"),
    ("Backend", "BACKEND"),
    ("Service", "SERVICE"),
    ("State", "STATE"),
    ("Idle", "IDLE"),
    ("Task", "TASK"),
    ("IngressNode", "INGRESS NODE"),
    ("VNI", "VNI"),
    ("Node", "NODE"),
    ("Sent", "SENT"),
    ("Received", "RECEIVED"),
    ("Handshake", "HANDSHAKE"),
    ("Caller", "CALLER SERVICE"),
    ("CallerTask", "CALLER"),
    ("RTT", "RTT"),
    ("Retransmissions", "RETRANS"),
    ("Time", "TIME"),
    ("Event", "EVENT"),
    ("Reason", "REASON"),
    ("Source", "SOURCE"),
    ("Destination", "DESTINATION"),
];

/// The default columns with `--since`.
const PAST_COLUMNS: &[&str] = &[
    "Time",
    "Node",
    "Event",
    "Source",
    "Destination",
    "Service",
    "Reason",
];

/// The default columns with `--rtt`.
const RTT_COLUMNS: &[&str] = &[
    "Node",
    "Source",
    "Destination",
    "Service",
    "State",
    "RTT",
    "Retransmissions",
];

const COLUMNS: &[&str] = &[
    "Node",
    "Source",
    "Destination",
    "Backend",
    "Service",
    "State",
    "Idle",
    "Sent",
    "Received",
];

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Ls(args) => list(&args, client, output).await,
        Verb::Watch(args) => watch(&args, client, output).await,
    }
}

async fn list(args: &LsArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut resource = format!("flows?limit={}&rtt={}&", args.limit, args.rtt);
    let (now, zone) = (Timestamp::now(), TimeZone::system());
    for (name, text) in [("since", &args.since), ("until", &args.until)] {
        if let Some(text) = text {
            let time =
                timestamp(text, now, &zone).map_err(|why| CliError::Usage(format!("--{name}: {why}")))?;
            resource.extend([name, "=", &time, "&"]);
        }
    }
    let mut flows = Flows::open(client, args.local, &args.list.filters(), &resource).await?;
    let (mut rows, is_short) = (Vec::new(), args.list.is_table() && !args.list.no_trunc);
    while let Some(mut flow) = flows.next(output).await? {
        if let Some((seconds, _)) = flow.time.split_once('.').filter(|_| is_short) {
            flow.time = format!("{seconds}Z");
        }
        rows.push(row(flow));
    }
    let columns = match args.since {
        Some(_) => PAST_COLUMNS,
        None if args.rtt => RTT_COLUMNS,
        None => COLUMNS,
    };
    Listing {
        fields: FIELDS,
        columns,
        rows,
    }
    .show(&args.list, output)
}

/// A stream of flows from the daemon.
struct Flows {
    lines: JsonLines,
    /// The name of the local node if the stream covers only that node. `None` if it covers the whole cluster.
    node: Option<String>,
}

impl Flows {
    /// Opens `resource`, which is the last segment of the path and the start of the query.
    async fn open(client: &Client, local: bool, filters: &Filters, resource: &str) -> Result<Self, CliError> {
        let info = client.info().await?;
        let node = (local || !info.swarm.control_available).then_some(info.name);
        let path = if node.is_some() {
            "/mesh/v1"
        } else {
            "/mesh/v1/cluster"
        };
        let target = format!("{path}/{resource}filters={}", percent_encode(&filters.to_json()));
        match client.http().json_lines(&target).await {
            Err(CliError::Daemon {
                status: 400, message, ..
            }) => Err(CliError::Usage(message)),
            lines => Ok(Self { lines: lines?, node }),
        }
    }

    /// Returns the next flow, or `None` at the end of the stream. Prints any warnings in the stream to standard error.
    async fn next(&mut self, output: &mut Output) -> Result<Option<Flow>, CliError> {
        while let Some(mut flow) = self.lines.next::<Flow>().await? {
            flow.node = self.node.clone().unwrap_or(flow.node);
            match (flow.node.as_str(), printable(&flow.warning).as_str()) {
                (_, "") => return Ok(Some(flow)),
                ("", warning) => output.note(&format!("WARNING: {warning}")),
                (nodes, warning) if nodes.contains(", ") => {
                    output.note(&format!("WARNING: nodes {nodes}: {warning}"));
                }
                (node, warning) => output.note(&format!("WARNING: node {node}: {warning}")),
            }
        }
        Ok(None)
    }
}

fn row(flow: Flow) -> Row {
    let seconds = i64::try_from(flow.idle / 1_000_000_000 * 1_000_000_000).unwrap_or(i64::MAX);
    let caller = short_task_name(&flow.caller_task).to_owned();
    let source = if caller.is_empty() {
        flow.client.trim_end_matches(":0")
    } else {
        &caller
    }
    .to_owned();
    let destination = format!("{}/{}", flow.frontend.trim_end_matches(":0"), flow.protocol);
    let cells = [
        flow.client,
        flow.protocol,
        flow.kind,
        flow.frontend,
        flow.backend,
        flow.service,
        flow.state,
        go_duration(seconds),
        flow.task,
        flow.ingress_node,
        flow.vni.to_string(),
        flow.node,
        size(flow.sent),
        size(flow.received),
        short_duration(flow.handshake),
        flow.caller,
        caller,
        short_duration(flow.rtt),
        flow.retransmissions
            .map_or_else(|| "-".to_owned(), |count| count.to_string()),
        flow.time,
        flow.event,
        flow.reason,
        source,
        destination,
    ];
    Row::new(FIELDS, cells)
}

async fn watch(args: &WatchArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let filters = ListArgs {
        filters: args.filters.clone(),
        ..ListArgs::default()
    }
    .filters();
    let template = args
        .format
        .as_deref()
        .filter(|format| *format != "json")
        .map(Template::parse)
        .transpose()?;
    let resource = if args.requests {
        "requests?"
    } else {
        "flows?follow=1&"
    };
    let mut flows = Flows::open(client, args.local, &filters, resource).await?;
    while let Some(flow) = flows.next(output).await? {
        output.raw(&format_flow(&flow, args.format.is_some(), template.as_ref())?)?;
    }
    Err(CliError::Failed(
        "meshd closed the flow stream; run the command again to resume".to_owned(),
    ))
}

fn format_flow(flow: &Flow, as_json: bool, template: Option<&Template>) -> Result<String, CliError> {
    let value = serde_json::to_value(flow).map_err(|error| CliError::Output(error.into()))?;
    Ok(match (template, as_json) {
        (Some(template), _) => format!("{}\n", template.render_as::<Flow>(&value)?),
        (None, true) => format!("{value}\n"),
        (None, false) if flow.event == "request" => printable(&format_request(flow)) + "\n",
        (None, false) => {
            let [caller, service] = [short_task_name(&flow.caller_task), &flow.service].map(|name| {
                if name.is_empty() {
                    String::new()
                } else {
                    format!(" ({name})")
                }
            });
            format!(
                "{} {} {:<7} {} {}{caller} -> {} -> {}{service}{}\n",
                flow.time,
                flow.node,
                flow.event,
                flow.protocol,
                flow.client,
                flow.frontend,
                flow.backend,
                outcome(flow)
            )
        }
    })
}

fn format_request(flow: &Flow) -> String {
    let Flow {
        time,
        node,
        frontend,
        method,
        path,
        ..
    } = flow;
    let caller = match flow.caller_task.as_str() {
        "" => format!("{} ({})", flow.client, flow.caller),
        task => short_task_name(task).to_owned(),
    };
    let task = if flow.task.is_empty() {
        "no task"
    } else {
        short_task_name(&flow.task)
    };
    let status = match (flow.grpc_status.as_str(), flow.status) {
        ("", 0) => "cancelled".to_owned(),
        ("", status) => status.to_string(),
        (status, _) => status.to_owned(),
    };
    let retries = if flow.retries == 0 {
        String::new()
    } else {
        format!(" retries={}", flow.retries)
    };
    let duration = short_duration(flow.duration);
    format!("{time} {node} {caller} -> {frontend} ({task}) {method} {path} {status} {duration}{retries}")
}

fn size(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), human_size)
}

/// Returns the suffix of a `flow watch` line: the policy label that the flow violates, the drop reason, or else the
/// byte counts and handshake time. Returns an empty string if the flow has none of these.
fn outcome(flow: &Flow) -> String {
    if !flow.label.is_empty() {
        return format!(": not allowed by {}", flow.label);
    }
    if !flow.reason.is_empty() {
        return format!(": {}", flow.reason);
    }
    if flow.sent.is_none() {
        return String::new();
    }
    format!(
        ": sent {}, received {}, handshake {}",
        size(flow.sent),
        size(flow.received),
        short_duration(flow.handshake)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow() -> Flow {
        Flow {
            time: "2026-01-01T00:00:00Z".to_owned(),
            event: "new".to_owned(),
            protocol: "tcp".to_owned(),
            client: "192.0.2.200:40000".to_owned(),
            frontend: "192.0.2.11:8080".to_owned(),
            backend: "10.0.0.3:80".to_owned(),
            service: "web".to_owned(),
            kind: "published".to_owned(),
            node: "n1".to_owned(),
            ..Flow::default()
        }
    }

    #[test]
    fn network_flow_is_printed_in_default_or_custom_format() {
        assert_eq!(
            format_flow(&flow(), false, None).unwrap(),
            "2026-01-01T00:00:00Z n1 new     tcp 192.0.2.200:40000 -> 192.0.2.11:8080 -> 10.0.0.3:80 (web)\n"
        );
        let template = Template::parse("{{.Event}} {{.Service}}").unwrap();
        assert_eq!(format_flow(&flow(), true, Some(&template)).unwrap(), "new web\n");
    }
}
