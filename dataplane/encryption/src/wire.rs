//! UDP socket for encrypted traffic between nodes.
//!
//! The socket sends and receives datagrams in batches (`UDP_SEGMENT` and `UDP_GRO` in `udp(7)`). It never blocks:
//! datagrams that cannot be sent are dropped.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::slice::Chunks;

use mesh_abi::encryption::ENCRYPTION_PORT;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt, sockopt,
};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};

/// Size of the socket's send and receive buffers, in bytes.
const SOCKET_BUFFER_SIZE: usize = 8 << 20;

/// Maximum number of datagrams and maximum total bytes in one `UDP_SEGMENT` send.
const MAX_BATCH: (usize, usize) = (64, 65_507);

/// Classic BPF filter that accepts only datagrams whose source port is `ENCRYPTION_PORT`. It prevents tasks and
/// unprivileged users on a node from filling the socket's receive buffer with datagrams from other ports. See
/// `Documentation/networking/filter.rst`.
const SOURCE_PORT_FILTER: [SockFilter; 4] = [
    SockFilter::new(0x28, 0, 0, 0),
    SockFilter::new(0x15, 0, 1, ENCRYPTION_PORT as u32),
    SockFilter::new(0x06, 0, 0, u32::MAX),
    SockFilter::new(0x06, 0, 0, 0),
];

/// Reserves the UDP port for encrypted traffic, so that other users cannot bind it while the returned socket is open.
/// The encryption server still receives the traffic, because it binds the same port on a more specific address.
pub fn hold_port() -> io::Result<UdpSocket> {
    bind(Ipv4Addr::UNSPECIFIED)
}

/// Binds the encryption port with `SO_REUSEPORT`. Only sockets of the same Unix user can share the port.
fn bind(address: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    socket.bind(&SocketAddrV4::new(address, ENCRYPTION_PORT).into())?;
    Ok(socket.into())
}

/// Non-blocking UDP socket bound to the encryption port.
pub struct Wire(pub UdpSocket);

impl Wire {
    /// Binds the socket in the calling thread's network namespace. Requires `CAP_NET_ADMIN`.
    pub fn bind(address: Ipv4Addr) -> io::Result<Self> {
        let socket = bind(address)?;
        socket.set_nonblocking(true)?;
        // Ignore ICMP "fragmentation needed" messages, which can be spoofed. The path MTU is configured, so it does not
        // have to be discovered.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::OMIT)?;
        setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE)?;
        setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE)?;
        setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        SockRef::from(&socket).attach_filter(&SOURCE_PORT_FILTER)?;
        Ok(Self(socket))
    }

    /// Sends one datagram, ignoring errors.
    pub fn send(&self, to: Ipv4Addr, datagram: &[u8]) {
        let _ = self.0.send_to(datagram, (to, ENCRYPTION_PORT));
    }

    /// Sends the concatenated `datagrams`, ignoring errors. Every datagram except the last is `segment_size` bytes long.
    pub fn send_many(&self, to: Ipv4Addr, datagrams: &[u8], segment_size: usize) {
        let Ok(size @ 1..) = u16::try_from(segment_size) else { return };
        let (address, segments) = (
            SockaddrIn::from(SocketAddrV4::new(to, ENCRYPTION_PORT)),
            [ControlMessage::UdpGsoSegments(&size)],
        );
        let send_batch = |batch| {
            sendmsg(self.0.as_raw_fd(), &[IoSlice::new(batch)], &segments, MsgFlags::empty(), Some(&address))
        };
        for batch in datagrams.chunks(segment_size * (MAX_BATCH.1 / segment_size).clamp(1, MAX_BATCH.0)) {
            // Fall back to single datagrams if the interface or route does not support `UDP_SEGMENT`.
            if batch.len() <= segment_size || send_batch(batch).is_err() {
                batch.chunks(segment_size).for_each(|datagram| self.send(to, datagram));
            }
        }
    }

    /// Receives a batch of datagrams from one sender and returns the sender's address with them. Returns `None` if
    /// nothing is queued or the read fails.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<(Ipv4Addr, Chunks<'a, u8>)> {
        let (mut control, mut buffers) = (nix::cmsg_space!(i32), [IoSliceMut::new(buffer)]);
        let message =
            recvmsg::<SockaddrIn>(self.0.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())
                .ok()?;
        let (from, length) = (message.address?.ip(), message.bytes);
        let segment_size = match message.cmsgs().ok()?.next() {
            Some(ControlMessageOwned::UdpGroSegments(segment_size)) => usize::try_from(segment_size).ok()?,
            _ => length,
        };
        Some((from, buffer[..length].chunks(segment_size.max(1))))
    }
}

impl AsFd for Wire {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
