//! Opens the gateway's listening sockets, and makes them refuse connections.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener};

use mesh_helper::{Error, Location};
use socket2::{Domain, SockRef, Socket, Type};

use crate::serve::BACKLOG;

/// Binds the HTTP port and the HTTPS port on all IPv4 and IPv6 addresses. Without an HTTPS port, returns the
/// readiness port twice. Fails if a port is in use.
pub(super) fn bind(location: &Location) -> Result<[Socket; 2], Error> {
    let open = |port, flags| {
        let explain = |error: io::Error| match error.kind() {
            ErrorKind::AddrInUse => io::Error::other(format!(
                "another process uses the port; stop that process, or run `meshctl swarm update` with {flags}"
            )),
            _ => error,
        };
        bind_port(port)
            .map_err(explain)
            .map_err(Error::io(format!("listen on port {port}/tcp")))
    };
    let Some(https) = location.second_port else {
        let socket = open(location.listen.port(), "--readiness-port")?;
        return Ok([
            socket.try_clone().map_err(Error::io("duplicate the listener"))?,
            socket,
        ]);
    };
    Ok([
        open(
            location.listen.port(),
            "--gateway-http-port or --gateway-constraint",
        )?,
        open(https, "--gateway-https-port or --gateway-constraint")?,
    ])
}

fn bind_port(port: u16) -> io::Result<Socket> {
    let (socket, address): (_, SocketAddr) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Err(error) if error.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) => (
            Socket::new(Domain::IPV4, Type::STREAM, None)?,
            (Ipv4Addr::UNSPECIFIED, port).into(),
        ),
        socket => (socket?, (Ipv6Addr::UNSPECIFIED, port).into()),
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Stops listening, so that the kernel responds to each SYN with a reset. Established connections continue. The socket
/// stays bound, and without `SO_REUSEADDR` it keeps other processes from binding the port.
pub(super) fn refuse(listener: &TcpListener) -> io::Result<()> {
    let socket = SockRef::from(listener);
    socket.set_reuse_address(false)?;
    // A predecessor may have handed over a socket that already refuses connections.
    if socket.is_listener()? {
        socket.shutdown(Shutdown::Read)
    } else {
        Ok(())
    }
}

/// Reverts [`refuse`]. Has no effect on a socket that is listening.
pub(super) fn resume(listener: &TcpListener) -> io::Result<()> {
    let socket = SockRef::from(listener);
    // Without the option, the socket would conflict with its own earlier connections.
    socket.set_reuse_address(true)?;
    socket.listen(BACKLOG)
}
