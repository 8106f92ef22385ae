//! Tests uplinks without Ethernet headers. Two TUN devices and a relay between them simulate a VPN such as WireGuard.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;

use mesh_dataplane::XdpMode;
use mesh_dataplane::netlink::Netlink;
use mesh_dataplane::netns::Netns;
use mesh_dataplane::uplinks;
use nix::libc;

use crate::fragments::{fragments, listen, send, sender};
use crate::traffic::{tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{PUBLISHED, TARGET, VIP, VNI, World, shell};

/// MTU of the VPN in bytes. This is Tailscale's default.
const MTU: usize = 1280;
/// VPN address of the first node.
const NODE: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 1);
/// VPN address of a host outside the cluster.
const REMOTE: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 2);

/// Creates the TUN device `name` in `netns` and brings it up with `address` in a /24 subnet.
#[allow(unsafe_code)]
fn tun(netns: &Netns, name: &str, address: Ipv4Addr) -> File {
    let file = netns
        .run(|| File::options().read(true).write(true).open("/dev/net/tun"))
        .unwrap()
        .unwrap();
    // SAFETY: an all-zero `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI).try_into().unwrap();
    // SAFETY: `TUNSETIFF` takes a pointer to an `ifreq`, and `request` outlives the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    assert_eq!(result, 0);
    shell(
        netns,
        &format!("ip address add {address}/24 dev {name}; ip link set {name} mtu {MTU} up"),
    )
    .unwrap();
    file
}

/// Copies packets between two TUN devices in both directions, and drops the packets that exceed [`MTU`].
fn relay(ends: &[File; 2]) {
    for way in [[0, 1], [1, 0]] {
        let [mut from, mut to] = way.map(|end| ends[end].try_clone().unwrap());
        std::thread::spawn(move || {
            let mut packet = vec![0; 1 << 16];
            while let Ok(length) = from.read(&mut packet) {
                if length <= MTU {
                    let _ = to.write(&packet[..length]);
                }
            }
        });
    }
}

/// Returns a two-node cluster whose first node has the additional uplink `vpn0`, and the namespace of the remote host
/// at the other end of the VPN. The remote host advertises a TCP MSS of 1460, like an Ethernet host behind a VPN
/// router.
async fn with_vpn(backends: u8) -> (World, Netns) {
    let (world, remote) = (
        World::with_service(2, backends).await,
        Netns::anonymous().unwrap(),
    );
    let node = &world.nodes[0];
    relay(&[tun(&node.netns, "vpn0", NODE), tun(&remote, "vpn0", REMOTE)]);
    shell(&remote, &format!("ip route add {NODE} dev vpn0 advmss 1460")).unwrap();
    let found = uplinks::find(&Netlink::open(&node.netns).unwrap(), &[], node.address.into())
        .await
        .unwrap();
    assert_eq!(
        found.path_mtu, 1500,
        "the VPN should not lower the MTU of overlay networks"
    );
    let mut state = world.state(0);
    state.node.uplinks = found.names;
    node.dataplane().apply(state).await.unwrap();
    (world, remote)
}

#[tokio::test(flavor = "multi_thread")]
async fn task_and_node_reach_host_behind_vpn() {
    let (world, remote) = with_vpn(1).await;
    tcp_server(&remote, TARGET, "remote");
    udp_server(&remote, REMOTE, TARGET, "remote");
    for from in [&world.task(1).netns, &world.nodes[0].netns] {
        let mut connection = tcp(from, (REMOTE, TARGET)).unwrap();
        assert_eq!(connection.seen.ip(), NODE);
        assert!(connection.echo(1_000_000).unwrap());
        assert_eq!(
            udp_echo(&udp(from, (REMOTE, TARGET)), "hello").unwrap().1.ip(),
            NODE
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn published_port_is_served_on_vpn() {
    let (world, remote) = with_vpn(2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let mut waiting = vec!["1", "2"];
    for _ in 0..100 {
        let mut connection = tcp(&remote, (NODE, PUBLISHED)).unwrap();
        assert_eq!(connection.seen, connection.local);
        assert!(connection.echo(200_000).unwrap());
        waiting.retain(|name| *name != connection.name);
        if waiting.is_empty() {
            return;
        }
    }
    panic!("backends {waiting:?} received no connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn reordered_fragments_from_vpn_are_delivered() {
    let (world, remote) = with_vpn(1).await;
    let (server, client) = (
        listen(&world.task(1).netns, TARGET),
        SocketAddrV4::new(REMOTE, 5000),
    );
    send(&remote, NODE, &fragments(client, (NODE, PUBLISHED), [2, 1, 0]));
    assert_eq!(sender(&server), client);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_over_vpn_passes_path_checks() {
    let mut world = World::new(2).await;
    world.networks.get_mut(&VNI).unwrap().mtu = u16::try_from(MTU).unwrap() - 50;
    world.nodes[1].xdp = XdpMode::Generic;
    world.nodes[1].dataplane = None;
    world.nodes[1].open().await;
    relay(&[0, 1].map(|index| {
        let node = &world.nodes[index];
        shell(&node.netns, "ip link delete eth0").unwrap();
        tun(&node.netns, "eth0", node.address)
    }));
    world.add_service(1).await;
    for (node, peer) in [(0, 1), (1, 0)].map(|(node, peer)| (&world.nodes[node], &world.nodes[peer])) {
        let status = node
            .dataplane()
            .check_paths()
            .await
            .unwrap()
            .remove(&peer.address)
            .unwrap();
        assert_eq!((status.faults, status.mtu.map(usize::from)), (vec![], Some(MTU)));
        udp(&node.netns, (peer.address, 4789))
            .send(b"fake VXLAN")
            .unwrap();
        assert_eq!(node.drops("forged-tunnel").await, 1);
    }
    tcp_server(&world.task(1).netns, TARGET, "1");
    let published = (world.nodes[1].address, PUBLISHED);
    for (from, to) in [
        (&world.task(2).netns, (VIP, TARGET)),
        (&world.nodes[1].netns, published),
    ] {
        assert!(tcp(from, to).unwrap().echo(1_000_000).unwrap(), "{to:?}");
    }
}
