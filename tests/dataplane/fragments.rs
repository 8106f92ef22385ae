//! Tests datagrams whose fragments arrive out of order.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Instant;

use aya::maps::HashMap;
use mesh_abi::addressing::{INGRESS_VNI, mac_of, request_mac};
use mesh_abi::conntrack::{FragmentKey, FragmentPorts};
use mesh_dataplane::netns::Netns;

use crate::traffic::{NO_REPLY_TIMEOUT, RawSocket, TIMEOUT, checksum, udp};
use crate::world::{CLIENT, Node, PUBLISHED, TARGET, VIP, VNI, World};

/// Payload bytes per fragment.
const PIECE: usize = 1200;

/// Orders in which the three fragments are sent.
const ORDERS: [[usize; 3]; 3] = [[2, 1, 0], [1, 0, 2], [0, 2, 1]];

fn payload() -> Vec<u8> {
    (0..=250).cycle().take(3000).collect()
}

/// Builds a datagram with a new IP ID and returns its three fragments in the given `order`.
pub fn fragments(from: SocketAddrV4, to: (Ipv4Addr, u16), order: [usize; 3]) -> [Vec<u8>; 3] {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    let datagram = [
        [from.port(), to.1, 3008, 0].map(u16::to_be_bytes).concat(),
        payload(),
    ]
    .concat();
    order.map(|index| {
        let piece = datagram.chunks(PIECE).nth(index).unwrap();
        let [total, offset] = [20 + piece.len(), index * PIECE / 8].map(|it| u16::try_from(it).unwrap());
        let more = if index < 2 { 0x2000 } else { 0 };
        let mut header = [0x4500, total, id, more | offset, 0x4011, 0]
            .map(u16::to_be_bytes)
            .concat();
        header.extend([from.ip().octets(), to.0.octets()].concat());
        let check = checksum(&header);
        header[10..12].copy_from_slice(&check.to_be_bytes());
        [&header, piece].concat()
    })
}

pub fn send(netns: &Netns, to: Ipv4Addr, packets: &[Vec<u8>]) {
    let socket = netns.run(RawSocket::new).unwrap().unwrap();
    for packet in packets {
        socket.send_packet(to, packet).unwrap();
    }
}

/// Wraps `packets` in VXLAN and sends them to the first node of the test cluster. The outer source address is that of
/// the second node.
fn tunnel(world: &World, vni: u32, dmac: [u8; 6], packets: &[Vec<u8>]) {
    let socket = world.client.run(RawSocket::new).unwrap().unwrap();
    for packet in packets {
        let length = u16::try_from(30 + packet.len()).unwrap();
        let outer = [50_000, 4789, length, 0, 0x0800, 0]
            .map(u16::to_be_bytes)
            .concat();
        let whole = [
            &outer[..],
            &(vni << 8).to_be_bytes(),
            &dmac,
            &[2; 6],
            &[8, 0],
            packet,
        ]
        .concat();
        socket
            .send(world.nodes[1].address, world.nodes[0].address, 17, &whole)
            .unwrap();
    }
}

pub fn listen(netns: &Netns, port: u16) -> UdpSocket {
    let socket = netns
        .run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))
        .unwrap()
        .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Receives a datagram, asserts that its payload is complete, and returns the sender's address.
#[track_caller]
pub fn sender(socket: &UdpSocket) -> SocketAddrV4 {
    let mut buffer = [0; 4096];
    let (length, SocketAddr::V4(from)) = socket.recv_from(&mut buffer).unwrap() else {
        panic!("not IPv4")
    };
    assert_eq!(buffer[..length], payload());
    from
}

