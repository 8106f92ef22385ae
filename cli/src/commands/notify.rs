//! The `meshctl notify` commands, which set the URLs that receive notifications.

use clap::builder::PossibleValuesParser;
use clap::{Subcommand, ValueEnum};
use mesh_api::status::{Receiver, ReceiverRequest, WEBHOOK_TYPES};
use serde_json::Value;

use super::swarm::upgrade::require_finalized;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::text::printable;
use crate::prompt::read_secret;

const NOTIFICATIONS: &str = "/mesh/v1/notifications";

/// Subcommands of `meshctl notify`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Read a URL from standard input, send a test to it, and store it
    #[command(
        after_help = "The URL is a secret, so it cannot be an argument. It is stored only if the test succeeds.\n\n\
             Examples:\n  meshctl notify set webhook\n  meshctl notify set webhook --events\n  \
             meshctl notify set webhook --type teams < relay-url.txt\n  \
             meshctl notify set heartbeat < heartbeat-url.txt"
    )]
    Set {
        /// The purpose of the URL
        kind: Kind,
        /// The service behind the webhook, for a relay or a server of your own [default: detected]
        #[arg(long = "type", value_name = "TYPE", value_parser = PossibleValuesParser::new(WEBHOOK_TYPES))]
        webhook_type: Option<String>,
        /// Also send releases, rollbacks and reboots to the webhook
        #[arg(long)]
        events: bool,
        #[arg(hide = true)]
        url: Option<String>,
    },
    /// List the URLs' hosts, and the errors of the last requests
    #[command(visible_alias = "list", after_help = "Examples:\n  meshctl notify ls")]
    Ls {
        /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Host}}'
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Send a test to a stored URL
    #[command(after_help = "Examples:\n  meshctl notify test webhook")]
    Test {
        /// The purpose of the URL
        kind: Kind,
    },
    /// Remove a stored URL
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  meshctl notify rm heartbeat"
    )]
    Rm {
        /// The purpose of the URL
        kind: Kind,
    },
}

/// The purpose of a URL.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Kind {
    /// Receives a message for the start and the end of each problem
    Webhook,
    /// Is requested every minute, so that another service notices if the whole cluster is down
    Heartbeat,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Heartbeat => "heartbeat",
        }
    }

    fn path(self) -> String {
        format!("{NOTIFICATIONS}/{}", self.name())
    }
}

const FIELDS: &[(&str, &str)] = &[
    ("Kind", "KIND"),
    ("Type", "TYPE"),
    ("Host", "HOST"),
    ("Events", "EVENTS"),
    ("Error", "ERROR"),
];
const COLUMNS: &[&str] = &["Kind", "Type", "Host", "Events", "Error"];

/// Runs a `meshctl notify` command.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Set {
            kind, url: Some(_), ..
        } => Err(CliError::Usage(format!(
            "the URL is a secret, and other users can see arguments; run `meshctl notify set {}` and paste the URL, or \
             pipe it in",
            kind.name()
        ))),
        Verb::Set {
            kind: Kind::Heartbeat,
            webhook_type: Some(_),
            ..
        } => Err(CliError::Usage(
            "only a webhook has a type; remove --type".to_owned(),
        )),
        Verb::Set {
            kind: Kind::Heartbeat,
            events: true,
            ..
        } => Err(CliError::Usage(
            "only a webhook receives events; remove --events".to_owned(),
        )),
        Verb::Set {
            kind,
            webhook_type,
            events,
            url: None,
        } => {
            if events || webhook_type.is_some() {
                require_finalized("--events or --type", client).await?;
            }
            let request = ReceiverRequest {
                url: read_secret("URL: ", output)?,
                webhook_type: webhook_type.unwrap_or_default(),
                events,
            };
            set(kind, &request, client, output).await
        }
        Verb::Ls { format } => {
            let all: Vec<Receiver> = client.http().get(NOTIFICATIONS).await?;
            let rows = all
                .into_iter()
                .map(|it| {
                    let events = if it.events { "yes" } else { "no" }.to_owned();
                    Row::new(FIELDS, [it.kind, it.webhook_type, it.host, events, it.error])
                })
                .collect();
            Listing {
                fields: FIELDS,
                columns: COLUMNS,
                rows,
            }
            .show(
                &ListArgs {
                    format,
                    ..ListArgs::default()
                },
                output,
            )
        }
        Verb::Test { kind } => {
            client
                .http()
                .post::<Value>(&format!("{}/test", kind.path()), &Value::Null)
                .await?;
            Ok(output.line(&format!("The {} has accepted the test.", kind.name()))?)
        }
        Verb::Rm { kind } => {
            client.http().delete::<Value>(&kind.path()).await?;
            Ok(output.line(kind.name())?)
        }
    }
}

async fn set(
    kind: Kind,
    request: &ReceiverRequest,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    client.http().post::<Value>(&kind.path(), request).await?;
    if matches!(kind, Kind::Heartbeat) {
        return Ok(output
            .line("The URL has accepted a test request, and the leader will request it every minute.")?);
    }
    let all: Vec<Receiver> = client.http().get(NOTIFICATIONS).await?;
    let stored = all
        .into_iter()
        .find(|it| it.kind == kind.name())
        .unwrap_or_default();
    let subjects = if stored.events {
        "problems, releases, rollbacks and reboots"
    } else {
        "problems"
    };
    output.line(&format!(
        "The webhook has accepted a test message, and will receive the cluster's {subjects}."
    ))?;
    match stored.webhook_type.as_str() {
        "" | "generic" => {}
        "teams" => output.line(
            "Its type is teams. A workflow accepts a message before it runs, so check that the test has appeared.",
        )?,
        name => output.line(&format!("Its type is {}.", printable(name)))?,
    }
    Ok(())
}
