//! Reserves the daemon's cluster port while the daemon restarts.
//!
//! Any user may bind a port above 1023. A user who took the cluster port during a restart would cut the node off from
//! the cluster. The DNS server holds the reservation because it keeps running while the daemon is down.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::sleep;

/// Delay before retrying a failed bind.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A TCP socket that is bound but does not listen. Another socket can bind the port only if it sets `SO_REUSEPORT` and
/// was created by the same Unix user.
pub struct PortReservation {
    socket: Socket,
    address: SocketAddr,
    bound: io::Result<()>,
}

impl PortReservation {
    /// Creates the socket and tries to bind it. Call this as the daemon's user.
    pub fn new(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        // `SO_REUSEADDR` would let any user bind the port while no socket is listening.
        socket.set_reuse_port(true)?;
        Ok(Self {
            bound: socket.bind(&address.into()),
            socket,
            address,
        })
    }

    /// Keeps the port bound until this future is dropped, retrying if the bind has failed.
    pub async fn hold(mut self) {
        while let Err(error) = &self.bound {
            tracing::debug!(address = %self.address, %error, "cannot reserve the daemon's cluster port; retrying");
            sleep(RETRY_DELAY).await;
            self.bound = self.socket.bind(&self.address.into());
        }
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod needs_root {
    use nix::unistd::{Uid, setfsuid};

    use super::*;

    /// Listens on `address` as `user`, with both `SO_REUSEADDR` and `SO_REUSEPORT` set.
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
    fn only_same_user_can_bind_reserved_port() {
        let held = PortReservation::new(([127, 0, 0, 1], 0).into()).unwrap();
        let address = held.socket.local_addr().unwrap().as_socket().unwrap();
        let refused =
            |user| listen(address, user).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        assert!(refused(1_000));
        for _ in 0..2 {
            drop(listen(address, 0).unwrap());
            assert!(
                refused(1_000),
                "the port stays reserved after the daemon's listener closes"
            );
        }
        drop(held);
        drop(listen(address, 1_000).unwrap());
    }
}
