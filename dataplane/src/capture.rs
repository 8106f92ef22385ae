//! Copies of the packets on all interfaces of a network namespace (`packet(7)`).
//!
//! A task's packets are taken inside its namespace: the programs hand them over past the host's side of its veth.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::libc::{ARPHRD_LOOPBACK, PACKET_OUTGOING};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, recv, recvmsg,
    setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;
use socket2::{SockFilter, SockRef};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::bpf::sys;
use crate::netns::Netns;

/// Bytes of a packet that are copied.
pub const SNAP_LENGTH: usize = 65_535;

/// Bytes that wait for a slow reader; the kernel doubles the number. What does not fit is lost, and counted.
const WAITING: usize = 2 << 20;

/// A packet without its link-layer header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CapturedPacket {
    /// When it passed, since 1970.
    pub time: Duration,
    /// Whether it left the namespace.
    pub outgoing: bool,
    /// Ethernet type.
    pub ether_type: u16,
    /// Bytes that it had.
    pub length: usize,
    /// The first [`SNAP_LENGTH`] of them.
    pub bytes: Vec<u8>,
    /// Packets that were lost from the capture's beginning up to this one.
    pub lost: u32,
}

/// A capture; it ends when this value is dropped, and keeps the namespace alive until then.
#[derive(Debug)]
pub struct Capture {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Capture {
    /// Begins to copy all packets, or those of TCP and UDP from or to `port`. Must be called in a tokio runtime.
    pub fn open(netns: &Netns, port: Option<u16>) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let open = || socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll);
        let socket = netns.run(open).map_err(io::Error::other)??;
        setsockopt(&socket, sockopt::RcvBufForce, &WAITING)?;
        setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
        setsockopt(&socket, sockopt::RxqOvfl, &1)?;
        if let Some(port) = port {
            // What has come in so far has passed no filter.
            SockRef::from(&socket).attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)])?;
            while recv(socket.as_raw_fd(), &mut [0], MsgFlags::empty()).is_ok() {}
            SockRef::from(&socket).attach_filter(&port_filter(port.into()))?;
        }
        Ok(Self { socket: sys::watch_socket(socket)?, buffer: vec![0; SNAP_LENGTH] })
    }

    /// The next packet. None is lost when the future is dropped.
    pub async fn next(&mut self) -> io::Result<CapturedPacket> {
        loop {
            let read = |socket: &OwnedFd| receive(socket, &mut self.buffer);
            if let Some(packet) = self.socket.async_io(Interest::READABLE, read).await? {
                return Ok(packet);
            }
        }
    }
}

/// `None` for a packet that leaves by the loopback interface: it is seen again when it comes in.
fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<Option<CapturedPacket>> {
    let (mut parts, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(TimeSpec, u32));
    let message =
        recvmsg::<LinkAddr>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_TRUNC)?;
    let link = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let outgoing = link.pkttype() == PACKET_OUTGOING;
    if outgoing && link.hatype() == ARPHRD_LOOPBACK {
        return Ok(None);
    }
    let ether_type = u16::from_be(link.protocol());
    let mut packet =
        CapturedPacket { outgoing, ether_type, length: message.bytes, ..CapturedPacket::default() };
    for told in message.cmsgs()? {
        match told {
            ControlMessageOwned::ScmTimestampns(time) => packet.time = time.into(),
            ControlMessageOwned::RxqOvfl(lost) => packet.lost = lost,
            _ => {}
        }
    }
    packet.bytes = buffer[..packet.length.min(buffer.len())].to_vec();
    Ok(Some(packet))
}

// Instructions of classic BPF (`linux/filter.h`). A jump skips its first number of instructions if it holds, else its second.
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const NOTE_HEADER_LENGTH: u16 = 0xb1;
const LOAD_HALF_BEHIND_HEADER: u16 = 0x48;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;

/// `SKF_AD_OFF + SKF_AD_PROTOCOL`: the offset at which the Ethernet type is read.
const ETHER_TYPE: u32 = 0xffff_f000;

/// tcpdump's `ip and port N`: later fragments have no ports, and do not pass.
fn port_filter(port: u32) -> [SockFilter; 14] {
    let instructions = [
        (LOAD_HALF, 0, 0, ETHER_TYPE),
        (JUMP_IF_EQUAL, 0, 11, 0x0800),
        (LOAD_BYTE, 0, 0, 9),
        (JUMP_IF_EQUAL, 1, 0, mesh_abi::conntrack::TCP.into()),
        (JUMP_IF_EQUAL, 0, 8, mesh_abi::conntrack::UDP.into()),
        (LOAD_HALF, 0, 0, 6),
        (JUMP_IF_ANY_BIT, 6, 0, 0x1fff),
        (NOTE_HEADER_LENGTH, 0, 0, 0),
        (LOAD_HALF_BEHIND_HEADER, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, port),
        (LOAD_HALF_BEHIND_HEADER, 0, 0, 2),
        (JUMP_IF_EQUAL, 0, 1, port),
        (RETURN, 0, 0, u32::MAX),
        (RETURN, 0, 0, 0),
    ];
    instructions.map(|(code, holds, fails, operand)| SockFilter::new(code, holds, fails, operand))
}
