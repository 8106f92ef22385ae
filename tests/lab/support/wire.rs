//! Captures the packets between a lab's nodes, and sends them again from the client machine.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use mesh_lab::layout::{CLIENT_ADDRESS, Machine, UPLINK};
use nix::libc::{IPPROTO_RAW, IPPROTO_UDP};
use nix::sys::socket::{bind, setsockopt, sockopt};
use socket2::{Domain, Socket, Type};

use crate::support::harness::{Lab, node_name};
use crate::support::threads::StopOnDrop;

pub const VXLAN_PORT: u16 = 4789;
pub const TUNNEL_PORT: u16 = 7946;
const ETH_P_ALL: u16 = 3;
/// Offset of the UDP checksum in an IPv4 packet without options.
const UDP_CHECKSUM: usize = 26;
/// Offset of the inner IP header in a VXLAN packet.
const INNER: usize = 50;

/// A captured packet, without its Ethernet header.
#[derive(Debug)]
pub struct Packet(Vec<u8>);

impl Packet {
    pub fn contains(&self, text: &str) -> bool {
        memchr::memmem::find(&self.0, text.as_bytes()).is_some()
    }

    /// Returns the source and the destination of an IPv4 packet.
    fn addresses(&self) -> Option<[Ipv4Addr; 2]> {
        let address = |at: usize| <[u8; 4]>::try_from(&self.0[at..at + 4]).unwrap().into();
        (self.0[0] == 0x45).then(|| [12, 16].map(address))
    }

    /// Returns `false` for a batch of datagrams that segmentation offload has not split yet.
    pub fn fits_mtu(&self) -> bool {
        self.0.len() <= 1500
    }

    pub fn is_udp_to(&self, port: u16) -> bool {
        self.addresses().is_some()
            && i32::from(self.0[9]) == IPPROTO_UDP
            && self.0[22..24] == port.to_be_bytes()
    }

    /// Sends this UDP packet from the client machine, with its original source address. A VXLAN packet must carry UDP.
    pub fn replay(&self, lab: &Lab) {
        let mut packet = self.0.clone();
        // Offloading leaves the captured checksums incomplete. Zero means that there is no checksum.
        packet[UDP_CHECKSUM..][..2].fill(0);
        if self.is_udp_to(VXLAN_PORT) {
            packet[INNER + UDP_CHECKSUM..][..2].fill(0);
        }
        let socket = lab.client(|| Socket::new(Domain::IPV4, Type::RAW, Some(IPPROTO_RAW.into())).unwrap());
        socket
            .send_to(
                &packet,
                &SocketAddrV4::new(self.addresses().unwrap()[1], 0).into(),
            )
            .unwrap();
    }
}

fn open_uplink() -> Socket {
    let socket = Socket::new(
        Domain::PACKET,
        Type::DGRAM,
        Some(i32::from(ETH_P_ALL.to_be()).into()),
    )
    .unwrap();
    let mut own = nix::ifaddrs::getifaddrs()
        .unwrap()
        .filter(|it| it.interface_name == UPLINK);
    bind(
        socket.as_raw_fd(),
        &own.find_map(|it| it.address?.as_link_addr().copied()).unwrap(),
    )
    .unwrap();
    // Until it was bound, the socket also received the packets of the tasks' interfaces.
    while socket.recv_with_flags(&mut [], nix::libc::MSG_DONTWAIT).is_ok() {}
    setsockopt(&socket, sockopt::RcvBufForce, &(64 << 20)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    socket
}

/// Runs `work`, and returns the `wanted` packets that pass the uplinks of `nodes` meanwhile. Omits the packets from and
/// to the client machine.
pub fn capture(
    lab: &Lab,
    nodes: &[u8],
    wanted: impl Fn(&Packet) -> bool + Sync,
    work: impl FnOnce(),
) -> Vec<Packet> {
    let stop = AtomicBool::new(false);
    let read = &|mut socket: Socket| {
        let (mut buffer, mut packets) = (vec![0; 1 << 17], Vec::new());
        loop {
            let has_ended = stop.load(Ordering::Relaxed);
            socket.set_nonblocking(has_ended).unwrap();
            let packet = match socket.read(&mut buffer) {
                Ok(length) => Packet(buffer[..length].to_vec()),
                Err(_) if has_ended => return packets,
                Err(_) => continue,
            };
            if !packet
                .addresses()
                .is_some_and(|both| both.contains(&CLIENT_ADDRESS))
                && wanted(&packet)
            {
                packets.push(packet);
            }
        }
    };
    thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let sockets = nodes
            .iter()
            .map(|node| lab.inside(Machine::Node(node_name(*node)), open_uplink));
        let readers: Vec<_> = sockets.map(|socket| scope.spawn(move || read(socket))).collect();
        work();
        drop(guard);
        readers
            .into_iter()
            .flat_map(|reader| reader.join().unwrap())
            .collect()
    })
}
