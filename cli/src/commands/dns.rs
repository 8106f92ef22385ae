//! The `meshctl dns` command, which shows how the DNS queries of tasks are resolved.

use clap::{Args, Subcommand};
use mesh_api::mesh::{Counters, DnsLookup, DnsQueryRecord};

use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::formatted;
use crate::output::text::printable;

/// Subcommands of `meshctl dns`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Resolve a name as a task would, and show the source of the answer
    #[command(
        after_help = "The task's /etc/hosts file and custom search domains are not applied, so specify the full \
             name.\n\nExamples:\n  meshctl dns query web\n  meshctl dns query --from app.1 tasks.web\n  \
             meshctl dns query 10.248.1.2\n  meshctl dns query -t SRV web"
    )]
    Query(QueryArgs),
    /// Show how many DNS queries the node has answered, in the kernel and in its DNS server
    #[command(
        after_help = "Counters:\n  kernel       Queries answered by the eBPF dataplane; these never reach the DNS \
             server\n  queries      Queries received by the DNS server\n  own          Queries answered \
             from the cluster's DNS table\n  nxdomain     Queries for unknown cluster names\n  cached       \
             Queries answered from the cache\n  forwarded    Queries forwarded to an upstream resolver, \
             including those of `dns query`\n  failed       Queries answered with SERVFAIL because no \
             upstream resolver replied\n  refused      Queries from unknown clients\n  limited      \
             Queries rejected because too many were in progress\n  malformed    Queries that were invalid \
             or of an unsupported kind\n  connections  TCP connections accepted"
    )]
    Stats,
    /// Stream DNS queries as the node answers them
    #[command(
        after_help = "At most 500 queries per second are shown.\n\nExamples:\n  meshctl dns watch\n  meshctl \
             --node n2 dns watch --format '{{.Task}} {{.Name}} {{.Code}}'"
    )]
    Watch(WatchArgs),
}

/// Arguments of `meshctl dns watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Format output as 'json' or using a Go template, such as '{{.Name}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `meshctl dns query`.
#[derive(Debug, Args)]
pub struct QueryArgs {
    /// Name to resolve, or an IP address for a reverse lookup
    name: String,
    /// Resolve the name as this container would; it can be on any node [default: search all networks on the node and
    /// use the first that has the name]
    #[arg(long, value_name = "CONTAINER")]
    from: Option<String>,
    /// Record type, such as A, AAAA, PTR or SRV
    #[arg(
        short = 't',
        long = "type",
        value_name = "TYPE",
        default_value = "",
        hide_default_value = true
    )]
    kind: String,
    /// Format output as 'json' or using a Go template, such as '{{.Code}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Query(args) => query(&args, client, output).await,
        Verb::Stats => stats(client, output).await,
        Verb::Watch(args) => watch(&args, client, output).await,
    }
}

async fn query(args: &QueryArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let path = match &args.from {
        Some(container) => format!("/containers/{}/dns", percent_encode(container)),
        None => "/mesh/v1/dns".to_owned(),
    };
    let target = format!(
        "{path}?name={}&type={}",
        percent_encode(&args.name),
        percent_encode(&args.kind)
    );
    let answer: DnsLookup = client.http().get(&target).await?;
    let Some(format) = &args.format else {
        return Ok(output.raw(&pretty(&answer))?);
    };
    let value = serde_json::to_value(&answer).map_err(|error| CliError::Output(error.into()))?;
    Ok(output.line(&formatted::<DnsLookup>(format, &value)?)?)
}

fn pretty(answer: &DnsLookup) -> String {
    let server = if answer.server.is_empty() {
        String::new()
    } else {
        format!(" {}", answer.server)
    };
    let source = match answer.source.as_str() {
        "nobody" => format!("{}: {}", answer.code, answer.reason),
        source => format!("{} from {source}{server}: {}", answer.code, answer.reason),
    };
    let lines = answer.records.iter().chain([&source]);
    lines.map(|line| printable(line) + "\n").collect()
}

async fn stats(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let counters: Counters = client.http().get("/mesh/v1/counters").await?;
    // The `dns-own-name` counter holds the queries that the eBPF dataplane answered itself. They never reach the DNS
    // server, so its counters do not include them.
    let by_kernel = counters
        .paths
        .get("dns-own-name")
        .map(|traffic| ("kernel", traffic.packets));
    let by_server = counters.dns.iter().map(|(name, count)| (name.as_str(), *count));
    let lines = by_kernel
        .into_iter()
        .chain(by_server)
        .map(|(name, count)| format!("{name}: {count}\n"));
    Ok(output.raw(&lines.collect::<String>())?)
}

async fn watch(args: &WatchArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut lines = client.http().json_lines("/mesh/v1/dns/questions").await?;
    while let Some(record) = lines.next::<DnsQueryRecord>().await? {
        let line = match &args.format {
            None => format_query(&record),
            Some(format) => {
                let value = serde_json::to_value(&record).map_err(|error| CliError::Output(error.into()))?;
                formatted::<DnsQueryRecord>(format, &value)?
            }
        };
        output.line(&line)?;
    }
    Ok(())
}

fn format_query(record: &DnsQueryRecord) -> String {
    let DnsQueryRecord {
        time,
        task,
        name,
        kind,
        code,
        answers,
        left_out,
    } = record;
    let task = if task.is_empty() { "node" } else { task };
    let name = printable(name);
    let before = if *left_out > 0 {
        format!("… {left_out} more\n")
    } else {
        String::new()
    };
    let answers = answers
        .iter()
        .flat_map(|answer| [" ", answer.as_str()])
        .collect::<String>();
    format!(
        "{before}{time} {task} {name} {kind}: {code}{}",
        printable(&answers)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_dns_watch_contains_no_control_characters() {
        let record = DnsQueryRecord {
            answers: vec!["\x1b[31m\nforged".to_owned()],
            ..DnsQueryRecord::default()
        };
        assert!(!format_query(&record).contains(char::is_control));
    }
}
