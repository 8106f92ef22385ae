//! The `meshctl certificate` commands, which manage the certificates of HTTPS routes.

use clap::Subcommand;
use mesh_api::certificate::{Certificate, InternalAuthority};
use serde_json::Value;

use super::for_each::for_each;
use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};

const CERTIFICATES: &str = "/mesh/v1/certificates";

/// Subcommands of `meshctl certificate`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Print the root certificate of the internal CA, which signs for hosts without a public certificate
    #[command(after_help = "Examples:\n  meshctl certificate ca > mesh-ca.pem")]
    Ca {
        /// Replace the internal CA and the ACME account first. Clients that trust the old root need the new one at once
        #[arg(long)]
        rotate: bool,
    },
    /// List certificates with their expiry and last error
    #[command(visible_alias = "list", after_help = "Examples:\n  meshctl certificate ls")]
    Ls {
        /// Only display hosts
        #[arg(short, long)]
        quiet: bool,
        /// Format output as 'table', 'table TEMPLATE' or 'json', or using a Go template, such as '{{.Host}}'
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Retry a failed order now, or replace a certificate and its key. Each use counts towards the CA's rate limits
    #[command(after_help = "Examples:\n  meshctl certificate renew shop.example.com")]
    Renew {
        /// Hosts of HTTPS routes
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
}

const FIELDS: &[(&str, &str)] = &[
    ("Host", "HOST"),
    ("Issuer", "ISSUER"),
    ("State", "STATE"),
    ("ExpiresAt", "EXPIRES"),
    ("NextAttemptAt", "NEXT ATTEMPT"),
    ("Error", "ERROR"),
    ("Remedy", "REMEDY"),
    ("Note", "NOTE"),
];
const COLUMNS: &[&str] = &["Host", "Issuer", "State", "ExpiresAt", "NextAttemptAt"];

/// Runs a `meshctl certificate` command.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Ca { rotate } => {
            if rotate {
                client
                    .http()
                    .post::<Value>("/mesh/v1/certificate-authority/rotate", &Value::Null)
                    .await?;
            }
            let authority: InternalAuthority = client.http().get("/mesh/v1/certificate-authority").await?;
            output.line(authority.root_certificate.trim_end())?;
        }
        Verb::Ls { quiet, format } => {
            let all: Vec<Certificate> = client.http().get(CERTIFICATES).await?;
            let notes: Vec<_> = all
                .iter()
                .filter(|_| !quiet && format.is_none())
                .filter_map(note)
                .collect();
            let row = |it: Certificate| {
                Row::new(
                    FIELDS,
                    [
                        it.host,
                        it.issuer,
                        it.state,
                        it.expires_at,
                        it.next_attempt_at,
                        it.error,
                        it.remedy,
                        it.note,
                    ],
                )
            };
            Listing {
                fields: FIELDS,
                columns: COLUMNS,
                rows: all.into_iter().map(row).collect(),
            }
            .show(
                &ListArgs {
                    quiet,
                    format,
                    ..ListArgs::default()
                },
                output,
            )?;
            for note in notes {
                output.note(&note);
            }
        }
        Verb::Renew { hosts } => {
            let renew = async |host: &str| {
                let path = format!("{CERTIFICATES}/{}/renew", percent_encode(host));
                client.http().post::<Value>(&path, &Value::Null).await.map(drop)
            };
            for_each(&hosts, output, renew).await?;
            output.note("The renewal has started. `meshctl certificate ls` shows its result.");
        }
    }
    Ok(())
}

fn note(
    Certificate {
        host,
        error,
        remedy,
        note,
        ..
    }: &Certificate,
) -> Option<String> {
    if error.is_empty() {
        (!note.is_empty()).then(|| format!("{host}: {note}"))
    } else {
        Some(format!("{host}: {error}; {remedy}"))
    }
}
