//! The `meshctl port-forward` command. Each local connection uses its own connection to meshd.
//! `control/node/service/src/containers/port_forward.rs` defines the protocol.

use std::cell::RefCell;
use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::stream::{self, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mesh_api::engine::ErrorCode;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::frames::{Decoder, FrameKind, encode};
use mesh_api::engine::task::Task;
use serde_json::Value;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, percent_encode};
use crate::endpoint::Stream;
use crate::error::CliError;
use crate::output::Output;

/// Maximum number of forwarded connections. Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 100;

/// Maximum number of connections that are being opened. By default, sshd drops logins if ten are in progress.
const OPENING_MAX: usize = 8;

/// Maximum time for which a new connection waits for a running task.
const TASK_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Time without data or heartbeats after which meshd counts as lost.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_mins(1);
const BUFFER_BYTES: usize = 32 << 10;

/// Arguments of `meshctl port-forward`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl port-forward shop_db 5432\n  meshctl port-forward web.2 8080:80 9090\n  meshctl port-forward web 0:80"
)]
pub struct PortForwardArgs {
    /// Name or ID of a service or a task. SERVICE.SLOT selects one replica
    #[arg(value_name = "SERVICE|TASK")]
    target: String,
    /// TCP port of the task. LOCAL is the port on 127.0.0.1, which defaults to PORT. 0 selects a free port
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: Vec<(u16, NonZeroU16)>,
}

fn parse_ports(text: &str) -> Result<(u16, NonZeroU16), &'static str> {
    let text = text.strip_suffix("/tcp").unwrap_or(text);
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() {
        Some(0)
    } else {
        local.parse().ok()
    };
    local
        .zip(remote.parse().ok())
        .ok_or("expected TCP ports from 1 to 65535, such as 5432 or 8080:80")
}

/// Forwards connections until the user presses Ctrl-C. A failed connection is reported and does not end the command.
pub async fn run(args: &PortForwardArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let service = match client.service(&args.target).await {
        Ok(service) => Some(service.spec.name),
        // A worker responds with 503, but can serve its own tasks.
        Err(CliError::Daemon { status: 404, .. }) => None,
        Err(CliError::Daemon { status: 503, .. }) if args.target.contains('.') => None,
        Err(error) => return Err(error),
    };
    let (task, opening) = (RefCell::new(args.target.clone()), Semaphore::new(OPENING_MAX));
    let forwarder = Forwarder {
        client,
        service,
        task,
        opening,
        output: RefCell::new(output),
    };
    let (mut listeners, mut lines) = (Vec::new(), Vec::new());
    for &(local, port) in &args.ports {
        forwarder.check(port).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local))
            .await
            .map_err(|error| {
                CliError::Failed(format!(
                    "cannot listen on 127.0.0.1:{local}: {error}; specify another local port as LOCAL:{port}"
                ))
            })?;
        lines.push(format!(
            "Forwarding from {} to {}:{port}",
            listener.local_addr()?,
            args.target
        ));
        listeners.push(stream::poll_fn(move |context| {
            listener.poll_accept(context).map(|it| Some((it, port)))
        }));
    }
    forwarder.output.borrow_mut().line(&lines.join("\n"))?;
    let serving =
        stream::select_all(listeners).for_each_concurrent(CONNECTIONS_MAX, async |(accepted, port)| {
            match accepted {
                Ok((socket, _)) => forwarder.forward(socket, port).await,
                Err(error) => {
                    forwarder.note(&format!("cannot accept a connection: {error}"));
                    sleep(RETRY_DELAY).await;
                }
            }
        });
    tokio::select! {
        () = serving => Ok(()),
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

struct Forwarder<'a> {
    client: &'a Client,
    /// The name of the service, unless the user has named a task.
    service: Option<String>,
    /// The name of the task that receives new connections.
    task: RefCell<String>,
    opening: Semaphore,
    output: RefCell<&'a mut Output>,
}

