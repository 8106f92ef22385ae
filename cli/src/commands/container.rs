//! The `meshctl container` command. A manager forwards each request to the node that runs the container, except that
//! `ls` lists only the containers on the connected node.

pub mod cp;
pub mod ls;
pub mod run;
pub mod stats;
pub mod top;

use clap::{Args, Subcommand};
use mesh_api::engine::container::ContainerWait;

use crate::client::{Client, percent_encode};
use crate::commands::for_each::for_each;
use crate::commands::inspect::inspect;
use crate::commands::logs;
use crate::error::CliError;
use crate::output::Output;

/// Subcommands of `meshctl container`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the containers on the node
    #[command(alias = "list", alias = "ps")]
    Ls(ls::LsArgs),
    /// Fetch the logs of a container
    Logs(logs::LogsArgs),
    /// Copy files and directories between a container and the local filesystem
    Cp(cp::CpArgs),
    /// Display a live stream of container resource usage statistics
    Stats(stats::StatsArgs),
    /// Display the running processes of a container
    Top(top::TopArgs),
    /// Display detailed information on one or more containers
    Inspect(InspectArgs),
    /// Stop one or more containers. Services replace their stopped tasks
    Stop(ContainersArgs),
    /// Restart one or more containers. A task is restarted by replacing it with a new task
    Restart(ContainersArgs),
    /// Block until one or more containers stop, then print their exit codes
    Wait(ContainersArgs),
    /// Kill one or more containers, or send them another signal
    Kill(KillArgs),
    /// Remove one or more containers. Services replace their removed tasks
    #[command(alias = "remove")]
    Rm(RmArgs),
}

/// The containers that a command operates on.
#[derive(Debug, Args)]
pub struct ContainersArgs {
    /// Container names or IDs. A manager also accepts SERVICE.SLOT, or SERVICE.NODE for a global service
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// Arguments of `meshctl container inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    names: ContainersArgs,
    /// Format output as 'json' or using a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `meshctl container kill`.
#[derive(Debug, Args)]
pub struct KillArgs {
    #[command(flatten)]
    names: ContainersArgs,
    /// Signal to send to the container
    #[arg(short, long, value_name = "SIGNAL", default_value = "KILL")]
    signal: String,
}

/// Arguments of `meshctl rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    #[command(flatten)]
    names: ContainersArgs,
    /// Force the removal of a running container (uses SIGKILL)
    #[arg(short, long)]
    force: bool,
}

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    match verb {
        Verb::Ls(args) => ls::run(&args, client, output).await,
        Verb::Logs(args) => logs::run(&args, client, output).await,
        Verb::Cp(args) => cp::run(&args, client, output).await,
        Verb::Stats(args) => stats::run(&args, client, output).await,
        Verb::Top(args) => top::run(&args, client, output).await,
        Verb::Inspect(args) => {
            let (names, format) = (&args.names.containers, args.format.as_deref());
            inspect("containers", "container", names, format, client, output).await
        }
        Verb::Stop(args) => {
            for_each(&args.containers, output, |name| {
                client.change_container(name, "stop")
            })
            .await
        }
        Verb::Restart(args) => {
            for_each(&args.containers, output, |name| {
                client.change_container(name, "restart")
            })
            .await
        }
        Verb::Wait(args) => wait(&args, client, output).await,
        Verb::Kill(args) => {
            let action = format!("kill?signal={}", percent_encode(&args.signal));
            for_each(&args.names.containers, output, |name| {
                client.change_container(name, &action)
            })
            .await
        }
        Verb::Rm(args) => {
            for_each(&args.names.containers, output, |name| {
                client.remove_container(name, args.force)
            })
            .await
        }
    }
}

async fn wait(args: &ContainersArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    for name in &args.containers {
        let path = format!("/containers/{}/wait", percent_encode(name));
        let ended: ContainerWait = client.http().post(&path, &serde_json::Value::Null).await?;
        output.line(&ended.status_code.to_string())?;
    }
    Ok(())
}
