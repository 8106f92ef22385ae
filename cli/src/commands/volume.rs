//! The `meshctl volume` command, which manages the volumes of the connected node and of the cluster.

pub mod locations;
mod ls;
mod prune;
pub mod rm;
pub mod transfer;
mod use_copy;

use clap::{Args, Subcommand};
use mesh_api::engine::volume::{LOCAL, VolumeCreate};

use crate::client::Client;
use crate::commands::inspect::inspect;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::label;

/// Subcommands of `meshctl volume`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a volume on the node
    Create(CreateArgs),
    /// List the volumes on the node, or on all nodes
    #[command(alias = "list")]
    Ls(ls::LsArgs),
    /// Display detailed information on one or more volumes
    #[command(after_help = "Examples:\n  meshctl volume inspect data --format '{{.Mountpoint}}'")]
    Inspect {
        /// Volume names
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Format output as 'json' or using a Go template
        #[arg(short, long, value_name = "FORMAT")]
        format: Option<String>,
    },
    /// Remove one or more volumes
    #[command(alias = "remove")]
    Rm(rm::RmArgs),
    /// Remove unused volumes from the node
    Prune(prune::PruneArgs),
    /// Move a volume and its tasks to another node. Run this command on a manager
    Move(transfer::MoveArgs),
    /// Choose the copy with which a blocked volume continues, or give up its data. Run this command on a manager
    Use(use_copy::UseArgs),
    /// Save the contents of a volume as a tar archive. Run this command on a manager
    Backup(transfer::BackupArgs),
    /// Replace the contents of a volume with a tar archive. Run this command on a manager
    Restore(transfer::RestoreArgs),
}

/// Arguments of `meshctl volume create`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl volume create data\n  meshctl volume create -o type=nfs -o device=:/srv -o o=addr=192.0.2.9 shared"
)]
pub struct CreateArgs {
    /// Volume name [default: a random name]
    #[arg(default_value = "", hide_default_value = true)]
    volume: String,
    /// Specify volume driver name
    #[arg(short, long, default_value = LOCAL)]
    driver: String,
    /// Set metadata for a volume
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Set driver specific options
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = label)]
    opt: Vec<(String, String)>,
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Create(args) => create(args, client, output).await,
        Verb::Ls(args) => ls::run(&args, client, output).await,
        Verb::Inspect { volumes, format } => {
            let shown = inspect("volumes", "volume", &volumes, format.as_deref(), client, output).await;
            with_location_hints(shown, &volumes, client, output).await
        }
        Verb::Rm(args) => rm::run(&args, client, output).await,
        Verb::Prune(args) => prune::run(&args, client, output).await,
        Verb::Move(args) => transfer::move_volume(&args, client, output).await,
        Verb::Use(args) => use_copy::run(&args, client, output).await,
        Verb::Backup(args) => transfer::backup(&args, client, output).await,
        Verb::Restore(args) => transfer::restore(&args, client, output).await,
    }
}

/// Returns `outcome` unchanged. If the command failed for some of `volumes`, first prints a hint for each volume that
/// is on another node.
async fn with_location_hints(
    outcome: Result<(), CliError>,
    volumes: &[String],
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    if matches!(outcome, Err(CliError::AlreadyReported)) {
        // Print hints about which nodes hold the volumes. The hints are optional, so ignore errors. For example, the
        // lookup fails on a worker, which cannot list the cluster's volumes.
        let _ = locations::print_locations(volumes, client, output).await;
    }
    outcome
}

/// Creates the volume and prints its name.
async fn create(args: CreateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let request = VolumeCreate {
        name: args.volume,
        driver: args.driver,
        driver_opts: args.opt.into_iter().collect(),
        labels: args.label.into_iter().collect(),
        ..VolumeCreate::default()
    };
    Ok(output.line(&client.create_volume(&request).await?.name)?)
}
