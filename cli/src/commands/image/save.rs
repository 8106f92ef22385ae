//! The `meshctl image save` command.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::file::OutputFile;

/// Arguments of `meshctl image save`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl image save -o app.tar app:1\n  meshctl image save app:1 | docker load"
)]
pub struct SaveArgs {
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Streams the image archive to `--output` or to standard output. Fails if it would write to a terminal.
pub async fn run(args: &SaveArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let Some(path) = &args.output else {
        if io::stdout().is_terminal() && output.interactive {
            let reason = "cowardly refusing to save to a terminal. Use the -o flag or redirect";
            return Err(CliError::Usage(reason.to_owned()));
        }
        return client
            .save_images(&args.images, |bytes| output.bytes(bytes))
            .await;
    };
    let mut file = OutputFile::create(path, 0o666)?;
    client
        .save_images(&args.images, |bytes| file.write(bytes))
        .await?;
    file.finish()
}
