//! Opens the sockets on which the DNS server receives queries.

use std::io;
use std::net::{IpAddr, SocketAddr};

use mesh_helper::server::Descriptors;
use mesh_helper::{Error, Location};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::table::NODE;

/// Requested size of the UDP socket's receive buffer, in bytes. The buffer holds queries while the server is not
/// reading. The kernel doubles the size, which then holds several seconds of one task's [`mesh_abi::dns::QUERY_RATE`].
const RECEIVE_BUFFER: usize = 8 << 20;
/// Maximum number of TCP connections waiting to be accepted. One task's budget needs seconds to fill the queue.
const BACKLOG: i32 = 4096;

/// The kind of client that a listening socket serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientKind {
    /// Tasks on this node. Each task is identified by its source address.
    Tasks,
    /// Host processes, which together count as one client.
    Node,
}

impl ClientKind {
    /// Returns the IP address under which the DNS table lists a query's sender. For a task, this is `source`, the
    /// query's source address. All processes on the host share the address `NODE`.
    pub fn client(self, source: SocketAddr) -> IpAddr {
        match self {
            Self::Tasks => source.ip(),
            Self::Node => NODE.into(),
        }
    }
}

/// Opens the UDP socket and the TCP listener for queries from tasks. Fails if the network namespace cannot be entered
/// or a bind fails.
///
/// Only a temporary thread enters the namespace. The process stays in the node's namespace, from which it queries
/// upstream resolvers.
pub fn open_for_tasks(location @ Location { listen, .. }: &Location) -> Result<Descriptors, Error> {
    let inside = || {
        location.enter_namespace()?;
        let socket =
            |kind, name| open(*listen, kind).map_err(Error::io(format!("listen on {listen} ({name})")));
        Ok([
            socket(Type::DGRAM, "udp")?.into(),
            socket(Type::STREAM, "tcp")?.into(),
        ])
    };
    std::thread::scope(|scope| scope.spawn(inside).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Sets the queue sizes of the sockets that [`open_for_tasks`] has opened in this process or in a predecessor.
pub fn size_queues([udp, tcp]: &Descriptors) -> io::Result<()> {
    if setsockopt(udp, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
        // Without `CAP_NET_ADMIN`, the kernel limits the size to `net.core.rmem_max`.
        SockRef::from(udp).set_recv_buffer_size(RECEIVE_BUFFER)?;
    }
    SockRef::from(tcp).listen(BACKLOG)
}

/// Opens a socket for queries from host processes, in the calling thread's network namespace.
pub fn open_for_node(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None::<Protocol>)?;
    // Bind the socket to `lo`, so that other hosts cannot reach it. With the `route_localnet` sysctl enabled, they
    // could otherwise send packets to a loopback address.
    socket.bind_device(Some(b"lo"))?;
    // Allow the port to be shared, because the previous DNS server process may still be listening. An unrelated DNS
    // server may also be listening on `0.0.0.0` with the same port. The bind then succeeds if that server allows
    // sharing too.
    socket.set_reuse_port(true)?;
    socket.set_reuse_address(true)?;
    bind(socket, address, kind)
}

fn open(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None::<Protocol>)?;
    if address.is_ipv4() {
        // Allow binding to an IP address that no interface has yet. The server may start before the address is
        // assigned.
        socket.set_freebind_v4(true)?;
    }
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    bind(socket, address, kind)
}

fn bind(socket: Socket, address: SocketAddr, kind: Type) -> io::Result<Socket> {
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}
