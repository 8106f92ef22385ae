//! Receives queries over UDP.
//!
//! This module does not use `hickory_server::Server::register_socket`, for three reasons:
//!
//! - On shutdown, hickory aborts the queries that it has already read, so replacing the server would lose them.
//! - hickory spawns a task for each datagram before any limit can apply.
//! - hickory handles malformed packets internally, so they cannot be counted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_helper::server::{Drain, Progress};
use tokio::net::UdpSocket;

use super::resolver::{Action, Resolver};
use super::sockets::ClientKind;
use crate::message::Transport;

/// Size of the receive buffer, in bytes. Longer datagrams are truncated.
const QUERY_MAX: usize = 4096;
/// Delay before the socket is read again after an error, such as running out of memory.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Answers queries until the shutdown. Queries that are already being forwarded continue in the background.
/// Unread queries stay in the socket, where a server process that has taken over the socket reads them.
pub async fn serve(
    resolver: Arc<Resolver>,
    socket: Arc<UdpSocket>,
    client_kind: ClientKind,
    drain: Drain,
    progress: Progress,
) {
    let mut packet = vec![0; QUERY_MAX];
    while let Some(received) = drain.until_stopped(socket.recv_from(&mut packet)).await {
        let (length, source) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::warn!(%error, "cannot receive DNS query");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        match progress.step(|| resolver.answer(client_kind.client(source), Transport::Udp, &packet[..length]))
        {
            Action::Reply(response) => send(&socket, &response, source),
            Action::Drop => {}
            Action::Forward(pending) => {
                let (resolver, socket, drain) = (Arc::clone(&resolver), Arc::clone(&socket), drain.clone());
                tokio::spawn(async move {
                    send(&socket, &resolver.forward(pending).await, source);
                    drop(drain);
                });
            }
        }
    }
}

/// Sends a response, or drops it if the send buffer is full. The client then retries.
fn send(socket: &UdpSocket, response: &[u8], client: SocketAddr) {
    if let Err(error) = socket.try_send_to(response, client) {
        tracing::debug!(%error, %client, "cannot send DNS response");
    }
}
