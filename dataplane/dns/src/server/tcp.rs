//! Receives queries over TCP (RFC 7766). The queries on one connection are handled sequentially.
//!
//! This loop replaces `hickory_server::Server::register_listener`, which accepts any number of connections and buffers
//! up to 64 KiB for each. It has no hook for a per-task limit.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_helper::server::Drain;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::resolver::{Action, Resolver};
use super::sockets::ClientKind;
use crate::message::Transport;

/// Maximum length of a query in bytes. A larger length prefix closes the connection.
const QUERY_MAX: u16 = 4096;
/// Time without a query after which a connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to read a query after its length prefix, or to write a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, for example for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until the shutdown.
pub async fn serve(resolver: Arc<Resolver>, listener: TcpListener, client_kind: ClientKind, drain: Drain) {
    while let Some(accepted) = drain.until_stopped(listener.accept()).await {
        match accepted {
            Ok((stream, peer)) => {
                connection(&resolver, stream, client_kind.client(peer), drain.clone());
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a DNS connection over TCP");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn connection(resolver: &Arc<Resolver>, stream: TcpStream, client: IpAddr, drain: Drain) {
    let Some(permit) = resolver.connection(client) else {
        return;
    };
    let resolver = Arc::clone(resolver);
    tokio::spawn(async move {
        if let Err(error) = serve_connection(&resolver, stream, client, &drain).await {
            tracing::debug!(%error, %client, "DNS connection over TCP closed");
        }
        drop((permit, drain));
    });
}

async fn serve_connection(
    resolver: &Resolver,
    mut stream: TcpStream,
    client: IpAddr,
    drain: &Drain,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut packet = Vec::new();
    loop {
        let Some(length) = drain
            .until_stopped(timeout(IDLE_TIMEOUT, stream.read_u16()))
            .await
        else {
            return Ok(());
        };
        let length = length??;
        if length > QUERY_MAX {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        packet.resize(usize::from(length), 0);
        timeout(TRANSFER_TIMEOUT, stream.read_exact(&mut packet)).await??;
        let response = match resolver.answer(client, Transport::Tcp, &packet) {
            Action::Reply(response) => response,
            Action::Drop => return Ok(()),
            Action::Forward(pending) => resolver.forward(pending).await,
        };
        timeout(TRANSFER_TIMEOUT, send(&mut stream, &response)).await??;
    }
}

async fn send(stream: &mut TcpStream, packet: &[u8]) -> io::Result<()> {
    let length = u16::try_from(packet.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    stream
        .write_all(&[&length.to_be_bytes()[..], packet].concat())
        .await
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Starts a DNS server, connects to it over TCP and writes the bytes in `sent`. Returns the number of seconds until
    /// the server closes the connection.
    async fn seconds_until_closed(sent: &[u8]) -> u64 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let drain = Drain::default();
        let server = tokio::spawn(serve(Arc::default(), listener, ClientKind::Tasks, drain.clone()));
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        let start = Instant::now();
        let end = stream.read(&mut [0; 1]).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        drain.finish().await;
        server.await.unwrap();
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stalled_and_oversized_connections_are_closed() {
        assert_eq!(seconds_until_closed(&[]).await, IDLE_TIMEOUT.as_secs());
        assert_eq!(seconds_until_closed(&[0]).await, IDLE_TIMEOUT.as_secs());
        assert_eq!(
            seconds_until_closed(&[0, 30, 1, 2, 3]).await,
            TRANSFER_TIMEOUT.as_secs()
        );
        assert_eq!(seconds_until_closed(&[0xff, 0xff, 1]).await, 0);
    }
}
