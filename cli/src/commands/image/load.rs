//! The `meshctl image load` command.

use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::http::upload::Source;
use crate::output::Output;

/// Arguments of `meshctl image load`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  docker save app:1 | meshctl image load\n  meshctl --node n2 image load -i app.tar.gz"
)]
pub struct LoadArgs {
    /// Read from tar archive file, instead of STDIN
    #[arg(short, long, value_name = "FILE")]
    input: Option<String>,
    /// Suppress the load output
    #[arg(short, long)]
    quiet: bool,
}

/// Uploads the image archive. Prints the loaded images if `--quiet` is not set.
pub async fn run(args: &LoadArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let archive = match &args.input {
        Some(path) => Source::file(path)?,
        None => Source::standard_input(
            "use --input FILE, or pipe in a tar archive, as in `docker save app:1 | meshctl image load`",
        )?,
    };
    let loaded = client.load_images(archive).await?;
    if args.quiet {
        Ok(())
    } else {
        Ok(output.raw(&loaded)?)
    }
}
