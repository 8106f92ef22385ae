//! Relays one TCP connection of `meshctl port-forward` to a task.
//!
//! The data is framed, because an SSH connection cannot be half-closed towards the client, and because both ends must
//! be able to distinguish the end of the data from a lost connection.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use mesh_api::engine::frames::{Decoder, FrameKind, encode};
use mesh_rpc::proto::{ForwardPortRequest, Piece};
use mesh_runtime::netns;
use mesh_runtime::task::ExistingTask;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};

use super::find_running;
use crate::wire::{HEARTBEAT_INTERVAL, expect_message};
use crate::{NodeService, ServiceError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECTION_LIFETIME: Duration = Duration::from_hours(24);
const READ_BUFFER_BYTES: usize = 32 << 10;

/// Validates a task's port number.
pub fn port(number: u64) -> Result<u16, ServiceError> {
    let port = u16::try_from(number).ok().filter(|port| *port != 0);
    port.ok_or_else(|| ServiceError::field("port", "must be a number from 1 to 65535"))
}

/// Connects to the local task and port in the first message of `input`, and returns the frames for the client.
pub async fn start(
    node: &NodeService,
    mut input: Streaming<ForwardPortRequest>,
) -> Result<ReceiverStream<Piece>, ServiceError> {
    let first = expect_message(&mut input).await?;
    let port = port(first.port.into())?;
    let (_, task) = find_running(node, &first.container).await?;
    let connected = timeout(CONNECT_TIMEOUT, connect(&task, port)).await;
    let socket = connected
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|source| ServiceError::PortClosed {
            task: task.launch.name.clone(),
            port,
            source,
        })?;
    let (to, frames) = mpsc::channel(1);
    tokio::spawn(relay(
        socket,
        input.map(|message| message.map(|message| message.data)),
        to,
    ));
    Ok(ReceiverStream::new(frames))
}

/// Connects to `port` from inside the task's network namespace. Tries the loopback addresses, and then the task's own.
async fn connect(task: &ExistingTask, port: u16) -> io::Result<TcpStream> {
    let attempt = |address: IpAddr| async move {
        let open = if address.is_ipv4() {
            TcpSocket::new_v4
        } else {
            TcpSocket::new_v6
        };
        let socket = netns::run_in(&task.prepared.netns, open).await?;
        socket.set_nodelay(true)?;
        // Request a reset before the task can accept the connection. The call may be cancelled, or meshd may exit.
        socket.set_zero_linger()?;
        socket.connect(SocketAddr::new(address, port)).await
    };
    let mut others = vec![Ipv6Addr::LOCALHOST.into()];
    others.extend(task.launch.address);
    others.extend(
        task.launch
            .networks
            .iter()
            .map(|network| network.endpoint.address),
    );
    let mut result = attempt(Ipv4Addr::LOCALHOST.into()).await;
    for address in others {
        if result.is_err() {
            result = attempt(address).await.or(result);
        }
    }
    result
}

/// Relays data until both directions have ended. Resets the task's connection if the client is lost before that.
async fn relay(
    mut socket: TcpStream,
    input: impl Stream<Item = Result<Vec<u8>, Status>>,
    to: mpsc::Sender<Piece>,
) {
    let (mut from_task, mut to_task) = socket.split();
    let upload = async {
        let mut input = pin!(input);
        let mut decoder = Decoder::default();
        while let Some(piece) = input.next().await {
            decoder.push(&piece.map_err(io::Error::other)?);
            while let Some((_, data)) = decoder.next_frame().map_err(io::Error::other)? {
                // The download must continue after a failed write, because the task may have replied before it closed.
                if data.is_empty() || to_task.write_all(&data).await.is_err() {
                    let _closed = to_task.shutdown().await;
                    return Ok(());
                }
            }
        }
        Err(io::Error::from(io::ErrorKind::UnexpectedEof))
    };
    let download = async {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            let length = from_task.read(&mut buffer).await?;
            to.send(Piece {
                data: encode(FrameKind::Stdout, &buffer[..length]).into(),
            })
            .await
            .map_err(io::Error::other)?;
            if length == 0 {
                return Ok(());
            }
        }
    };
    let is_complete = tokio::select! {
        both = async { tokio::try_join!(upload, download) } => both.is_ok(),
        _ = timeout(CONNECTION_LIFETIME, send_heartbeats(&to)) => false,
    };
    if is_complete {
        let _closed = SockRef::from(&socket).set_linger(None);
    }
}

/// Sends heartbeats until the client has disconnected.
async fn send_heartbeats(to: &mpsc::Sender<Piece>) -> Option<Infallible> {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        to.send(Piece {
            data: encode(FrameKind::Stderr, &[]).into(),
        })
        .await
        .ok()?;
    }
}
