//! Opens the gateway's listening sockets.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use mesh_helper::{Error, Location};
use socket2::{Domain, Socket, TcpKeepalive, Type};

/// Maximum number of connections waiting to be accepted. The kernel limits it to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;
/// The probes that detect a vanished client within two minutes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_mins(1))
    .with_interval(Duration::from_secs(15))
    .with_retries(4);

/// Binds the HTTP port and the HTTPS port on all IPv4 and IPv6 addresses. Fails if a port is in use.
pub(super) fn bind(location: &Location) -> Result<[Socket; 2], Error> {
    let open = |port, scheme| {
        let explain = |error: io::Error| match error.kind() {
            ErrorKind::AddrInUse => io::Error::other(format!(
                "another process uses the port; stop that process, or run `meshctl swarm update` with \
                 --gateway-{scheme}-port or --gateway-constraint"
            )),
            _ => error,
        };
        bind_port(port).map_err(explain).map_err(Error::io(format!("listen on port {port}/tcp")))
    };
    Ok([open(location.listen.port(), "http")?, open(location.second_port.unwrap_or(443), "https")?])
}

fn bind_port(port: u16) -> io::Result<Socket> {
    let (socket, address): (_, SocketAddr) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Err(error) if error.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) => {
            (Socket::new(Domain::IPV4, Type::STREAM, None)?, (Ipv4Addr::UNSPECIFIED, port).into())
        }
        socket => (socket?, (Ipv6Addr::UNSPECIFIED, port).into()),
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Starts listening. Accepted connections inherit the options, which the confined process could not set.
pub(super) fn listen(socket: &Socket) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.listen(BACKLOG)
}
