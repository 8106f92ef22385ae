//! The UDP sockets for encrypted traffic between nodes, on all addresses of both families.
//!
//! A socket sends and receives datagrams in batches (`UDP_SEGMENT` and `UDP_GRO` in `udp(7)`). It never blocks:
//! datagrams that cannot be sent are dropped.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::slice::Chunks;

use mesh_abi::encryption::ENCRYPTION_PORT;
use nix::errno::Errno;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo, sock_filter, sock_fprog};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Socket, Type};

use crate::outbox::Hop;
use crate::router::TAG_MASK;

/// Size of a socket's send and receive buffers, in bytes.
const SOCKET_BUFFER_SIZE: usize = 8 << 20;

/// The address that stands for all addresses of both families.
pub const ANY: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// Reserves the UDP port for encrypted traffic, so that other users cannot bind it while the returned sockets are open.
/// Close the sockets once an encryption server runs, because they would receive that server's datagrams.
pub fn hold_port() -> Vec<UdpSocket> {
    // A dual-stack socket would join the server's sockets and change their order.
    [ANY, Ipv4Addr::UNSPECIFIED.into()]
        .into_iter()
        .flat_map(|address| bind(address, true))
        .collect()
}

fn bind(address: IpAddr, only_v6: bool) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(address, ENCRYPTION_PORT);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    // Only sockets of the same Unix user can share the port.
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// A non-blocking UDP socket on the encryption port.
pub struct Wire(pub UdpSocket);

impl Wire {
    /// Binds a socket in the calling thread's network namespace. Requires `CAP_NET_ADMIN`.
    pub fn bind(address: IpAddr) -> io::Result<Self> {
        let socket = match bind(address, false) {
            Err(error) if error.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => {
                bind(Ipv4Addr::UNSPECIFIED.into(), false)?
            }
            bound => bound?,
        };
        socket.set_nonblocking(true)?;
        // Forbid fragmentation, and ignore the MTU in ICMP messages, which can be spoofed. Probes find the path MTU.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        if socket.local_addr()?.is_ipv6() {
            set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::INTERFACE)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }
        setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE)?;
        setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE)?;
        setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        Ok(Self(socket))
    }

    /// Binds the port's second socket, and returns it with a random number that contains the tag ([`TAG_MASK`]).
    ///
    /// The kernel then queues datagrams with the tag on one socket, and all others on the other socket. A flood from a
    /// machine that cannot see the tunnel's traffic therefore displaces neither data nor handshake responses.
    pub fn bind_second(address: IpAddr) -> io::Result<(Self, u32)> {
        // The tag is never 0, which is the most likely value in a flood.
        let (wire, random) = (Self::bind(address)?, rand::random_range(!TAG_MASK + 1..=u32::MAX));
        // Classic BPF (`Documentation/networking/filter.rst`). The little-endian receiver index is at offset 8 of a
        // handshake response, whose type is 2, and otherwise at offset 4. An initiation, of type 1, has none.
        let mut program = [
            (0x80, 0, 0, 0),                                // ld len
            (0x35, 0, 9, 12),                               // jge #12, else other
            (0x30, 0, 0, 0),                                // ldb [0]
            (0x15, 7, 0, 1),                                // jeq #1, other
            (0x15, 0, 2, 2),                                // jeq #2
            (0x20, 0, 0, 8),                                // ld [8]
            (0x05, 0, 0, 1),                                // ja
            (0x20, 0, 0, 4),                                // ld [4]
            (0x54, 0, 0, TAG_MASK.swap_bytes()),            // and
            (0x15, 0, 1, (random & TAG_MASK).swap_bytes()), // jeq tag, else other
            (0x06, 0, 0, 0),                                // ret #0
            (0x06, 0, 0, 1),                                // other: ret #1
        ]
        .map(|(code, jt, jf, k)| sock_filter { code, jt, jf, k });
        let len = program.len().try_into().map_err(io::Error::other)?;
        setsockopt(
            &wire.0,
            sockopt::AttachReusePortCbpf,
            &sock_fprog {
                len,
                filter: program.as_mut_ptr(),
            },
        )?;
        Ok((wire, random))
    }

    /// Sends the concatenated `datagrams`, ignoring errors. Every datagram except the last is `size` bytes long.
    pub fn send(&self, to: SocketAddr, source: Option<IpAddr>, datagrams: &[u8], size: usize) {
        let (segment, v4, v6) = (u16::try_from(size).unwrap_or(u16::MAX), &mut None, &mut None);
        let from = source.map(|source| match source {
            IpAddr::V4(source) => {
                let address = in_addr {
                    s_addr: source.to_bits().to_be(),
                };
                let info = in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: address,
                    ipi_addr: address,
                };
                ControlMessage::Ipv4PacketInfo(v4.insert(info))
            }
            IpAddr::V6(source) => {
                let info = in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: in6_addr {
                        s6_addr: source.octets(),
                    },
                };
                ControlMessage::Ipv6PacketInfo(v6.insert(info))
            }
        });
        let batch = (datagrams.len() > size).then_some(ControlMessage::UdpGsoSegments(&segment));
        let (control, address) = (
            from.into_iter().chain(batch).collect::<Vec<_>>(),
            SockaddrStorage::from(to),
        );
        match sendmsg(
            self.0.as_raw_fd(),
            &[IoSlice::new(datagrams)],
            &control,
            MsgFlags::empty(),
            Some(&address),
        ) {
            Ok(_) | Err(Errno::EAGAIN) => {}
            // The interface or route may not support `UDP_SEGMENT`.
            Err(_) if batch.is_some() => {
                datagrams
                    .chunks(size)
                    .for_each(|one| self.send(to, source, one, size));
            }
            // The node may have lost the source address.
            Err(_) => drop(self.0.send_to(datagrams, to)),
        }
    }

    /// Receives a batch of datagrams from one sender. Returns `None` if nothing is queued or the read fails.
    pub fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<(Hop, Chunks<'a, u8>)> {
        let (mut control, mut buffers) = (nix::cmsg_space!(i32, in6_pktinfo), [IoSliceMut::new(buffer)]);
        let message = recvmsg::<SockaddrStorage>(
            self.0.as_raw_fd(),
            &mut buffers,
            Some(&mut control),
            MsgFlags::empty(),
        )
        .ok()?;
        let (from, length) = (message.address?, message.bytes);
        let remote = match from.as_sockaddr_in6() {
            Some(from) => SocketAddr::new(from.ip().to_canonical(), from.port()),
            None => (*from.as_sockaddr_in()?).into(),
        };
        let (mut size, mut local) = (length, None);
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::UdpGroSegments(segment) => size = segment.try_into().ok()?,
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    local = Some(info.ipi_addr.s_addr.to_ne_bytes().into());
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi6_addr.s6_addr).to_canonical());
                }
                _ => {}
            }
        }
        Some((
            Hop::Direct { remote, local },
            buffer[..length].chunks(size.max(1)),
        ))
    }
}
