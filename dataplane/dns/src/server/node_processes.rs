//! The node's own processes ask at a loopback address in its own namespace.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::resolver::Resolver;
use super::sockets::{self, Askers};
use super::{tcp, udp};

/// Wait before a port that somebody has is tried again.
const AGAIN: Duration = Duration::from_secs(30);

/// Answers them until `stop` is cancelled. `alive` is held until the last answer is sent.
pub async fn serve(
    resolver: Arc<Resolver>,
    address: SocketAddr,
    stop: CancellationToken,
    alive: mpsc::Sender<()>,
) {
    // Somebody else's server may listen on every address of the node over TCP alone.
    let datagrams = async {
        let socket = Arc::new(UdpSocket::from_std(listen(address, Type::DGRAM).await.into())?);
        udp::serve(Arc::clone(&resolver), socket, Askers::Node, stop.clone(), alive.clone()).await;
        io::Result::Ok(())
    };
    let connections = async {
        let listener = TcpListener::from_std(listen(address, Type::STREAM).await.into())?;
        tcp::serve(Arc::clone(&resolver), listener, Askers::Node, stop.clone(), alive.clone()).await;
        Ok(())
    };
    if let Some(Err(error)) =
        stop.run_until_cancelled(async { tokio::try_join!(datagrams, connections) }).await
    {
        tracing::error!(%error, %address, "the node's own processes get no answers");
    }
}

async fn listen(address: SocketAddr, kind: Type) -> Socket {
    loop {
        match sockets::open_for_node(address, kind) {
            Ok(socket) => return socket,
            Err(error) => {
                tracing::warn!(%error, %address, ?kind, "the node's own processes cannot ask for names");
            }
        }
        sleep(AGAIN).await;
    }
}
