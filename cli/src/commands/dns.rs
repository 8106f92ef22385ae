//! `meshctl dns`: what tasks ask for, and what they are answered.

use clap::{Args, Subcommand};
use mesh_api::mesh::{Counters, NameAnswer, NameQuestion};

use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::formatted;
use crate::output::text::printable;

/// `meshctl dns …`
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Ask a task's name server, and show where the answer comes from
    #[command(
        after_help = "The task's /etc/hosts and its own search domains are left to its resolver: give the whole name.\n\nExamples:\n  meshctl dns query web\n  meshctl dns query --from app.1 tasks.web\n  meshctl dns query 10.0.1.2\n  meshctl dns query -t SRV web"
    )]
    Query(QueryArgs),
    /// Show how many questions the node has answered: in the kernel, and all others by its DNS server
    #[command(
        after_help = "Of the server's `queries`, `own` were for names of the cluster and `nxdomain` for such as it does not have; `cached` and `forwarded` for other names, of which `failed` found no upstream server. `refused` came from unknown clients, and `limited` beyond a client's share. What `dns query` has forwarded counts there, too."
    )]
    Stats,
    /// Stream questions as the node answers them
    #[command(
        after_help = "At most 500 a second are shown.\n\nExamples:\n  meshctl dns watch\n  meshctl --node n2 dns watch --format '{{.Task}} {{.Name}} {{.Code}}'"
    )]
    Watch(WatchArgs),
}

/// `meshctl dns watch`
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Format output: 'json' or a Go template such as '{{.Name}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// `meshctl dns query`
#[derive(Debug, Args)]
pub struct QueryArgs {
    /// Name to look up, or an address to find the name of
    name: String,
    /// Ask as this container, on whichever node it is [default: as one in all networks of the node, of which the first with the name answers]
    #[arg(long, value_name = "CONTAINER")]
    from: Option<String>,
    /// Type of the records, such as A, AAAA, PTR or SRV
    #[arg(short = 't', long = "type", value_name = "TYPE", default_value = "", hide_default_value = true)]
    kind: String,
    /// Format output: 'json' or a Go template such as '{{.Code}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs the command.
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
    let asked = format!("{path}?name={}&type={}", percent_encode(&args.name), percent_encode(&args.kind));
    let answer: NameAnswer = client.http().get(&asked).await?;
    let Some(format) = &args.format else { return Ok(output.raw(&pretty(&answer))?) };
    let value = serde_json::to_value(&answer).map_err(|error| CliError::Output(error.into()))?;
    Ok(output.line(&formatted::<NameAnswer>(format, &value)?)?)
}

fn pretty(answer: &NameAnswer) -> String {
    let server = if answer.server.is_empty() { String::new() } else { format!(" {}", answer.server) };
    let source = match answer.source.as_str() {
        "nobody" => format!("{}: {}", answer.code, answer.reason),
        source => format!("{} from {source}{server}: {}", answer.code, answer.reason),
    };
    let lines = answer.records.iter().chain([&source]);
    lines.map(|line| printable(line) + "\n").collect()
}

async fn stats(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let counters: Counters = client.http().get("/mesh/v1/counters").await?;
    // These questions never get to the server.
    let by_programs = counters.paths.get("dns-own-name").map(|traffic| ("kernel", traffic.packets));
    let by_server = counters.dns.iter().map(|(name, count)| (name.as_str(), *count));
    let lines = by_programs.into_iter().chain(by_server).map(|(name, count)| format!("{name}: {count}\n"));
    Ok(output.raw(&lines.collect::<String>())?)
}

async fn watch(args: &WatchArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut lines = client.http().json_lines("/mesh/v1/dns/questions").await?;
    while let Some(question) = lines.next::<NameQuestion>().await? {
        let line = match &args.format {
            None => question_line(&question),
            Some(format) => {
                let value =
                    serde_json::to_value(&question).map_err(|error| CliError::Output(error.into()))?;
                formatted::<NameQuestion>(format, &value)?
            }
        };
        output.line(&line)?;
    }
    Ok(())
}

fn question_line(question: &NameQuestion) -> String {
    let NameQuestion { time, task, name, kind, code, answers, left_out } = question;
    let task = if task.is_empty() { "node" } else { task };
    let name = printable(name);
    let before = if *left_out > 0 { format!("… {left_out} more\n") } else { String::new() };
    let answers = answers.iter().flat_map(|answer| [" ", answer.as_str()]).collect::<String>();
    format!("{before}{time} {task} {name} {kind}: {code}{}", printable(&answers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_writes_no_lines_or_colours_of_its_own() {
        let question =
            NameQuestion { answers: vec!["\x1b[31m\nforged".to_owned()], ..NameQuestion::default() };
        assert!(!question_line(&question).contains(char::is_control));
    }
}
