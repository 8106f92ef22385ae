//! The UDP socket between nodes. It sends and receives many datagrams at once (`UDP_SEGMENT` and `UDP_GRO` of `udp(7)`), and
//! never waits: what it cannot send is lost, as on a wire.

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

/// Bytes that may wait in each direction.
const QUEUE: usize = 8 << 20;

/// Datagrams, and their bytes, that the kernel takes at once.
const AT_ONCE: (usize, usize) = (64, 65_507);

/// Keeps out of the queue what is not from the same port, as what tasks and users of nodes send: load the source port,
/// compare, take all or nothing (`Documentation/networking/filter.rst`).
const FROM_SERVERS: [SockFilter; 4] = [
    SockFilter::new(0x28, 0, 0, 0),
    SockFilter::new(0x15, 0, 1, ENCRYPTION_PORT as u32),
    SockFilter::new(0x06, 0, 0, u32::MAX),
    SockFilter::new(0x06, 0, 0, 0),
];

/// Keeps the port from other users for as long as the socket is there. It gets nothing of what is for a server.
pub fn hold_port() -> io::Result<UdpSocket> {
    bind(Ipv4Addr::UNSPECIFIED)
}

/// Only sockets of the same user share the port.
fn bind(address: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    socket.bind(&SocketAddrV4::new(address, ENCRYPTION_PORT).into())?;
    Ok(socket.into())
}

/// The socket.
pub struct Wire(UdpSocket);

impl Wire {
    /// In the calling thread's namespace; needs `CAP_NET_ADMIN`.
    pub fn bind(address: Ipv4Addr) -> io::Result<Self> {
        let socket = bind(address).map_err(|error| {
            io::Error::other(format!("cannot listen on {address}:{ENCRYPTION_PORT}/udp: {error}"))
        })?;
        socket.set_nonblocking(true)?;
        // The path's MTU is in the settings; what ICMP says of it anybody can say.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::OMIT)?;
        setsockopt(&socket, sockopt::RcvBufForce, &QUEUE)?;
        setsockopt(&socket, sockopt::SndBufForce, &QUEUE)?;
        setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        SockRef::from(&socket).attach_filter(&FROM_SERVERS)?;
        Ok(Self(socket))
    }

    /// Sends one datagram.
    pub fn send(&self, to: Ipv4Addr, datagram: &[u8]) {
        let _ = self.0.send_to(datagram, (to, ENCRYPTION_PORT));
    }

    /// Sends datagrams that lie one behind the other, all but the last of `each` bytes.
    pub fn send_many(&self, to: Ipv4Addr, datagrams: &[u8], each: usize) {
        let Ok(size @ 1..) = u16::try_from(each) else { return };
        let (address, segments) = (
            SockaddrIn::from(SocketAddrV4::new(to, ENCRYPTION_PORT)),
            [ControlMessage::UdpGsoSegments(&size)],
        );
        let at_once = |some| {
            sendmsg(self.0.as_raw_fd(), &[IoSlice::new(some)], &segments, MsgFlags::empty(), Some(&address))
        };
        for some in datagrams.chunks(each * (AT_ONCE.1 / each).clamp(1, AT_ONCE.0)) {
            // Not every interface and route takes them so.
            if some.len() <= each || at_once(some).is_err() {
                some.chunks(each).for_each(|datagram| self.send(to, datagram));
            }
        }
    }

    /// The next datagrams of one sender; `None` when none wait.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<(Ipv4Addr, Chunks<'a, u8>)> {
        let (mut control, mut room) = (nix::cmsg_space!(i32), [IoSliceMut::new(buffer)]);
        let message =
            recvmsg::<SockaddrIn>(self.0.as_raw_fd(), &mut room, Some(&mut control), MsgFlags::empty())
                .ok()?;
        let (from, length) = (message.address?.ip(), message.bytes);
        let each = match message.cmsgs().ok()?.next() {
            Some(ControlMessageOwned::UdpGroSegments(each)) => usize::try_from(each).ok()?,
            _ => length,
        };
        Some((from, buffer[..length].chunks(each.max(1))))
    }
}

impl AsFd for Wire {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
