//! The `meshctl version` command.

use clap::Args;
use mesh_api::engine::system::VersionResponse;
use serde::Deserialize;
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::template::formatted;

/// Arguments of `meshctl version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Format output as 'json' or using a Go template, such as '{{.Server.Version}}'
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// The type of the data that a `--format` template receives.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
#[expect(dead_code, reason = "templates only need the types of the fields")]
struct Versions {
    client: VersionResponse,
    server: Option<VersionResponse>,
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Prints the versions of meshctl and meshd. If meshd is unreachable, prints the meshctl version and then fails.
pub async fn run(args: &VersionArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let server = client.version().await;
    if let Some(format) = &args.format {
        let shown = server.as_ref().map_or_default(|server| json!(server));
        let value =
            json!({"Client": {"Version": VERSION, "ApiVersion": mesh_api::API_VERSION}, "Server": shown});
        output.line(&formatted::<Versions>(format, &value)?)?;
        return server.map(|_| ());
    }
    output.line(&format!(
        "Client: meshctl\n Version:           {VERSION}\n API version:       {}",
        mesh_api::API_VERSION
    ))?;
    let server = server?;
    output.line(&format!(
        "\nServer: {}\n Version:           {}\n API version:       {} (minimum version {})\n OS/Arch:           {}/{}\n Kernel:            {}",
        server.platform.name,
        server.version,
        server.api_version,
        server.min_api_version,
        server.os,
        server.arch,
        server.kernel_version,
    ))?;
    Ok(())
}
