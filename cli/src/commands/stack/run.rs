//! The `meshctl stack run` command.

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::mesh::{StackRequest, StackRun, StackRunRequest};
use mesh_compose::ResolveImage;
use serde_json::Value;

use super::name::{StackOption, stack_path, with_stack};
use super::plan::Deployment;
use super::project::{Project, Purpose, read_status};
use crate::client::Client;
use crate::commands::exec;
use crate::commands::process::ProcessFlags;
use crate::error::CliError;
use crate::http::JsonLines;
use crate::output::Output;
use crate::output::text::printable;
use crate::terminal;

/// Arguments of `meshctl stack run`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command gets the service's current image, variables, secrets, networks, policy and named volumes. It \
                  receives no traffic, and its container is removed when it or meshctl ends.\
                  \n\nExamples:\n  meshctl stack run web python manage.py createsuperuser\n  meshctl stack run --stack staging web sh\n  meshctl stack run -T db psql -h db -U postgres < dump.sql"
)]
pub struct RunArgs {
    #[command(flatten)]
    stack: StackOption,
    /// Set environment variables
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Overwrite the default ENTRYPOINT of the service
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Options of `docker compose run` that describe what the command always does
    #[arg(short = 'i', long = "interactive", aliases = ["rm", "no-deps"], hide = true, action = clap::ArgAction::Count)]
    _defaults: u8,
    /// Allocate a pseudo-TTY, even if STDOUT is not a terminal
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
    /// Do not allocate a pseudo-TTY, even if STDIN and STDOUT are terminals
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Name of a service in the Compose file, also of an inactive profile, followed by the command [default: the service's own command]
    #[arg(value_name = "SERVICE [COMMAND]", required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

/// Runs the command in a temporary container, and returns its exit status.
pub async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> Result<u8, CliError> {
    let Some((key, command)) = args.words.split_first() else {
        return Err(CliError::Usage("specify a service".to_owned()));
    };
    let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
    let stack = args.stack.find()?;
    let process = ProcessFlags {
        detach: false,
        env: args.env.clone(),
        interactive: true,
        tty: args.tty || (!args.no_tty && output.interactive && terminal::stdin_is_terminal()),
        user: args.user.clone(),
        workdir: args.workdir.clone(),
    };
    let mut request = StackRunRequest {
        exec: exec::request(command.to_vec(), &process)?,
        entrypoint: args.entrypoint.clone(),
        ..StackRunRequest::default()
    };
    read_status(&stack, client).await?;
    let services = client.services(&with_stack(Filters::default(), &stack)).await?;
    let full_name = mesh_compose::service_name(&stack, key);
    let names = || services.iter().map(|it| &it.spec.name);
    if let Some(name) = names()
        .find(|it| **it == full_name)
        .or_else(|| names().find(|it| *it == key))
    {
        args.stack.refuse_pointless_files()?;
        if args.stack.has_env_file() {
            output.note("The command gets the service's deployed variables. Use --env to set others.");
        }
        request.service.clone_from(name);
    } else if services.is_empty() {
        return Err(CliError::Failed(format!(
            "stack {stack} has no services; deploy it first, or see `meshctl stack ls`"
        )));
    } else {
        let defined = definition(args, &stack, key, client, output).await;
        request.definition = Some(
            defined
                .map_err(|error| CliError::Failed(format!("stack {stack} has no service {key}: {error}")))?,
        );
        request.service = full_name;
    }
    let path = format!("{}/run", stack_path(&stack));
    let mut updates = client.http().post_json_for_lines(&path, &request).await?;
    let (service, exec) = wait_until_ready(&mut updates, output).await?;
    let status = tokio::select! {
        status = exec::start(&exec, &process, client, output) => status?,
        error = failure(&mut updates) => return Err(error),
    };
    // Closing the stream removes the service too, but the next command could still see it.
    let _removed_with_stream = client
        .http()
        .delete::<Value>(&format!("/services/{service}"))
        .await;
    Ok(status)
}

/// Returns the request that defines only the service `key` of the files, with its secrets and configs.
async fn definition(
    args: &RunArgs,
    stack: &str,
    key: &str,
    client: &Client,
    output: &mut Output,
) -> Result<StackRequest, CliError> {
    let project = Project::read(
        &args.stack.files(),
        Some(stack),
        Purpose::Run(key),
        client,
        output,
    )
    .await?;
    let mut deployment = Deployment::convert(project, client, output).await?;
    deployment.add_lookups(ResolveImage::Changed, false)?;
    let mut request = deployment.request;
    let name = mesh_compose::service_name(stack, key);
    request.services.retain(|it| it.name == name);
    let container = request
        .services
        .first()
        .and_then(|it| it.task_template.container_spec.as_ref());
    let container =
        container.ok_or_else(|| CliError::Failed("the Compose files do not define it either".to_owned()))?;
    let mut new_volumes = deployment.stack.client_paths.new_volumes.iter();
    if let Some(volume) = new_volumes.find(|it| container.mounts.iter().any(|mount| mount.source == it.name))
    {
        return Err(CliError::Failed(format!(
            "it writes to {}, which only a deployment turns into a volume; mount it read-only, or use a named volume",
            volume.dir.display()
        )));
    }
    request.secrets.retain(|it| {
        container
            .secrets
            .iter()
            .flatten()
            .any(|used| used.secret_name == it.name)
    });
    request.configs.retain(|it| {
        container
            .configs
            .iter()
            .flatten()
            .any(|used| used.config_name == it.name)
    });
    Ok(request)
}

/// Prints what the container waits for. Returns the IDs of its service and of the exec instance.
async fn wait_until_ready(
    updates: &mut JsonLines,
    output: &mut Output,
) -> Result<(String, String), CliError> {
    let mut shown = String::new();
    loop {
        let state = next_state(updates).await?;
        if let Some(exec) = state.exec_id {
            return Ok((state.service_id, exec));
        }
        if !state.waiting.is_empty() && state.waiting != shown {
            output.note(&format!(
                "The command has not started yet: {}",
                printable(&state.waiting)
            ));
            shown = state.waiting;
        }
    }
}

/// Waits until the command's container has ended, or the connection to the leader is lost.
async fn failure(updates: &mut JsonLines) -> CliError {
    loop {
        if let Err(error) = next_state(updates).await {
            return error;
        }
    }
}

async fn next_state(updates: &mut JsonLines) -> Result<StackRun, CliError> {
    let lost = "the connection to the leader has ended, which stops the command; it may not have finished";
    match updates.next::<StackRun>().await {
        Ok(Some(StackRun {
            error: Some(error), ..
        })) => Err(CliError::Failed(printable(&error))),
        Ok(Some(state)) => Ok(state),
        Ok(None) | Err(_) => Err(CliError::Failed(lost.to_owned())),
    }
}
