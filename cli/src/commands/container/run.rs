//! The `meshctl run` command, which runs a standalone container on the node that meshctl is connected to.

use std::collections::BTreeMap;
use std::path::absolute;

use clap::Args;
use futures_util::future::join_all;
use mesh_api::engine::ErrorCode;
use mesh_api::engine::container::{ContainerCreated, ContainerWait};
use nix::sys::signal::Signal;
use serde_json::{Map, Value, json};
use tokio::signal::unix::{self, SignalKind, signal};

use crate::client::{Client, percent_encode};
use crate::commands::image;
use crate::commands::image_command::ImageCommand;
use crate::commands::process::ProcessFlags;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::env;
use crate::parse::publish::{self, ShortForm};

/// The signals that meshctl forwards to the container while it is attached.
const FORWARDED_SIGNALS: [Signal; 6] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Arguments of `meshctl run`.
#[derive(Debug, Args)]
#[command(
    override_usage = "meshctl run [OPTIONS] IMAGE [COMMAND] [ARG...]",
    after_help = "Examples:\n  meshctl run --rm -it debian:12 bash\n  meshctl run --rm --network app curlimages/curl http://web\n  meshctl run -d --name db -e MYSQL_ROOT_PASSWORD=secret -v /srv/db:/var/lib/mysql mysql:8"
)]
pub struct RunArgs {
    #[command(flatten)]
    image: ImageCommand,
    /// Assign a name to the container [default: a random name]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Automatically remove the container when it exits
    #[arg(long)]
    rm: bool,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Mount a volume or a host path into the container
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:ro]")]
    volume: Vec<String>,
    /// Publish a container port on the node. ADDRESS requires a Docker Engine
    #[arg(short, long, value_name = "[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]")]
    publish: Vec<String>,
    /// Connect the container to an attachable network, or use `host` or `none`
    #[arg(long, value_name = "NETWORK", default_value = "default")]
    network: String,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    #[command(flatten)]
    process: ProcessFlags,
}

/// Runs the container and returns its exit status. With `--detach`, prints its ID instead of waiting.
///
/// If the daemon rejects a request or the connection is lost, prints the error and returns the exit status that
/// `docker run` would use (125, 126 or 127).
pub async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> Result<u8, CliError> {
    match run_container(args, client, output).await {
        Err(error @ (CliError::Daemon { .. } | CliError::ConnectionLost { .. } | CliError::Failed(_))) => {
            let message = error.to_string();
            output.note(&message);
            Ok(failure_status(&message))
        }
        result => result,
    }
}

/// Maps an error message to the exit status of `docker run`: 127 if the command does not exist, 126 if it cannot be
/// executed, and 125 otherwise. The text comes from the OCI runtime, so this searches it, as Docker's CLI does.
fn failure_status(message: &str) -> u8 {
    let message = message.to_ascii_lowercase();
    let mentions = |causes: [&str; 2]| causes.iter().any(|cause| message.contains(cause));
    if mentions(["executable file not found", "no such file or directory"]) {
        127
    } else if mentions(["permission denied", "is a directory"]) {
        126
    } else {
        125
    }
}

async fn run_container(args: &RunArgs, client: &Client, output: &mut Output) -> Result<u8, CliError> {
    let process = &args.process;
    if !process.detach {
        process.check_terminal()?;
    }
    let id = create(args, client, output).await?;
    if process.detach {
        client.change_container(&id, "start").await?;
        output.line(&id)?;
        return Ok(0);
    }
    // Register the signal handlers now. Signals that arrive before the container starts are forwarded afterwards.
    let mut signals = Vec::new();
    for forwarded in FORWARDED_SIGNALS {
        signals.push((
            forwarded.as_str(),
            signal(SignalKind::from_raw(forwarded as i32))?,
        ));
    }
    let stdin = process.interactive;
    let streams = format!("/containers/{id}/attach?stream=1&stdout=1&stderr=1&stdin={stdin}");
    let connection = client.http().attach(&streams).await?;
    // Send the API's `wait` request before starting the container. With `--rm`, a container that exits quickly would
    // otherwise be removed before its exit status could be read.
    let condition = if args.rm { "removed" } else { "next-exit" };
    let waiting = format!("/containers/{id}/wait?condition={condition}");
    let mut waiting = client.http().post_for_lines(&waiting, None).await?;
    client.change_container(&id, "start").await?;
    let ended = async {
        let resize = format!("/containers/{id}/resize");
        process.send_size(&resize, client).await;
        process.relay_streams(connection, &resize, client, output).await?;
        Ok::<_, CliError>(waiting.next::<ContainerWait>().await.ok().flatten())
    };
    let ended = tokio::select! {
        ended = ended => ended?,
        _ = join_all(signals.into_iter().map(|(name, received)| forward(name, received, &id, client))) => None,
    };
    let lost = || {
        let advice = "the container may still be running: see `meshctl ps -a` and `meshctl logs`";
        CliError::Failed(format!(
            "lost the connection to meshd before container {id:.12} exited; {advice}"
        ))
    };
    Ok(u8::try_from(ended.ok_or_else(lost)?.status_code).unwrap_or(u8::MAX))
}

/// Sends the signal `name` to the container each time meshctl receives that signal. The request contains the name,
/// because macOS and Linux number `SIGUSR1` and `SIGUSR2` differently.
async fn forward(name: &str, mut received: unix::Signal, id: &str, client: &Client) {
    while received.recv().await.is_some() {
        // Ignore errors, because the container may already have exited.
        let _ = client.change_container(id, &format!("kill?signal={name}")).await;
    }
}

