//! Tests edge cases: host traffic, hairpin flows, multiple networks, fragments, ICMP errors and MTU changes.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_dataplane::desired::Vip;

use crate::traffic::{NO_REPLY_TIMEOUT, frames, ping, tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{CLIENT, PUBLISHED, TARGET, VIP, VNI, World, network};

#[tokio::test(flavor = "multi_thread")]
async fn dataplane_does_not_affect_host_traffic() {
    let world = World::with_service(2, 1).await;
    let (one, two) = (&world.nodes[0], &world.nodes[1]);
    tcp_server(&one.netns, 9000, "host");
    udp_server(&one.netns, Ipv4Addr::UNSPECIFIED, PUBLISHED + 1, "host");
    tcp_server(&world.client, 9000, "client");
    assert!(
        tcp(&world.client, (one.address, 9000))
            .unwrap()
            .echo(1 << 20)
            .unwrap()
    );
    assert!(
        tcp(&two.netns, (one.address, 9000))
            .unwrap()
            .echo(1 << 20)
            .unwrap()
    );
    assert!(tcp(&one.netns, (CLIENT, 9000)).unwrap().echo(1 << 20).unwrap());
    assert_eq!(
        udp_echo(&udp(&world.client, (one.address, PUBLISHED + 1)), "hello")
            .unwrap()
            .0,
        "host"
    );
    assert!(ping(&world.client, CLIENT, one.address, 1472));
    assert!(ping(&one.netns, one.address, CLIENT, 1472));
}

/// The host's IPsec policies must apply to the VXLAN packets between nodes. This needs special handling, because the
/// eBPF programs normally add the tunnel headers themselves, which bypasses IPsec.
#[tokio::test(flavor = "multi_thread")]
async fn tunnel_packets_obey_ipsec_policies() {
    let mut world = World::with_service(2, 1).await;
    let reaches = |world: &World| {
        ping(
            &world.task(1).netns,
            world.task(1).address,
            world.task(2).address,
            56,
        )
    };
    assert!(reaches(&world));
    let [from, to] = [0, 1].map(|node: usize| world.nodes[node].address.to_string());
    let policy = [
        "xfrm", "policy", "add", "src", &from, "dst", &to, "dir", "out", "action", "block",
    ];
    let added = world.nodes[0]
        .netns
        .run(|| Command::new("ip").args(policy).status())
        .unwrap();
    assert!(added.unwrap().success());
    world.nodes[0].open().await;
    world.apply().await;
    assert!(!reaches(&world), "the IPsec policy should block tunnel packets");
}

#[tokio::test(flavor = "multi_thread")]
async fn host_reaches_published_port_of_another_node() {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    let (one, two) = (&world.nodes[0], &world.nodes[1]);
    // Connect from each node to the other node's published port. The only backend runs on node `one`, so the request
    // from `one` travels to `two` and back.
    for (from, to) in [(two, one), (one, two)] {
        let mut connection = tcp(&from.netns, (to.address, PUBLISHED)).unwrap();
        assert_eq!(connection.seen.ip(), IpAddr::V4(from.address));
        assert!(connection.echo(100_000).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn task_reaches_itself_through_vip() {
    let world = World::with_service(1, 1).await;
    let task = world.task(1);
    tcp_server(&task.netns, TARGET, "1");
    udp_server(&task.netns, Ipv4Addr::UNSPECIFIED, TARGET, "1");
    let mut connection = tcp(&task.netns, (VIP, TARGET)).unwrap();
    assert_eq!(
        connection.seen.ip(),
        IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1)),
        "hairpin flows should have the gateway as source address"
    );
    assert!(connection.echo(1 << 20).unwrap());
    assert_eq!(
        udp_echo(&udp(&task.netns, (VIP, TARGET)), "hello").unwrap().0,
        "1"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn task_in_two_networks_is_reachable_in_both() {
    let mut world = World::with_service(2, 1).await;
    world.networks.insert(4100, network("10.0.9.0/24", "10.0.9.1"));
    world.add_interface(21, 1, 4100, Ipv4Addr::new(10, 0, 9, 3));
    world.add_task(22, 1, 4100, Ipv4Addr::new(10, 0, 9, 4));
    let vip = Ipv4Addr::new(10, 0, 9, 2);
    let backends = [21].into();
    world.vips.push(Vip {
        vni: 4100,
        address: vip.into(),
        service: "inner".to_owned(),
        backends,
        proxied: None,
        hold: None,
        ..world.vips[0]
    });
    world.apply().await;
    let task = world.task(1);
    tcp_server(&task.netns, TARGET, "1");
    udp_server(&task.netns, Ipv4Addr::UNSPECIFIED, TARGET, "1");
    for (from, to) in [
        (&world.task(22).netns, (vip, TARGET)),
        (&world.task(22).netns, (Ipv4Addr::new(10, 0, 9, 3), TARGET)),
        (&world.task(2).netns, (VIP, TARGET)),
        (&world.client, (world.nodes[1].address, PUBLISHED)),
    ] {
        assert!(tcp(from, to).unwrap().echo(10_000).unwrap(), "{to:?}");
        assert_eq!(udp_echo(&udp(from, to), "hello").unwrap().0, "1", "{to:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transfer_succeeds_through_published_port_of_every_node() {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    for node in &world.nodes {
        let mut connection = tcp(&world.client, (node.address, PUBLISHED)).unwrap();
        assert!(connection.echo(10 << 20).unwrap(), "{}", node.address);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fragmented_datagrams_reach_task_directly_and_through_load_balancer() {
    let world = World::with_service(2, 1).await;
    let (one, two) = (world.task(1), world.task(2));
    udp_server(&one.netns, Ipv4Addr::UNSPECIFIED, TARGET, "1");
    let large = "x".repeat(4000);
    for (from, to, what) in [
        (&two.netns, (one.address, TARGET), "task to task"),
        (&two.netns, (VIP, TARGET), "virtual address"),
        (
            &world.client,
            (world.nodes[0].address, PUBLISHED),
            "published port at the backend's node",
        ),
        (
            &world.client,
            (world.nodes[1].address, PUBLISHED),
            "published port at another node",
        ),
    ] {
        assert_eq!(
            udp_echo(&udp(from, to), &large)
                .map(|answer| answer.0)
                .ok()
                .as_deref(),
            Some("1"),
            "{what}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_gets_error_instead_of_timeout_if_destination_is_not_listening() {
    let world = World::with_service(2, 1).await;
    // No server is listening on the backend, so every client must get "connection refused".
    for (from, to) in [
        (&world.task(2).netns, (VIP, TARGET)),
        (&world.task(2).netns, (world.task(1).address, TARGET)),
        (&world.client, (world.nodes[0].address, PUBLISHED)),
        (&world.client, (world.nodes[1].address, PUBLISHED)),
    ] {
        assert_eq!(
            tcp(from, to).err().map(|error| error.kind()),
            Some(ErrorKind::ConnectionRefused),
            "{to:?}"
        );
        let refused = udp_echo(&udp(from, to), "hello").unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{to:?}");
    }
    // A connection to an unassigned address in the network must fail with an error instead of timing out.
    let unassigned = (Ipv4Addr::new(10, 0, 1, 200), TARGET);
    assert!(tcp(&world.task(2).netns, unassigned).is_err_and(|error| error.kind() != ErrorKind::TimedOut));
}

#[tokio::test(flavor = "multi_thread")]
async fn task_traffic_creates_no_arp_entries() {
    let world = World::with_service(1, 1).await;
    let send = || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        for last in 100..200 {
            socket.send_to(b"x", (Ipv4Addr::new(10, 0, 1, last), 9)).unwrap();
        }
        std::fs::read_to_string("/proc/thread-self/net/arp").unwrap()
    };
    let known = world.task(1).netns.run(send).unwrap();
    assert_eq!(
        known.lines().count(),
        1,
        "the ARP table should contain only its header: {known}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn vxlan_packets_from_non_peers_are_dropped() {
    let mut world = World::with_service(2, 1).await;
    // Remove the second node's dataplane, so that the node can send a handcrafted VXLAN packet. The dataplane would
    // drop that packet as forged.
    world.nodes[1].dataplane.take().unwrap().leave().await.unwrap();
    let task = world.task(1);
    let listening = task
        .netns
        .run(|| {
            let socket = std::net::UdpSocket::bind(("0.0.0.0", 9999)).unwrap();
            socket.set_read_timeout(Some(NO_REPLY_TIMEOUT)).unwrap();
            socket
        })
        .unwrap();
    // Build the VXLAN, Ethernet, IPv4 and UDP headers of a datagram that appears to come from the second node's task.
    let mut packet = vec![8, 0, 0, 0, 0, 0x10, 0x01, 0];
    packet.extend([0x02, 0x42, 10, 0, 1, 3, 0x02, 0x42, 10, 0, 1, 4, 8, 0]);
    packet.extend([
        0x45, 0, 0, 30, 0, 1, 0x40, 0, 64, 17, 0x24, 0xc8, 10, 0, 1, 4, 10, 0, 1, 3,
    ]);
    packet.extend([0x27, 0x0f, 0x27, 0x0f, 0, 10, 0, 0, b'h', b'i']);
    let mut buffer = [0; 16];
    let send = |from: &World, peer: bool| {
        let netns = if peer { &from.nodes[1].netns } else { &from.client };
        netns
            .run(|| {
                let socket = std::net::UdpSocket::bind(("0.0.0.0", 50_000)).unwrap();
                socket.send_to(&packet, (from.nodes[0].address, 4789)).unwrap();
            })
            .unwrap();
    };
    send(&world, true);
    assert_eq!(
        listening.recv(&mut buffer).unwrap(),
        2,
        "the packet should be accepted from a peer"
    );
    send(&world, false);
    assert!(listening.recv(&mut buffer).is_err());
    assert_eq!(world.nodes[0].drops("not-peer").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn network_mtu_change_applies_to_running_tasks() {
    let mut world = World::with_service(2, 2).await;
    let (one, two) = (world.task(1).address, world.task(2).address);
    tcp_server(&world.task(2).netns, TARGET, "2");
    world.networks.get_mut(&VNI).unwrap().mtu = 1300;
    world.apply().await;
    assert!(ping(&world.task(1).netns, one, two, 1272));
    assert!(
        !ping(&world.task(1).netns, one, two, 1273),
        "the task's interface should reject packets above its MTU"
    );
    assert!(
        tcp(&world.task(1).netns, (two, TARGET))
            .unwrap()
            .echo(1 << 20)
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn vlan_tagged_frames_from_tasks_are_dropped() {
    let world = World::with_service(1, 1).await;
    // Make the task send a UDP datagram to a host outside the cluster, in an Ethernet frame with VLAN tag 77.
    let frame = b"\x02\x42\x0a\0\x01\x01\x02\x42\x0a\0\x01\x03\x81\0\0\x4d\x08\0\
        \x45\0\0\x1c\0\0\0\0\x40\x11\0\0\x0a\0\x01\x03\xc0\0\x02\xc8\0\x09\0\x09\0\x08\0\0";
    frames(&world.task(1).netns, "eth0").send(frame).unwrap();
    let node = &world.nodes[0];
    let deadline = Instant::now() + Duration::from_secs(30);
    while node.drops("ether-type").await == 0 {
        assert!(
            Instant::now() < deadline,
            "the frame was not dropped because of its EtherType"
        );
        assert_eq!(node.packets("egress-out").await, 0);
    }
}
