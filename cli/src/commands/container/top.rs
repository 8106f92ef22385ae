//! The `meshctl top` command.

use clap::Args;
use mesh_api::engine::container::ContainerTop;

use crate::client::{Client, percent_encode};
use crate::error::CliError;
use crate::output::{Output, table};

/// Arguments of `meshctl top`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  meshctl top web.1\n  meshctl top web.1 -o pid,rss,args")]
pub struct TopArgs {
    /// Container name or ID, or SERVICE.SLOT
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Options to pass to ps [default: -ef]
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "PS OPTIONS"
    )]
    options: Vec<String>,
}

/// Prints the processes of the container.
pub async fn run(args: &TopArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let (name, options) = (
        percent_encode(&args.container),
        percent_encode(&args.options.join(" ")),
    );
    let path = format!("/containers/{name}/top?ps_args={options}");
    let found: ContainerTop = client.http().get(&path).await?;
    Ok(output.raw(&table::render([found.titles].into_iter().chain(found.processes)))?)
}