/// Creates the container and returns its ID. If the node does not have the image, pulls it and retries.
async fn create(args: &RunArgs, client: &Client, output: &mut Output) -> Result<String, CliError> {
    let path = format!("/containers/create?name={}", percent_encode(&args.name));
    let spec = spec(args)?;
    let created = match client.http().post::<ContainerCreated>(&path, &spec).await {
        // A Docker Engine sends no code, only its own text.
        Err(CliError::Daemon {
            status: 404,
            code,
            message,
        }) if code.map_or_else(
            || message.contains("No such image"),
            |it| it == ErrorCode::NoSuchImage,
        ) =>
        {
            let image = spec["Image"].as_str().unwrap_or_default();
            output.note(&format!("Unable to find image '{image}' locally"));
            image::fetch(image, !output.interactive, client, output).await?;
            client.http().post(&path, &spec).await?
        }
        other => other?,
    };
    created
        .warnings
        .iter()
        .flatten()
        .for_each(|warning| output.note(&format!("WARNING: {warning}")));
    Ok(created.id)
}

/// Builds the body of `POST /containers/create` as Docker's CLI does.
fn spec(args: &RunArgs) -> Result<Value, CliError> {
    let process = &args.process;
    let (image, command) = args.image.split("run")?;
    let published = published(&args.publish)?;
    let (binds, anonymous): (Vec<&String>, Vec<_>) = args.volume.iter().partition(|text| text.contains(':'));
    let reads = process.interactive && !process.detach;
    Ok(json!({
        "Image": image,
        "Cmd": command,
        "Entrypoint": args.entrypoint.as_ref().map(|program| [program]),
        "Env": env::environment(&process.env, &args.env_file)?,
        "User": process.user.as_deref().unwrap_or_default(),
        "WorkingDir": process.workdir.as_deref().unwrap_or_default(),
        "Tty": process.tty,
        "OpenStdin": process.interactive,
        "StdinOnce": reads,
        "AttachStdin": reads,
        "AttachStdout": !process.detach,
        "AttachStderr": !process.detach,
        "Volumes": keys(anonymous),
        "ExposedPorts": keys(published.keys()),
        "HostConfig": {
            "AutoRemove": args.rm,
            "Binds": binds.into_iter().map(|text| bind(text)).collect::<Result<Vec<_>, _>>()?,
            "NetworkMode": args.network,
            "PortBindings": published,
        },
    }))
}

/// Encodes `names` as the Docker API encodes a set: `{"a": {}, "b": {}}`.
fn keys<'a>(names: impl IntoIterator<Item = &'a String>) -> Map<String, Value> {
    names.into_iter().map(|name| (name.clone(), json!({}))).collect()
}

/// Parses the `--publish` values into `PortBindings`, which maps each `PORT/PROTOCOL` to its host bindings.
fn published(texts: &[String]) -> Result<BTreeMap<String, Vec<Value>>, CliError> {
    let mut all: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for text in texts {
        let invalid = |reason| CliError::Usage(format!("invalid --publish {text:?}: {reason}"));
        let ShortForm { address, ports } = publish::parse_short(text).map_err(invalid)?;
        let ip = address.map_or_default(|address| address.to_string());
        for port in ports {
            // An empty host port makes the engine choose a free port.
            let number = Some(port.published_port).filter(|number| *number != 0);
            let number = number.map_or_default(|number| number.to_string());
            let target = format!("{}/{}", port.target_port, port.protocol);
            all.entry(target)
                .or_default()
                .push(json!({"HostIp": ip, "HostPort": number}));
        }
    }
    Ok(all)
}

/// Rewrites a `--volume` value whose source path starts with `.` so that the source is an absolute path.
fn bind(text: &str) -> Result<String, CliError> {
    match text.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => {
            Ok(format!("{}:{rest}", absolute(source)?.display()))
        }
        _ => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::tests::without_empty_fields;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: RunArgs,
    }

    fn request_body(words: &str) -> Value {
        let words = ["run"].into_iter().chain(words.split_whitespace());
        spec(&Line::try_parse_from(words).unwrap().args).unwrap()
    }

    /// The expected request bodies are those that Docker's CLI sends for the same flags. Fields that do not depend on
    /// the flags are left out.
    #[test]
    fn create_request_matches_docker() {
        let database =
            request_body("-d -e A=1 -e B=2 -v /srv/db:/data -v /cache -p 8080:80 -p 53/udp mysql:5.7");
        assert_eq!(database["Env"], json!(["A=1", "B=2"]));
        assert_eq!(database["Volumes"], json!({"/cache": {}}));
        assert_eq!(database["ExposedPorts"], json!({"80/tcp": {}, "53/udp": {}}));
        assert_eq!(
            database["HostConfig"],
            json!({
                "AutoRemove": false,
                "Binds": ["/srv/db:/data"],
                "NetworkMode": "default",
                "PortBindings": {
                    "80/tcp": [{"HostIp": "", "HostPort": "8080"}],
                    "53/udp": [{"HostIp": "", "HostPort": ""}],
                },
            })
        );
        assert_eq!(
            without_empty_fields(request_body(
                "--rm -it --network app -u 1:1 -w /srv --entrypoint sh alpine -c ls"
            )),
            json!({
                "Image": "alpine",
                "Cmd": ["-c", "ls"],
                "Entrypoint": ["sh"],
                "User": "1:1",
                "WorkingDir": "/srv",
                "Tty": true,
                "OpenStdin": true,
                "StdinOnce": true,
                "AttachStdin": true,
                "AttachStdout": true,
                "AttachStderr": true,
                "HostConfig": {"AutoRemove": true, "NetworkMode": "app"},
            })
        );
        let here = std::env::current_dir().unwrap();
        assert_eq!(
            bind("./db:/data:ro").unwrap(),
            format!("{}/db:/data:ro", here.display())
        );
    }
}
