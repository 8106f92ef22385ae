//! Tests encrypted networks: confidentiality, replay protection and key rotation.

use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mesh_dataplane::desired::{Encryption, Method};
use socket2::Socket;

use crate::traffic::{NO_REPLY_TIMEOUT, frames, ping, raw, tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{PUBLISHED, TARGET, VIP, VNI, World, network, shell};

const SECRET: &str = "attack at dawn";

/// Creates two nodes with one task each. The task on the first node runs a TCP server and a UDP server. The task on the
/// second node is the client.
async fn world() -> World {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    udp_server(&world.task(1).netns, world.task(1).address, TARGET, "1");
    world
}

/// Reads the Ethernet frames that the packet socket `wire` has captured since the last call. Returns only the frames
/// that carry UDP.
fn captured(mut wire: &Socket) -> Vec<Vec<u8>> {
    wire.set_nonblocking(true).unwrap();
    let mut buffer = vec![0; 1 << 16];
    let all = std::iter::from_fn(|| {
        wire.read(&mut buffer)
            .ok()
            .map(|length| buffer[..length].to_vec())
    });
    all.filter(|frame| frame[12..14] == [8, 0] && frame[23] == 17)
        .collect()
}

fn contains_secret(frames: &[Vec<u8>]) -> bool {
    String::from_utf8_lossy(&frames.concat()).contains(SECRET)
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_network_sends_no_plaintext_and_drops_traffic_without_keys() {
    let mut world = world().await;
    let (wire, socket) = (
        frames(&world.switch, "n1"),
        udp(&world.task(2).netns, (VIP, TARGET)),
    );
    udp_echo(&socket, SECRET).unwrap();
    assert!(contains_secret(&captured(&wire)));
    let tunnels = world.encrypt().await;
    let unanswered = udp(&world.task(2).netns, (VIP, TARGET));
    unanswered.set_read_timeout(Some(NO_REPLY_TIMEOUT)).unwrap();
    assert!(udp_echo(&unanswered, SECRET).is_err());
    assert_eq!(captured(&wire).len(), 0);
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[66], &[1]));
    assert!(
        udp_echo(&unanswered, SECRET).is_err(),
        "a key that the peer does not know should be rejected"
    );
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    for times in [1, 1, 1, 1_000] {
        udp_echo(&socket, &SECRET.repeat(times)).unwrap();
    }
    let seen = captured(&wire);
    assert!(seen.len() > 8 && !contains_secret(&seen));
    assert!(ping(
        &world.task(2).netns,
        world.task(2).address,
        world.task(1).address,
        1_368
    ));
    assert!(
        tcp(&world.task(2).netns, (VIP, TARGET))
            .unwrap()
            .echo(10_000_000)
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_and_plaintext_packets_are_dropped() {
    let mut world = world().await;
    let (wire, socket) = (
        frames(&world.switch, "n1"),
        udp(&world.task(2).netns, (VIP, TARGET)),
    );
    // Disable offloads, so that the captured frames are valid when they are replayed.
    for node in &world.nodes {
        shell(&node.netns, "ethtool -K eth0 tx off tx-udp-segmentation off").unwrap();
    }
    udp_echo(&socket, "in clear").unwrap();
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    udp_echo(&socket, "once").unwrap();
    for frame in captured(&wire) {
        wire.send(&frame).unwrap();
    }
    udp_echo(&socket, "expect no duplicate reply before this one").unwrap();
    assert_eq!(world.nodes[1].drops("unencrypted").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn published_hop_neither_sends_nor_accepts_plaintext() {
    for level in [Encryption::Selective, Encryption::Required] {
        let mut world = world().await;
        let (wire, port) = (frames(&world.switch, "n0"), (world.nodes[1].address, PUBLISHED));
        let (socket, mut connection) = (udp(&world.client, port), tcp(&world.client, port).unwrap());
        udp_echo(&socket, SECRET).unwrap();
        let plaintext = captured(&wire);
        assert!(contains_secret(&plaintext));
        (world.encryption, world.published[0].balancing.method) = (level, Some(Method::Maglev));
        let tunnels = world.encrypt().await;
        tunnels[0].configure(&world.keys(0, &[1], &[2]));
        tunnels[1].configure(&world.keys(1, &[2], &[1]));
        for times in [1, 1, 1, 300] {
            udp_echo(&socket, &SECRET.repeat(times)).unwrap();
        }
        assert!(!contains_secret(&captured(&wire)));
        let request = plaintext
            .iter()
            .find(|frame| contains_secret(std::slice::from_ref(frame)))
            .unwrap();
        wire.send(request).unwrap();
        udp_echo(&socket, "expect no duplicate reply before this one").unwrap();
        assert_eq!(world.nodes[0].drops("unencrypted").await, 1);
        assert!(connection.echo(1_000_000).unwrap());
        assert!(tcp(&world.client, port).unwrap().echo(1_000_000).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_loses_no_packets_whichever_node_updates_first() {
    let mut world = world().await;
    let (tunnels, stop) = (world.encrypt().await, AtomicBool::new(false));
    let configure = |node: usize, own: u8, other: u8| {
        let both = |node, newest| [newest, newest - 1].map(|key| if node == 0 { key } else { 100 + key });
        tunnels[node].configure(&world.keys(node, &both(node, own), &both(1 - node, other)));
    };
    (0..2).for_each(|node| configure(node, 1, 1));
    let [steady, between] = [(); 2].map(|()| udp(&world.task(2).netns, (VIP, TARGET)));
    let rotate = |new: u8| {
        let old = new - 1;
        let in_turn = [(0, new, old), (1, old, new), (1, new, new), (0, new, new)];
        let at_once = [(0, new, old), (1, new, old), (0, new, new), (1, new, new)];
        [in_turn, at_once][usize::from(new % 2)]
            .into_iter()
            .all(|(node, own, other)| {
                configure(node, own, other);
                (0..20).all(|_| udp_echo(&between, "between").is_ok())
            })
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                udp_echo(&steady, "steady").unwrap();
            }
        });
        let failed = (2..50).find(|new| !rotate(*new));
        stop.store(true, Ordering::Relaxed);
        assert_eq!(failed, None);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn external_packet_with_spoofed_overlay_source_is_dropped() {
    let mut world = World::with_service(1, 1).await;
    world.networks.insert(VNI + 1, network("10.0.2.0/24", "10.0.2.1"));
    world.add_interface(9, 1, VNI + 1, [10, 0, 2, 3].into());
    world.apply().await;
    // Disable `rp_filter` in the task. The `resync` call below must enable it again.
    shell(
        &world.task(1).netns,
        "echo 0 >/proc/sys/net/ipv4/conf/eth0/rp_filter",
    )
    .unwrap();
    world.nodes[0].dataplane().resync().await.unwrap();
    let server = world
        .task(1)
        .netns
        .run(|| std::net::UdpSocket::bind(("0.0.0.0", TARGET)))
        .unwrap()
        .unwrap();
    let datagram = [9, PUBLISHED, 8, 0].map(u16::to_be_bytes).concat();
    for source in [[10, 0, 2, 4], [10, 0, 3, 4]] {
        raw(
            &world.client,
            source.into(),
            world.nodes[0].address,
            17,
            &datagram,
        )
        .unwrap();
    }
    assert_eq!(server.recv_from(&mut [0]).unwrap().1.to_string(), "10.0.3.4:9");
}

/// Echoes 10 MB while the server's node drops the packets that match the nftables expression `dropped`. Returns the
/// share of its TCP segments that the client resent.
async fn echo_with_drops(dropped: &str) -> f64 {
    let mut world = world().await;
    for node in &world.nodes {
        shell(&node.netns, "ethtool -K eth0 tx off tx-udp-segmentation off").unwrap();
    }
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    let mut connection = tcp(&world.task(2).netns, (VIP, TARGET)).unwrap();
    assert!(connection.echo(100_000).unwrap());
    let rule =
        format!("nft 'table ip f {{ chain i {{ type filter hook input priority 0; {dropped} drop; }}; }}'");
    shell(&world.nodes[0].netns, &rule).unwrap();
    let start = Instant::now();
    assert!(connection.echo(10_000_000).unwrap());
    let counters = world
        .task(2)
        .netns
        .run(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))
        .unwrap()
        .unwrap();
    let tcp: Vec<_> = counters
        .lines()
        .rfind(|line| line.starts_with("Tcp:"))
        .unwrap()
        .split(' ')
        .collect();
    let [sent, resent] = [11, 12].map(|column| tcp[column].parse::<f64>().unwrap());
    println!(
        "{dropped}: resent {resent} of {sent} segments in {:?}",
        start.elapsed()
    );
    resent / sent
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_tcp_survives_one_percent_packet_loss() {
    let resent = echo_with_drops("numgen inc mod 100 0").await;
    assert!(resent < 0.1, "a lost datagram should not discard its whole frame");
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_tcp_survives_smaller_mtu_without_icmp() {
    echo_with_drops("ip length > 1300").await;
}
