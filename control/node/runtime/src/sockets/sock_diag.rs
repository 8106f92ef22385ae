//! Lists listening TCP and UDP sockets with `sock_diag(7)`. The request filters by socket state, so the kernel need not
//! scan its TCP connections. Also looks up and destroys single connections.

use std::io;

use mesh_model::port::Protocol;
use netlink_packet_core::{DecodeError, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_packet_core::{NetlinkBuffer, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_sys::{Socket, SocketAddr};
use nix::libc::NETLINK_SOCK_DIAG;
use procfs::net::TcpState;

use super::{Connection, Listener};

/// The netlink message type that closes a socket (`include/uapi/linux/sock_diag.h`).
const SOCK_DESTROY: u16 = 21;
/// The cookie that matches any socket (`INET_DIAG_NOCOOKIE`).
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// Returns the listening sockets of `protocol` in the calling thread's network namespace.
pub fn listeners(protocol: Protocol) -> io::Result<Vec<Listener>> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for (family, any) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        socket.send_to(
            &request(family, protocol, any, NLM_F_DUMP),
            &SocketAddr::new(0, 0),
            0,
        )?;
        while receive(&socket, protocol, &mut found)? {}
    }
    Ok(found)
}

/// Looks up a TCP connection by its addresses, without a scan. Returns `None` unless the connection is established.
pub fn established(wanted: &Connection) -> io::Result<Option<InetResponseHeader>> {
    let id = SocketId {
        source_address: wanted.local.ip(),
        source_port: wanted.local.port(),
        destination_address: wanted.peer.ip(),
        destination_port: wanted.peer.port(),
        interface_id: 0,
        cookie: NO_COOKIE,
    };
    let family = if wanted.local.is_ipv4() { AF_INET } else { AF_INET6 };
    let found = exchange(&request(family, Protocol::Tcp, id, 0))?;
    // The kernel returns the listener if the connection is gone.
    Ok(found.filter(|found| found.state == TcpState::Established.to_u8()))
}

/// Resets a TCP connection at both ends, if it is established. Fails without `CONFIG_INET_DIAG_DESTROY`.
pub fn destroy(connection: &Connection) -> io::Result<()> {
    // The cookie from the lookup keeps the request from matching the listener.
    let Some(found) = established(connection)? else {
        return Ok(());
    };
    let mut bytes = request(found.family, Protocol::Tcp, found.socket_id, NLM_F_ACK);
    NetlinkBuffer::new(&mut bytes).set_message_type(SOCK_DESTROY);
    exchange(&bytes).map(drop)
}

/// Sends a request about one socket. Returns `None` for an acknowledgement, or if the socket does not exist.
fn exchange(request: &[u8]) -> io::Result<Option<InetResponseHeader>> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.send_to(request, &SocketAddr::new(0, 0), 0)?;
    match NetlinkMessage::deserialize(&socket.recv_from_full()?.0)
        .map_err(unreadable)?
        .payload
    {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => Ok(Some(found.header)),
        NetlinkPayload::Error(error)
            if error.code.is_some()
                && !matches!(
                    error.to_io().kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle
                ) =>
        {
            Err(error.to_io())
        }
        _ => Ok(None),
    }
}

fn request(family: u8, protocol: Protocol, socket_id: SocketId, flags: u16) -> Vec<u8> {
    let (protocol, states) = match protocol {
        Protocol::Tcp => (IPPROTO_TCP, StateFlags::LISTEN),
        // Unconnected UDP sockets are in the CLOSE state.
        Protocol::Udp => (IPPROTO_UDP, StateFlags::CLOSE),
    };
    let query = InetRequest {
        family,
        protocol,
        extensions: ExtensionFlags::empty(),
        states,
        socket_id,
    };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(query).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Receives one netlink datagram of the socket dump and appends the listed sockets to `found`. Returns whether more
/// datagrams follow.
fn receive(socket: &Socket, protocol: Protocol, found: &mut Vec<Listener>) -> io::Result<bool> {
    let (datagram, _) = socket.recv_from_full()?;
    let mut rest = datagram.as_slice();
    while !rest.is_empty() {
        let message = NetlinkMessage::deserialize(rest).map_err(unreadable)?;
        match message.payload {
            NetlinkPayload::Done(done) if done.code < 0 => {
                return Err(io::Error::from_raw_os_error(-done.code));
            }
            NetlinkPayload::Done(_) => return Ok(false),
            NetlinkPayload::Error(error) => return Err(error.to_io()),
            NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(socket)) => {
                found.push(listener(&socket.header, protocol));
            }
            _ => {}
        }
        let length =
            usize::try_from(message.header.length).map_or(usize::MAX, |length| length.next_multiple_of(4));
        rest = rest.get(length..).unwrap_or_default();
    }
    Ok(true)
}

fn unreadable(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn listener(socket: &InetResponseHeader, protocol: Protocol) -> Listener {
    let id = &socket.socket_id;
    Listener {
        protocol,
        address: id.source_address.to_canonical(),
        port: id.source_port,
        uid: socket.uid,
        inode: socket.inode.into(),
        // For a listener, the two queues are the current and the maximum length of its listen queue.
        is_full: protocol == Protocol::Tcp && socket.recv_queue > socket.send_queue,
    }
}
