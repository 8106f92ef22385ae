//! The commands `meshctl policy` and `meshctl explain`.

use clap::{Args, Subcommand};
use mesh_api::percent_encode;
use mesh_api::policy::{ConnectionCheck, PolicyReport, PolicyRule};

use crate::client::Client;
use crate::commands::map;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::printable;

/// Subcommands of `meshctl policy`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List network policy rules, with counts of allowed connections and violations
    #[command(
        alias = "list",
        after_help = "Filters: service, label, action=allow|audit|deny\n\nExamples:\n  meshctl policy ls\n  \
                      meshctl policy ls --filter service=db\n  meshctl policy ls --filter action=audit"
    )]
    Ls(ListArgs),
    /// Print a Compose file with the labels that allow exactly the observed traffic of a stack
    Learn(map::LearnArgs),
}

/// Arguments of `meshctl explain`.
#[derive(Debug, Args)]
#[command(
    after_help = "Checks DNS, the network, the backends that the node uses, the path between the nodes, network \
                        policy, recent failures and the listening socket. For a URL, also checks the gateways and \
                        their ports, the route and the certificate. A step that could not be tested is marked 'not \
                        checked'. Exits with status 1 if all or some connections fail, or if the source's node does \
                        not respond.\n\n\
                        Examples:\n  \
                        meshctl explain https://shop.example.com/cart\n  \
                        meshctl explain 203.0.113.7 https://shop.example.com/admin\n  \
                        meshctl explain app db:5432\n  meshctl explain app api.example.com:443\n  \
                        meshctl explain 203.0.113.7 web:8080\n  meshctl explain 2001:db8::7 web:8080\n  \
                        meshctl explain app.1 10.248.1.9:53/udp"
)]
pub struct ExplainArgs {
    /// Source of the connection: a service, a job, a task, or the IP address of a task or external client. A URL
    /// needs no source
    #[arg(value_name = "SOURCE|URL")]
    source: String,
    /// Destination name or address, with a port. If the source is an external client, specify a service or node and a
    /// published port
    #[arg(value_name = "TARGET:PORT|URL")]
    target: Option<String>,
    /// Print the checks as JSON
    #[arg(long, value_name = "FORMAT", value_parser = ["json"])]
    format: Option<String>,
}

const FIELDS: &[(&str, &str)] = &[
    ("Service", "SERVICE"),
    ("Label", "LABEL"),
    ("Rule", "RULE"),
    ("Action", "ACTION"),
    ("Count", "COUNT"),
];

/// Runs the selected subcommand of `meshctl policy`.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Ls(args) => list(&args, client, output).await,
        Verb::Learn(args) => map::learn(&args, client, output).await,
    }
}

async fn list(args: &ListArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let filters = args.filters();
    let checked = filters.check(&["service", "label", "action"]);
    checked
        .and_then(|()| filters.check_values("label", &mesh_policy::Label::ALL.map(mesh_policy::Label::key)))
        .and_then(|()| filters.check_values("action", &["allow", "audit", "deny"]))
        .map_err(|error| CliError::Usage(error.to_string()))?;
    let report: PolicyReport = client.http().get("/mesh/v1/policy").await?;
    report
        .warnings
        .iter()
        .for_each(|warning| output.note(&format!("WARNING: {}", printable(warning))));
    if report.default != "allow" {
        let mode = printable(&report.default);
        output.note(&format!(
            "The default policy is {mode}. It is listed as mesh.allow for services without that label."
        ));
    }
    let is_wanted = |rule: &PolicyRule| {
        let fields = [
            ("service", &rule.service),
            ("label", &rule.label),
            ("action", &rule.action),
        ];
        fields
            .into_iter()
            .all(|(name, value)| filters.any(name, |wanted| wanted == value))
    };
    let row = |PolicyRule {
                   service,
                   label,
                   rule,
                   action,
                   count,
               }| {
        let rule = if rule.is_empty() {
            "(other)".to_owned()
        } else {
            rule
        };
        Row::new(FIELDS, [service, label, rule, action, count.to_string()])
    };
    let rows = report.rules.into_iter().filter(is_wanted).map(row).collect();
    Listing {
        fields: FIELDS,
        columns: &["Service", "Label", "Rule", "Action", "Count"],
        rows,
    }
    .show(args, output)
}

/// Runs `meshctl explain`, which checks whether a connection would succeed, and prints the result of each check. Fails
/// if any check fails.
pub async fn explain(args: &ExplainArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let (source, target) = match &args.target {
        Some(target) => (percent_encode(&args.source), percent_encode(target)),
        None if args.source.contains("://") => (percent_encode(""), percent_encode(&args.source)),
        None => {
            return Err(CliError::Usage(
                "specify SOURCE TARGET:PORT, or a URL such as https://HOST/PATH".to_owned(),
            ));
        }
    };
    let checks: Vec<ConnectionCheck> = match client
        .http()
        .get(&format!("/mesh/v1/explain?source={source}&target={target}"))
        .await
    {
        Err(CliError::Daemon {
            status: 400, message, ..
        }) => return Err(CliError::Usage(message)),
        checks => checks?,
    };
    if args.format.is_some() {
        output.json(&serde_json::to_value(&checks).map_err(|error| CliError::Output(error.into()))?)?;
    } else {
        let width = checks.iter().map(|it| it.check.len()).fold(9, usize::max);
        let indent = checks.iter().map(|it| it.status.text().len()).fold(7, usize::max);
        for ConnectionCheck {
            check,
            status,
            detail,
            fix,
        } in &checks
        {
            output.line(&printable(&format!(
                "{:<indent$} {check:<width$} {detail}",
                status.text()
            )))?;
            if !fix.is_empty() {
                output.line(&printable(&format!("{:<indent$} {:<width$} {fix}", "", "fix:")))?;
            }
        }
    }
    if checks.iter().any(|check| check.status.is_failure()) {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}
