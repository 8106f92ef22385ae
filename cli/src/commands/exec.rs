//! The `meshctl exec` command, which runs a command in a container and attaches the user's terminal.

use clap::Args;
use mesh_api::engine::container::{ExecCreate, ExecStart};

use super::process::ProcessFlags;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::env;
use crate::terminal;

/// Arguments of `meshctl exec`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl exec web.1 ls /etc\n  meshctl exec -it web.1 sh\n  meshctl exec -i db.1 psql < dump.sql"
)]
pub struct ExecArgs {
    /// Name or ID of a task or container. A manager also accepts SERVICE.SLOT, or SERVICE.NODE for a global service
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Command to run, followed by its arguments
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "COMMAND"
    )]
    command: Vec<String>,
    #[command(flatten)]
    process: ProcessFlags,
}

/// Runs the command in the container and returns its exit status, or 0 with `--detach`.
pub async fn run(args: &ExecArgs, client: &Client, output: &mut Output) -> Result<u8, CliError> {
    let id = client
        .create_exec(&args.container, &request(args.command.clone(), &args.process)?)
        .await?;
    start(&id, &args.process, client, output).await
}

/// Returns the request that creates an exec instance for `cmd`. Fails if the flags are invalid.
pub(super) fn request(cmd: Vec<String>, process: &ProcessFlags) -> Result<ExecCreate, CliError> {
    process.check_terminal()?;
    Ok(ExecCreate {
        cmd,
        env: env::environment(&process.env, &[])?,
        user: process.user.clone().unwrap_or_default(),
        working_dir: process.workdir.clone().unwrap_or_default(),
        attach_stdin: process.interactive && !process.detach,
        attach_stdout: !process.detach,
        attach_stderr: !process.detach,
        tty: process.tty,
        console_size: terminal::size().filter(|_| process.tty),
        ..ExecCreate::default()
    })
}

/// Starts the exec instance `id`, relays its streams and returns its exit status.
pub(super) async fn start(
    id: &str,
    process: &ProcessFlags,
    client: &Client,
    output: &mut Output,
) -> Result<u8, CliError> {
    let console_size = terminal::size().filter(|_| process.tty);
    let path = format!("/exec/{id}/start");
    let start = ExecStart {
        detach: process.detach,
        tty: process.tty,
        console_size,
    };
    if process.detach {
        client.http().post::<serde_json::Value>(&path, &start).await?;
        return Ok(0);
    }
    let connection = client.http().upgrade(&path, &start).await?;
    process
        .relay_streams(connection, &format!("/exec/{id}/resize"), client, output)
        .await?;
    let status = client.exec(id).await?.exit_code.unwrap_or(1);
    Ok(u8::try_from(status).unwrap_or(u8::MAX))
}
