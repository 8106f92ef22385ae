//! The `meshctl debug` command, which runs tools from another image in the namespaces of a task.

use clap::Args;
use mesh_api::engine::ErrorCode;
use mesh_api::engine::container::ExecCreated;
use serde_json::Value;

use super::exec;
use super::process::ProcessFlags;
use crate::client::{Client, percent_encode};
use crate::commands::login;
use crate::error::CliError;
use crate::output::Output;
use crate::terminal;

/// Arguments of `meshctl debug`.
#[derive(Debug, Args)]
#[command(
    after_help = "The task's files are in /proc/1/root. The container is removed when the command exits.\n\nExamples:\n  meshctl debug web.1\n  meshctl debug web.1 ls /proc/1/root/etc\n  meshctl debug web.1 --image nicolaka/netshoot ss -tnp"
)]
pub struct DebugArgs {
    /// Name or ID of a task. A manager also accepts SERVICE.SLOT, or SERVICE.NODE for a global service
    task: String,
    /// Command to run, followed by its arguments [default: an interactive sh]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
    /// Image that contains the tools
    #[arg(long, env = "MESH_DEBUG_IMAGE", default_value = "busybox:latest")]
    image: String,
    /// Set environment variables
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Keep STDIN open
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
}

/// Runs the command in a debug container and returns its exit status.
pub async fn run(args: &DebugArgs, client: &Client, output: &mut Output) -> Result<u8, CliError> {
    let is_shell = args.command.is_empty();
    let process = ProcessFlags {
        detach: false,
        env: args.env.clone(),
        interactive: args.interactive || is_shell,
        tty: args.tty || is_shell && output.interactive && terminal::stdin_is_terminal(),
        user: None,
        workdir: None,
    };
    let command = exec::request(
        if is_shell {
            vec!["sh".to_owned()]
        } else {
            args.command.clone()
        },
        &process,
    )?;
    let DebugArgs { task, image, .. } = args;
    let path = |action| {
        format!(
            "/mesh/v1/containers/{}/{action}?image={}",
            percent_encode(task),
            percent_encode(image)
        )
    };
    let http = client.http();
    let created: ExecCreated = match http.post(&path("debug"), &command).await {
        Err(error) if error.code() == Some(ErrorCode::NoSuchImage) => {
            output.note(&format!("Fetching image '{image}' for the node of {task}"));
            let login = login::find_or_warn(image, output);
            let fetched = http
                .post_with_login::<Value>(&path("debug-image"), &Value::Null, login.as_ref())
                .await;
            fetched.map_err(|error| {
                CliError::Failed(format!(
                    "{error}\nLoad {image} with `meshctl image load`, or select another --image"
                ))
            })?;
            http.post(&path("debug"), &command).await?
        }
        other => other?,
    };
    if is_shell && process.tty {
        output.note(&format!(
            "The files of {task} are in /proc/1/root. Exit the shell to remove this container."
        ));
    }
    exec::start(&created.id, &process, client, output).await
}