impl Forwarder<'_> {
    fn note(&self, text: &str) {
        self.output.borrow_mut().note(text);
    }

    /// Selects a task and returns the API path for its `port`. Fails if the service has no running task.
    async fn path(&self, port: NonZeroU16) -> Result<String, CliError> {
        if let Some(service) = &self.service {
            let mut filters = Filters::default();
            filters.add("service", service);
            let tasks = self.client.tasks(&filters).await?;
            let task = select_task(&tasks, &self.task.borrow()).ok_or_else(|| {
                CliError::Failed(format!(
                    "service {service} has no running task; see `meshctl service ps {service}`"
                ))
            })?;
            if self.task.replace(task.name.clone()) != task.name {
                self.note(&format!("New connections go to task {}", task.name));
            }
        }
        Ok(format!(
            "/mesh/v1/containers/{}/port-forward?port={port}",
            percent_encode(&self.task.borrow())
        ))
    }

    /// Fails unless the target runs and the user may connect to it.
    async fn check(&self, port: NonZeroU16) -> Result<(), CliError> {
        let (http, path) = (self.client.http(), format!("{}&dryRun=1", self.path(port).await?));
        match http.with_timeout(http.post::<Value>(&path, &Value::Null)).await {
            Err(CliError::Daemon {
                code: Some(ErrorCode::NoSuchContainer),
                ..
            }) => Err(CliError::NoSuch {
                kind: "task or service",
                name: self.task.take(),
            }),
            other => other.map(drop),
        }
    }

    /// Connects to `port`. Tries again while the task is being replaced or the cluster elects a leader.
    async fn connect(&self, port: NonZeroU16) -> Result<Upgraded, CliError> {
        let (http, deadline) = (self.client.http(), Instant::now() + TASK_TIMEOUT);
        let _permit = self.opening.acquire().await;
        loop {
            match http
                .with_timeout(async { http.attach(&self.path(port).await?).await })
                .await
            {
                Err(
                    CliError::Daemon {
                        status: 404 | 409 | 503,
                        ..
                    }
                    | CliError::Failed(_),
                ) if Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                other => return other,
            }
        }
    }

    /// Forwards one connection. Resets it after a failure, so that truncated data does not look complete.
    async fn forward(&self, mut socket: TcpStream, port: NonZeroU16) {
        // Request the reset now, so that the kernel also sends it if meshctl is interrupted.
        let _closed = socket.set_zero_linger();
        let failure = match self.connect(port).await {
            Ok(daemon) => match relay(&mut socket, TokioIo::new(daemon)).await {
                Ok(()) => return drop(SockRef::from(&socket).set_linger(None)),
                Err(error) => format!("a connection to port {port} was interrupted: {error}"),
            },
            Err(error) => error.to_string(),
        };
        self.note(&failure);
    }
}

/// Selects a running task. Prefers tasks that are not being stopped and whose node is up, and among those the task named `current`.
fn select_task<'a>(tasks: &'a [Task], current: &str) -> Option<&'a Task> {
    let running = tasks.iter().filter(|task| task.status.state == "running");
    running.min_by_key(|task| (!task.is_live(), task.name != current, task.slot))
}

/// Relays data until meshd closes its connection. Fails if the task's data has not ended by then.
async fn relay(socket: &mut TcpStream, daemon: impl Stream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut from_client, mut to_client) = socket.split();
    let (mut from_daemon, mut to_daemon) = tokio::io::split(daemon);
    let upload = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let length = from_client.read(&mut buffer).await?;
            let written = to_daemon
                .write_all(&encode(FrameKind::Stdout, &buffer[..length]))
                .await;
            // The download must continue after a failed write, because the task may have replied before it closed.
            if written.and(to_daemon.flush().await).is_err() || length == 0 {
                return io::Result::Ok(());
            }
        }
    };
    let mut download = pin!(async {
        let (mut decoder, mut buffer, mut has_ended) = (Decoder::default(), vec![0; BUFFER_BYTES], false);
        loop {
            match timeout(HEARTBEAT_TIMEOUT, from_daemon.read(&mut buffer)).await? {
                Ok(0) | Err(_) if has_ended => return Ok(()),
                Ok(0) => {
                    return Err(io::Error::other(
                        "the task reset it, or the path to the task's node was lost",
                    ));
                }
                length => decoder.push(&buffer[..length?]),
            }
            while let Some((kind, data)) = decoder.next_frame().map_err(io::Error::other)? {
                match kind {
                    FrameKind::Stdout if data.is_empty() => {
                        has_ended = true;
                        let _closed = to_client.shutdown().await;
                    }
                    FrameKind::Stdout => to_client.write_all(&data).await?,
                    FrameKind::Stderr | FrameKind::Error => {}
                }
            }
        }
    });
    tokio::select! {
        result = &mut download => result,
        result = upload => {
            result?;
            download.await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed() {
        let parse = |text| parse_ports(text).ok().map(|(local, port)| (local, port.get()));
        assert_eq!(
            ["80", "8080:80/tcp", ":80", "0:80"].map(parse),
            [80, 8080, 0, 0].map(|it| Some((it, 80)))
        );
        assert_eq!(
            ["", "0", "80:", "65536", "53/udp", "0.0.0.0:80:80"].map(parse),
            [None; 6]
        );
    }

    #[test]
    fn task_is_kept_until_it_is_stopped() {
        let mut tasks = [1, 2].map(|slot| {
            let mut task = Task {
                name: format!("db.{slot}"),
                slot,
                ..Task::default()
            };
            (task.status.state, task.desired_state) = ("running".to_owned(), "running".to_owned());
            task
        });
        assert_eq!(select_task(&tasks, "db.2").unwrap().slot, 2);
        tasks[1].desired_state = "shutdown".to_owned();
        assert_eq!(select_task(&tasks, "db.2").unwrap().slot, 1);
    }
}
