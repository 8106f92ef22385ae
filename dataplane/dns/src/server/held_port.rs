//! The port that the daemon listens on, kept while the daemon restarts: this process is there all the time. Any user may
//! listen on a port above 1023, and would keep the node from the others.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::sleep;

/// Wait before a port that somebody has is tried again.
const AGAIN: Duration = Duration::from_secs(5);

/// Keeps the port until this is dropped; only sockets of the same user get it, too.
pub async fn hold(address: SocketAddr) {
    while let Err(error) = keep(address).await {
        tracing::debug!(%address, %error, "the daemon's port is not held");
        sleep(AGAIN).await;
    }
}

async fn keep(address: SocketAddr) -> io::Result<()> {
    let _socket = bind(address)?;
    std::future::pending().await
}

/// Takes no connections. Without `SO_REUSEADDR`, which would let every user in as long as nobody listens.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod needs_root {
    use nix::unistd::{Uid, setfsuid};

    use super::*;

    /// As a daemon of this user would, which may share what it can.
    fn listen(address: SocketAddr, user: u32) -> io::Result<Socket> {
        let listening = std::thread::spawn(move || {
            setfsuid(Uid::from_raw(user));
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.set_reuse_port(true)?;
            socket.bind(&address.into())?;
            socket.listen(1)?;
            Ok(socket)
        });
        listening.join().unwrap()
    }

    #[test]
    fn root_gets_the_port_and_no_other_user() {
        let held = bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = held.local_addr().unwrap().as_socket().unwrap();
        let refused =
            |user| listen(address, user).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        assert!(refused(1_000));
        for _ in 0..2 {
            drop(listen(address, 0).unwrap());
            assert!(refused(1_000), "the daemon has just ended");
        }
        drop(held);
        drop(listen(address, 1_000).unwrap());
    }
}
