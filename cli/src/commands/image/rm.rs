//! The `meshctl image rm` command.

use clap::Args;
use mesh_api::engine::image::ImageRemoval;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl image rm`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl image rm app:1")]
pub struct RmArgs {
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Force removal of the image
    #[arg(short, long)]
    force: bool,
    /// Accepted for Docker compatibility and ignored, because images have no parent images
    #[arg(long, hide = true)]
    no_prune: bool,
}

/// Removes the images in order. If the daemon rejects a removal, prints the error, continues and fails at the end.
pub async fn run(args: &RmArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let mut failed = false;
    for name in &args.images {
        match client.remove_image(name, args.force).await {
            Ok(removals) => {
                removals
                    .iter()
                    .try_for_each(|removal| output.line(&line(removal, "Untagged", "Deleted")))?;
            }
            Err(error @ CliError::Daemon { .. }) => {
                output.note(&error.to_string());
                failed = true;
            }
            Err(error) => return Err(error),
        }
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

/// Formats one result of an image removal as `PREFIX: IMAGE`. The argument `deleted` is the prefix for a deleted image,
/// and the argument `untagged` is the prefix for a removed tag. The prefixes are arguments because Docker capitalizes
/// them in `image rm` but not in `image prune`.
pub fn line(removal: &ImageRemoval, untagged: &str, deleted: &str) -> String {
    match removal {
        ImageRemoval { deleted: id, .. } if !id.is_empty() => format!("{deleted}: {id}"),
        removal => format!("{untagged}: {}", removal.untagged),
    }
}
