//! The `meshctl swarm upgrade` commands, which show and complete a rolling upgrade of meshd.

use clap::Subcommand;
use mesh_api::label::CLIENTS;
use mesh_api::mesh::{ChangedDefault, NodeVersions, UpgradeStatus};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};

/// Subcommands of `meshctl swarm upgrade`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Show the versions that each node supports, and the services that finalizing alters
    #[command(after_help = "Examples:\n  meshctl swarm upgrade status")]
    Status {
        /// Format output as 'json' or using a Go template
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Upgrade the cluster version once all nodes run the new release. Nodes cannot be downgraded afterwards
    #[command(after_help = "Examples:\n  meshctl swarm upgrade finalize")]
    Finalize {
        /// Close the ports of databases even if public clients have recently used them
        #[arg(long)]
        confirm: bool,
    },
}

const ENDPOINT: &str = "/mesh/v1/upgrade";

const FIELDS: &[(&str, &str)] = &[
    ("Hostname", "HOSTNAME"),
    ("EngineVersion", "ENGINE VERSION"),
    ("Supported", "SUPPORTED VERSIONS"),
    ("ClusterVersion", "CLUSTER VERSION"),
];
const COLUMNS: &[&str] = &["Hostname", "EngineVersion", "Supported", "ClusterVersion"];

/// Fails unless the cluster has version 5, which `feature` needs. A leader of 0.4.0 would accept the request without it.
pub async fn require_finalized(feature: &str, client: &Client) -> Result<(), CliError> {
    let status: UpgradeStatus = client.http().get(ENDPOINT).await?;
    if status.cluster_version >= 5 {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{feature} needs cluster version 5, so nothing was changed; upgrade all nodes, and run `meshctl swarm upgrade \
         finalize`"
    )))
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let UpgradeStatus {
        cluster_version: before,
        nodes,
        database_ports,
        changed_defaults,
        ..
    } = client.http().get(ENDPOINT).await?;
    match verb {
        Verb::Status { format } => {
            note_database_ports("Finalizing closes", &database_ports, output);
            note_changed_defaults(&changed_defaults, output);
            let rows = nodes.into_iter().map(|node| row(node, before)).collect();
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
        Verb::Finalize { confirm } => {
            let query = if confirm { "?confirm=1" } else { "" };
            let UpgradeStatus {
                cluster_version: after,
                backup,
                database_ports,
                ..
            } = client
                .http()
                .post(&format!("{ENDPOINT}/finalize{query}"), &())
                .await?;
            if after != before {
                note_database_ports("Closed", &database_ports, output);
            }
            if !backup.is_empty() {
                output.line(&format!("The leader saved a backup as {backup}."))?;
            }
            Ok(output.line(&if after == before {
                format!("The cluster already runs at version {after}, and no node supports a later version.")
            } else {
                format!("Raised the cluster version from {before} to {after}.")
            })?)
        }
    }
}

fn note_database_ports(verb: &str, ports: &[String], output: &mut Output) {
    if !ports.is_empty() {
        output.note(&format!(
            "{verb} these database ports to public addresses, because their services have no label {CLIENTS}:\n  {}",
            ports.join("\n  ")
        ));
    }
}

fn note_changed_defaults(changes: &[ChangedDefault], output: &mut Output) {
    if !changes.is_empty() {
        output.note(
            "New defaults alter these services once you finalize. The changelog has a remedy for each:",
        );
    }
    for ChangedDefault { change, services } in changes {
        output.note(&format!("  {}\n    {change}.", services.join(", ")));
    }
}

fn row(versions: NodeVersions, cluster_version: u16) -> Row {
    let NodeVersions {
        node,
        engine_version,
        min_cluster_version: min,
        max_cluster_version: max,
    } = versions;
    let supported = if min == max {
        min.to_string()
    } else {
        format!("{min}-{max}")
    };
    Row::new(
        FIELDS,
        [node, engine_version, supported, cluster_version.to_string()],
    )
}
