//! Captures packets on all interfaces of a network namespace (`packet(7)`).
//!
//! A task's packets must be captured inside the task's namespace, because the eBPF programs bypass the host side of its
//! veth pair.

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

/// Maximum number of bytes captured from each packet.
pub const SNAP_LENGTH: usize = 65_535;

/// Size of the socket's receive buffer, in bytes. The kernel doubles this value. Packets that do not fit are dropped
/// and counted.
const RECEIVE_BUFFER_SIZE: usize = 2 << 20;

/// A captured packet, without its link-layer header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CapturedPacket {
    /// Capture time, relative to the Unix epoch.
    pub time: Duration,
    /// `true` if the network namespace sent the packet, and `false` if it received the packet.
    pub outgoing: bool,
    /// Ethernet type, in host byte order.
    pub ether_type: u16,
    /// Original length of the packet, in bytes.
    pub length: usize,
    /// Packet data, truncated to [`SNAP_LENGTH`] bytes.
    pub bytes: Vec<u8>,
    /// Total number of packets that the capture had dropped before it received this packet.
    pub lost: u32,
}

/// A running packet capture. It keeps the network namespace alive until it is dropped.
#[derive(Debug)]
pub struct Capture {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Capture {
    /// Starts capturing in `netns`. If `port` is given, captures only TCP and UDP packets from or to that port. Must be
    /// called in a tokio runtime.
    pub fn open(netns: &Netns, port: Option<u16>) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let open = || {
            socket(
                AddressFamily::Packet,
                SockType::Datagram,
                flags,
                SockProtocol::EthAll,
            )
        };
        let socket = netns.run(open).map_err(io::Error::other)??;
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE)?;
        setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
        setsockopt(&socket, sockopt::RxqOvfl, &1)?;
        if let Some(port) = port {
            // Discard the packets that the socket queued before it had a port filter. A temporary filter rejects all
            // new packets while the queue is being emptied.
            SockRef::from(&socket).attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)])?;
            while recv(socket.as_raw_fd(), &mut [0], MsgFlags::empty()).is_ok() {}
            SockRef::from(&socket).attach_filter(&port_filter(port.into()))?;
        }
        Ok(Self {
            socket: sys::watch_socket(socket)?,
            buffer: vec![0; SNAP_LENGTH],
        })
    }

    /// Waits for the next packet. This method is cancel safe.
    pub async fn next(&mut self) -> io::Result<CapturedPacket> {
        loop {
            let read = |socket: &OwnedFd| receive(socket, &mut self.buffer);
            if let Some(packet) = self.socket.async_io(Interest::READABLE, read).await? {
                return Ok(packet);
            }
        }
    }
}

/// Reads one packet. Returns `None` for an outgoing loopback packet, which is captured again as an incoming packet.
fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<Option<CapturedPacket>> {
    let (mut parts, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(TimeSpec, u32));
    let message = recvmsg::<LinkAddr>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::MSG_TRUNC,
    )?;
    let link = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let outgoing = link.pkttype() == PACKET_OUTGOING;
    if outgoing && link.hatype() == ARPHRD_LOOPBACK {
        return Ok(None);
    }
    let ether_type = u16::from_be(link.protocol());
    let mut packet = CapturedPacket {
        outgoing,
        ether_type,
        length: message.bytes,
        ..CapturedPacket::default()
    };
    for cmsg in message.cmsgs()? {
        match cmsg {
            ControlMessageOwned::ScmTimestampns(time) => packet.time = time.into(),
            ControlMessageOwned::RxqOvfl(lost) => packet.lost = lost,
            _ => {}
        }
    }
    packet.bytes = buffer[..packet.length.min(buffer.len())].to_vec();
    Ok(Some(packet))
}

// Classic BPF opcodes (`linux/filter.h`). A jump has two offsets: the first applies if the condition is true, the
// second if it is false.
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const LOAD_HEADER_LENGTH: u16 = 0xb1;
const SET_HEADER_LENGTH: u16 = 0x01;
const JUMP: u16 = 0x05;
const LOAD_HALF_AFTER_HEADER: u16 = 0x48;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;

/// `SKF_AD_OFF + SKF_AD_PROTOCOL`, the ancillary offset that loads the Ethernet type.
const ETHER_TYPE: u32 = 0xffff_f000;

/// Returns a filter equivalent to tcpdump's `port N`. Non-first fragments carry no ports and do not match, and neither
/// do IPv6 packets with another extension header than the fragment header.
fn port_filter(port: u32) -> [SockFilter; 23] {
    let [tcp, udp] = [mesh_abi::conntrack::TCP, mesh_abi::conntrack::UDP].map(u32::from);
    let instructions = [
        (LOAD_HALF, 0, 0, ETHER_TYPE),
        (JUMP_IF_EQUAL, 0, 8, 0x86dd),
        (SET_HEADER_LENGTH, 0, 0, 40),
        (LOAD_BYTE, 0, 0, 6),
        (JUMP_IF_EQUAL, 0, 10, 44),
        (SET_HEADER_LENGTH, 0, 0, 48),
        (LOAD_HALF, 0, 0, 42),
        (JUMP_IF_ANY_BIT, 14, 0, 0xfff8),
        (LOAD_BYTE, 0, 0, 40),
        (JUMP, 0, 0, 5),
        (JUMP_IF_EQUAL, 0, 11, 0x0800),
        (LOAD_HALF, 0, 0, 6),
        (JUMP_IF_ANY_BIT, 9, 0, 0x1fff),
        (LOAD_HEADER_LENGTH, 0, 0, 0),
        (LOAD_BYTE, 0, 0, 9),
        (JUMP_IF_EQUAL, 1, 0, tcp),
        (JUMP_IF_EQUAL, 0, 5, udp),
        (LOAD_HALF_AFTER_HEADER, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, port),
        (LOAD_HALF_AFTER_HEADER, 0, 0, 2),
        (JUMP_IF_EQUAL, 0, 1, port),
        (RETURN, 0, 0, u32::MAX),
        (RETURN, 0, 0, 0),
    ];
    instructions.map(|(code, holds, fails, operand)| SockFilter::new(code, holds, fails, operand))
}
