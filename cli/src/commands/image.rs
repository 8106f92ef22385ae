//! The `meshctl image` command, which manages the images on the connected node.

mod import;
mod load;
mod ls;
mod prune;
mod pull;
mod rm;
mod save;

use clap::{Args, Subcommand};

use crate::client::Client;
use crate::commands::inspect::inspect;
use crate::error::CliError;
use crate::output::Output;

pub use self::ls::{LsArgs, run as list};
pub use self::pull::{PullArgs, fetch, run as pull};

/// Subcommands of `meshctl image`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List images
    #[command(alias = "list")]
    Ls(LsArgs),
    /// Load an image from a tar archive or STDIN
    Load(load::LoadArgs),
    /// Download an image from a registry
    Pull(PullArgs),
    /// Import the contents from a tarball to create a filesystem image
    Import(import::ImportArgs),
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save(save::SaveArgs),
    /// Create a tag TARGET that refers to SOURCE
    #[command(after_help = "Examples:\n  meshctl image tag app:1 app:latest")]
    Tag {
        /// Name or ID of the existing image
        #[arg(value_name = "SOURCE[:TAG]")]
        source: String,
        /// New name and optional tag
        #[arg(value_name = "TARGET[:TAG]")]
        target: String,
    },
    /// Display detailed information on one or more images
    Inspect(InspectArgs),
    /// Remove one or more images
    #[command(alias = "remove")]
    Rm(rm::RmArgs),
    /// Remove unused images
    Prune(prune::PruneArgs),
}

/// Arguments of `meshctl image inspect`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl image inspect app:1\n  meshctl image inspect app:1 -f '{{.Config.Cmd}}'"
)]
pub struct InspectArgs {
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Ls(args) => list(&args, client, output).await,
        Verb::Load(args) => load::run(&args, client, output).await,
        Verb::Pull(args) => pull(&args, client, output).await,
        Verb::Import(args) => import::run(&args, client, output).await,
        Verb::Save(args) => save::run(&args, client, output).await,
        Verb::Tag { source, target } => client.tag_image(&source, &target).await,
        Verb::Inspect(args) => {
            inspect(
                "images",
                "image",
                &args.images,
                args.format.as_deref(),
                client,
                output,
            )
            .await
        }
        Verb::Rm(args) => rm::run(&args, client, output).await,
        Verb::Prune(args) => prune::run(&args, client, output).await,
    }
}
