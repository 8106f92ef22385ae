//! Tests whether this node can connect to the ports of another node.

use std::io::ErrorKind;
use std::net::SocketAddr;

use futures_util::future::join_all;
use mesh_problems::ports::{CONNECT_TIMEOUT, PortState};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Opens a TCP connection from this node to each of `addresses`, and closes it without sending data.
pub async fn connect_all(addresses: Vec<SocketAddr>) -> Vec<PortState> {
    let connect = |address| async move {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => PortState::Reachable,
            Err(_) => PortState::Blocked("timed out".to_owned()),
            Ok(Err(error)) => match error.kind() {
                // A firewall rejects a connection with a reset or an ICMP error.
                ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable => {
                    PortState::Blocked("was rejected".to_owned())
                }
                _ => PortState::NotChecked(format!("another node cannot connect to {address}: {error}")),
            },
        }
    };
    join_all(addresses.into_iter().map(connect)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_port_is_blocked() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connect_all(vec![address]).await, [PortState::Reachable]);
        drop(listener);
        assert_eq!(
            connect_all(vec![address]).await,
            [PortState::Blocked("was rejected".to_owned())]
        );
    }
}
