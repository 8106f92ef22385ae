//! The UDP echo server.
//!
//! Each reply is sent from the address at which the request arrived. Otherwise, routing would choose the source address
//! for the wildcard socket, and the client could discard the reply.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;

use nix::libc::in_pktinfo;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, SockaddrIn,
    SockaddrIn6, recvmsg, sendmsg, setsockopt, socket, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::answer::Identity;

/// Maximum UDP payload over IPv4, in bytes.
const DATAGRAM_MAX: usize = 65_507;

/// Binds a socket with `IP_PKTINFO` enabled, which reports the destination address of each datagram.
pub async fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    Ok(socket)
}

/// Replies to each datagram with a text that identifies this task, followed by the received payload. Returns only if
/// polling the socket fails.
pub async fn echo(socket: &UdpSocket, identity: &Identity) -> io::Result<()> {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        socket.readable().await?;
        let received = socket.try_io(Interest::READABLE, || receive(socket, &mut buffer));
        // Ignore receive errors, such as `WouldBlock` or a missing sender address.
        let Ok((length, client, to)) = received else {
            continue;
        };
        let _lost = reply(
            socket,
            &answer(identity, client.into(), &buffer[..length]),
            client,
            to,
        );
    }
}

/// Binds a socket for IPv6 only.
pub fn bind_ipv6(port: u16) -> io::Result<UdpSocket> {
    let socket = socket(
        AddressFamily::Inet6,
        SockType::Datagram,
        SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    nix::sys::socket::bind(
        socket.as_raw_fd(),
        &SockaddrIn6::from(SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0)),
    )?;
    UdpSocket::from_std(socket.into())
}

/// Does the work of [`echo`] for IPv6. A task has one IPv6 address for its clients, so routing chooses the right source.
pub async fn echo_ipv6(socket: &UdpSocket, identity: &Identity) -> ! {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        if let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let _lost = socket
                .send_to(&answer(identity, client, &buffer[..length]), client)
                .await;
        }
    }
}

fn answer(identity: &Identity, client: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let mut text = identity
        .answer(&[("client", client.to_string())])
        .lines()
        .into_bytes();
    text.extend_from_slice(payload);
    text.truncate(DATAGRAM_MAX);
    text
}

type Received = (usize, std::net::SocketAddrV4, Option<in_pktinfo>);

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Received> {
    let mut control = nix::cmsg_space!(in_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn>(
        socket.as_raw_fd(),
        &mut slices,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let to = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(info),
        _ => None,
    });
    let client = message.address.ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, client.into(), to))
}

fn reply(
    socket: &UdpSocket,
    text: &[u8],
    client: std::net::SocketAddrV4,
    to: Option<in_pktinfo>,
) -> io::Result<()> {
    // Send the reply from the address at which the request arrived. Clear the interface index, so that routing chooses
    // the interface.
    let source = to.map(|info| in_pktinfo {
        ipi_ifindex: 0,
        ..info
    });
    let control: Vec<_> = source.iter().map(ControlMessage::Ipv4PacketInfo).collect();
    let client = SockaddrIn::from(client);
    sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(text)],
        &control,
        MsgFlags::empty(),
        Some(&client),
    )?;
    Ok(())
}
