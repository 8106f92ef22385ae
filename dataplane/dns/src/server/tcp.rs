//! Questions over connections (RFC 7766), one after the other on each.
//!
//! This loop replaces `hickory_server::Server::register_listener`, which accepts any number of connections and
//! buffers up to 64 KiB for each. It has no hook for a per-task limit.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::resolver::{Action, Resolver};
use super::sockets::Askers;
use crate::message::Transport;

/// Longest question; a connection that announces more is closed.
const QUESTION_MAX: u16 = 4096;
/// A connection without a question for so long is closed.
const IDLE: Duration = Duration::from_secs(10);
/// Time for the rest of a question once it began, and for taking an answer.
const TRANSFER: Duration = Duration::from_secs(5);
/// Pause after an accept that failed for want of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until `stop` is cancelled.
pub async fn serve(
    resolver: Arc<Resolver>,
    listener: TcpListener,
    askers: Askers,
    stop: CancellationToken,
    alive: mpsc::Sender<()>,
) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                connection(&resolver, stream, askers.client(peer), stop.clone(), alive.clone());
            }
            Err(error) => {
                tracing::warn!(%error, "accepting a connection failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn connection(
    resolver: &Arc<Resolver>,
    stream: TcpStream,
    client: IpAddr,
    stop: CancellationToken,
    alive: mpsc::Sender<()>,
) {
    let Some(slot) = resolver.connection(client) else { return };
    let resolver = Arc::clone(resolver);
    tokio::spawn(async move {
        if let Err(error) = converse(&resolver, stream, client, &stop).await {
            tracing::debug!(%error, %client, "a connection ended");
        }
        drop((slot, alive));
    });
}

async fn converse(
    resolver: &Resolver,
    mut stream: TcpStream,
    client: IpAddr,
    stop: &CancellationToken,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut packet = Vec::new();
    loop {
        let length = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            length = timeout(IDLE, stream.read_u16()) => length??,
        };
        if length > QUESTION_MAX {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        packet.resize(usize::from(length), 0);
        timeout(TRANSFER, stream.read_exact(&mut packet)).await??;
        let response = match resolver.answer(client, Transport::Tcp, &packet) {
            Action::Reply(response) => response,
            Action::Drop => return Ok(()),
            Action::Forward(pending) => resolver.forward(pending).await,
        };
        timeout(TRANSFER, send(&mut stream, &response)).await??;
    }
}

async fn send(stream: &mut TcpStream, packet: &[u8]) -> io::Result<()> {
    let length = u16::try_from(packet.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    stream.write_all(&[&length.to_be_bytes()[..], packet].concat()).await
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Seconds after which a connection is closed that sends this and then nothing.
    async fn open_for(sent: &[u8]) -> u64 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let (alive, mut under_way) = mpsc::channel(1);
        let server = tokio::spawn(serve(Arc::default(), listener, Askers::Tasks, stop.clone(), alive));
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        let start = Instant::now();
        let end = stream.read(&mut [0; 1]).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        stop.cancel();
        server.await.unwrap();
        assert_eq!(under_way.recv().await, None, "the connection's slot is given back");
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connections_are_closed() {
        assert_eq!(open_for(&[]).await, IDLE.as_secs());
        assert_eq!(open_for(&[0]).await, IDLE.as_secs());
        assert_eq!(open_for(&[0, 30, 1, 2, 3]).await, TRANSFER.as_secs());
        assert_eq!(open_for(&[0xff, 0xff, 1]).await, 0);
    }
}
