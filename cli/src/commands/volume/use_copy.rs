//! The `meshctl volume use` command.

use clap::Args;
use mesh_api::percent_encode;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl volume use`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl volume use data n2\n  meshctl volume use --empty data")]
pub struct UseArgs {
    /// Volume name
    volume: String,
    /// Node whose copy becomes the current copy. Writes that only other copies have are given up
    #[arg(required_unless_present = "empty")]
    node: Option<String>,
    /// Give up the volume's data, and start with an empty volume
    #[arg(long, conflicts_with = "node")]
    empty: bool,
}

/// Selects a volume's current copy. The command deletes no files.
pub async fn run(args: &UseArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let UseArgs { volume, node, empty } = args;
    let (name, holder) = (
        percent_encode(volume),
        percent_encode(node.as_deref().unwrap_or_default()),
    );
    let path = format!("/mesh/v1/volumes/{name}/use?node={holder}&empty={empty}");
    client.http().post::<serde_json::Value>(&path, &()).await?;
    let outcome = node.as_ref().map_or_else(
        || "start empty".to_owned(),
        |node| format!("continue with the copy on {node}"),
    );
    Ok(output.line(&format!(
        "Volume {volume} will {outcome}. Any other copies stay on their nodes until you remove them."
    ))?)
}
