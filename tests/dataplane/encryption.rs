//! Encrypted networks: what is on the wire, and what keys change.

use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};

use socket2::Socket;

use crate::traffic::{SILENCE, ask, frames, ping, raw, tcp, tcp_server, udp, udp_server};
use crate::world::{PUBLISHED, TARGET, VIP, VNI, World, network, shell};

const SECRET: &str = "attack at dawn";

/// A server on the first node; the task of the second asks.
async fn world() -> World {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    udp_server(&world.task(1).netns, world.task(1).address, TARGET, "1");
    world
}

/// The UDP packets that have passed.
fn captured(mut wire: &Socket) -> Vec<Vec<u8>> {
    wire.set_nonblocking(true).unwrap();
    let mut buffer = vec![0; 1 << 16];
    let all = std::iter::from_fn(|| wire.read(&mut buffer).ok().map(|length| buffer[..length].to_vec()));
    all.filter(|frame| frame[12..14] == [8, 0] && frame[23] == 17).collect()
}

fn tells_secret(frames: &[Vec<u8>]) -> bool {
    String::from_utf8_lossy(&frames.concat()).contains(SECRET)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wire_shows_nothing_in_clear_and_without_keys_nothing_at_all() {
    let mut world = world().await;
    let (wire, socket) = (frames(&world.switch, "n1"), udp(&world.task(2).netns, (VIP, TARGET)));
    ask(&socket, SECRET).unwrap();
    assert!(tells_secret(&captured(&wire)));
    let tunnels = world.encrypt().await;
    let unanswered = udp(&world.task(2).netns, (VIP, TARGET));
    unanswered.set_read_timeout(Some(SILENCE)).unwrap();
    assert!(ask(&unanswered, SECRET).is_err());
    assert_eq!(captured(&wire).len(), 0);
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[66], &[1]));
    assert!(ask(&unanswered, SECRET).is_err(), "with a key that the other does not know");
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    for times in [1, 1, 1, 1_000] {
        ask(&socket, &SECRET.repeat(times)).unwrap();
    }
    let seen = captured(&wire);
    assert!(seen.len() > 8 && !tells_secret(&seen));
    assert!(ping(&world.task(2).netns, world.task(2).address, world.task(1).address, 1_368));
    assert!(tcp(&world.task(2).netns, (VIP, TARGET)).unwrap().echo(10_000_000).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_played_again_or_sent_in_clear_reaches_no_task() {
    let mut world = world().await;
    let (wire, socket) = (frames(&world.switch, "n1"), udp(&world.task(2).netns, (VIP, TARGET)));
    // Or what is captured has no checksums.
    shell(&world.nodes[0].netns, "ethtool -K eth0 tx off").unwrap();
    ask(&socket, "in clear").unwrap();
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    ask(&socket, "once").unwrap();
    for frame in captured(&wire) {
        wire.send(&frame).unwrap();
    }
    ask(&socket, "and the next answer is to this").unwrap();
    assert_eq!(world.nodes[1].drops("unencrypted").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_replaced_without_loss_whoever_hears_of_it_first() {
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
        [in_turn, at_once][usize::from(new % 2)].into_iter().all(|(node, own, other)| {
            configure(node, own, other);
            (0..20).all(|_| ask(&between, "between").is_ok())
        })
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                ask(&steady, "steady").unwrap();
            }
        });
        let failed = (2..50).find(|new| !rotate(*new));
        stop.store(true, Ordering::Relaxed);
        assert_eq!(failed, None);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_of_a_published_port_passes_for_a_member_of_its_tasks_network() {
    let mut world = World::with_service(1, 1).await;
    world.networks.insert(VNI + 1, network("10.0.2.0/24", "10.0.2.1"));
    world.add_interface(9, 1, VNI + 1, [10, 0, 2, 3].into());
    world.apply().await;
    // As an earlier version has left it.
    shell(&world.task(1).netns, "echo 0 >/proc/sys/net/ipv4/conf/eth0/rp_filter").unwrap();
    world.nodes[0].dataplane().resync().await.unwrap();
    let server = world.task(1).netns.run(|| std::net::UdpSocket::bind(("0.0.0.0", TARGET))).unwrap().unwrap();
    let datagram = [9, PUBLISHED, 8, 0].map(u16::to_be_bytes).concat();
    for source in [[10, 0, 2, 4], [10, 0, 3, 4]] {
        raw(&world.client, source.into(), world.nodes[0].address, 17, &datagram).unwrap();
    }
    assert_eq!(server.recv_from(&mut [0]).unwrap().1.to_string(), "10.0.3.4:9");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_passes_a_wire_that_loses_one_datagram_in_a_hundred() {
    let mut world = world().await;
    for node in &world.nodes {
        shell(&node.netns, "ethtool -K eth0 tx off tx-udp-segmentation off").unwrap();
    }
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    let lossy = "table ip f { chain i { type filter hook input priority 0; numgen inc mod 100 0 drop; }; }";
    let mut connection = tcp(&world.task(2).netns, (VIP, TARGET)).unwrap();
    shell(&world.nodes[0].netns, &format!("nft '{lossy}'")).unwrap();
    assert!(connection.echo(10_000_000).unwrap());
}
