//! The `meshctl secret create` and `meshctl config create` commands.

use std::fs::File;
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mesh_api::engine::content::{Base64, ContentSpec};
use serde_json::json;

use crate::client::{Client, ContentKind};
use crate::commands::unsupported::UnsupportedContentFlags;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::label;

/// Maximum number of bytes to read from the input file. The limit prevents reading forever from a file such as
/// `/dev/zero`. It is one byte more than the API accepts, so an oversized file is rejected instead of silently
/// truncated.
const MAX_READ: u64 = (1000 << 10) + 1;

/// Arguments of `meshctl secret create` and `meshctl config create`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl secret create db.password ./password.txt\n  printf hunter2 | meshctl secret create db.password -\n  meshctl config create -l tier=front site.conf ./site.conf"
)]
pub struct CreateArgs {
    /// Name of the new secret or config
    #[arg(value_name = "NAME")]
    name: String,
    /// File to read the content from, or '-' to read from STDIN
    #[arg(value_name = "FILE|-")]
    file: String,
    /// Add a label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Treat the content as a template that is rendered for each task. The 'golang' driver supports expressions such as
    /// {{.Task.Slot}}, {{env "X"}} and {{secret "TARGET"}}
    #[arg(long, value_name = "DRIVER")]
    template_driver: Option<String>,
    #[command(flatten)]
    unsupported: UnsupportedContentFlags,
}

/// Creates a secret or config and prints its ID.
pub async fn run(
    kind: ContentKind,
    args: CreateArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    args.unsupported.check()?;
    let data = read_data(&args.file).map_err(|source| CliError::File {
        path: args.file,
        source,
    })?;
    let spec = ContentSpec {
        name: args.name,
        labels: args.label.into_iter().collect(),
        data: Some(Base64(STANDARD.encode(data))),
        templating: args.template_driver.map(|driver| json!({"Name": driver})),
        ..ContentSpec::default()
    };
    let id = client.create_content(kind, &spec).await?;
    Ok(output.line(&id)?)
}

/// Reads up to [`MAX_READ`] bytes from a file, or from standard input if `path` is `-`.
pub fn read_data(path: &str) -> std::io::Result<Vec<u8>> {
    let source: Box<dyn Read> = match path {
        "-" => Box::new(std::io::stdin()),
        path => Box::new(File::open(path)?),
    };
    let mut data = Vec::new();
    source.take(MAX_READ).read_to_end(&mut data)?;
    Ok(data)
}
