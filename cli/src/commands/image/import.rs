//! The `meshctl image import` command.

use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::http::upload::Source;
use crate::output::Output;

/// Arguments of `meshctl image import`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl image import rootfs.tar app:1 -c 'CMD [\"/bin/app\"]'\n  tar -C rootfs -c . | meshctl image import - app:1 -c 'ENTRYPOINT [\"/bin/app\"]' -c 'USER 1000'"
)]
pub struct ImportArgs {
    /// Tar archive of a root filesystem, or '-' to read from STDIN
    #[arg(value_name = "FILE|-")]
    file: String,
    /// Name and optional tag for the new image
    #[arg(value_name = "REPOSITORY[:TAG]")]
    name: Option<String>,
    /// Apply Dockerfile instruction to the created image
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Set commit message for imported image
    #[arg(short, long, value_name = "TEXT", default_value = "")]
    message: String,
}

/// Uploads the archive and prints the ID of the new image.
pub async fn run(args: &ImportArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let root = match args.file.as_str() {
        "-" => Source::standard_input(
            "pipe in a tar archive, as in `tar -C rootfs -c . | meshctl image import - app:1`",
        )?,
        path => Source::file(path)?,
    };
    let name = args.name.as_deref().unwrap_or_default();
    let id = client
        .import_image(root, name, &args.change, &args.message)
        .await?;
    Ok(output.line(&id)?)
}