async fn wait_replayed(node: &Node, count: u64) {
    let deadline = Instant::now() + TIMEOUT;
    while node.packets("fragment-replayed").await < count {
        assert!(Instant::now() < deadline);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn datagram_is_delivered_when_its_fragments_are_reordered() {
    let world = World::with_service(2, 1).await;
    let (backend, other) = (world.task(1), world.task(2));
    let server = listen(&backend.netns, TARGET);
    let [client, task] = [CLIENT, other.address].map(|address| SocketAddrV4::new(address, 40_000));
    for order in ORDERS {
        for node in &world.nodes {
            send(
                &world.client,
                node.address,
                &fragments(client, (node.address, PUBLISHED), order),
            );
            assert_eq!(*sender(&server).ip(), CLIENT);
        }
        for to in [VIP, backend.address] {
            send(&other.netns, to, &fragments(task, (to, TARGET), order));
            assert_eq!(*sender(&server).ip(), other.address);
        }
        tunnel(
            &world,
            VNI,
            mac_of(backend.address.into()),
            &fragments(task, (backend.address, TARGET), order),
        );
        assert_eq!(sender(&server), task);
        tunnel(
            &world,
            INGRESS_VNI,
            request_mac(1),
            &fragments(client, (world.nodes[1].address, PUBLISHED), order),
        );
        assert_eq!(*sender(&server).ip(), CLIENT);
    }

    // A task sends a request to an external host, which sends two fragmented replies, `late` and `prompt`. The test
    // withholds the first fragment of `late` until `prompt` has been delivered. Meanwhile, meshd has to buffer the
    // other two fragments of `late`.
    let (outside, requester) = (
        listen(&world.client, client.port()),
        udp(&backend.netns, (CLIENT, client.port())),
    );
    requester.send(&payload()).unwrap();
    let node = sender(&outside);
    let [late, prompt] = [(); 2].map(|()| fragments(client, (*node.ip(), node.port()), ORDERS[0]));
    for packets in [&[&late[..2], &prompt].concat(), &late[2..]] {
        send(&world.client, *node.ip(), packets);
        assert_eq!(sender(&requester), client);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reordered_fragments_are_dropped_if_spoofed_and_delivered_once_if_valid() {
    let mut world = World::with_service(2, 1).await;
    let (node, backend) = (&world.nodes[0], world.task(1).address);
    let spoofed = SocketAddrV4::new(Ipv4Addr::new(10, 0, 1, 99), 40_000);
    tunnel(
        &world,
        VNI,
        mac_of(backend.into()),
        &fragments(spoofed, (backend, TARGET), ORDERS[0]),
    );
    wait_replayed(node, 2).await;
    assert_eq!(
        (
            node.drops("source-elsewhere").await,
            node.packets("overlay-in").await
        ),
        (5, 0)
    );

    let (host, address, client) = (
        listen(&node.netns, 9000),
        node.address,
        SocketAddrV4::new(CLIENT, 40_000),
    );
    send(
        &world.client,
        address,
        &fragments(client, (address, 9000), ORDERS[0]),
    );
    assert_eq!(sender(&host), client);
    wait_replayed(node, 4).await;
    world.nodes[0].dataplane = None;
    send(
        &world.client,
        address,
        &fragments(client, (address, 9000), ORDERS[0]),
    );
    assert_eq!(
        sender(&host),
        client,
        "the host should receive its fragments while meshd is down"
    );
    let snmp = world.nodes[0]
        .netns
        .run(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))
        .unwrap()
        .unwrap();
    let [names, values] = [0, 1].map(|line| snmp.lines().nth(line).unwrap().split(' '));
    assert_eq!(
        names
            .zip(values)
            .find(|(name, _)| *name == "ReasmReqds")
            .unwrap()
            .1,
        "6"
    );
}

/// The eBPF map `FRAGMENTS` stores the ports from a datagram's first fragment, keyed by IP ID. The entries must expire,
/// because a sender can reuse an IP ID for a datagram with different ports.
#[tokio::test(flavor = "multi_thread")]
async fn entries_in_fragment_map_are_removed_after_timeout() {
    let world = World::with_service(1, 1).await;
    let (node, server) = (&world.nodes[0], listen(&world.task(1).netns, TARGET));
    udp(&world.client, (node.address, PUBLISHED))
        .send(&payload())
        .unwrap();
    assert_eq!(*sender(&server).ip(), CLIENT);
    let passed: HashMap<_, FragmentKey, FragmentPorts> =
        node.map(mesh_abi::map::FRAGMENTS).try_into().unwrap();
    let deadline = Instant::now() + 6 * TIMEOUT;
    while passed.keys().next().is_some() {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(NO_REPLY_TIMEOUT).await;
    }
}
