//! Tests packets with checksum and segmentation offload.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use mesh_abi::addressing::task_mac;
use mesh_abi::drop::DropReason;
use nix::libc;

use crate::traffic::{TIMEOUT, checksum, frames, tcp, tcp_server};
use crate::world::{CLIENT, TARGET, VIP, World, shell};

#[tokio::test(flavor = "multi_thread")]
async fn task_cannot_overwrite_port_with_offloaded_checksum() {
    const PACKET_VNET_HDR: i32 = 15;
    let world = World::with_service(1, 1).await;
    shell(&world.nodes[0].netns, "ethtool -K eth0 tx off").unwrap();
    let (task, on) = (world.task(1), 1_i32);
    let socket = frames(&task.netns, "eth0");
    #[expect(unsafe_code, reason = "no crate wraps this option")]
    // SAFETY: the pointer and the length describe `on`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            PACKET_VNET_HDR,
            (&raw const on).cast(),
            4,
        )
    };
    assert_eq!(result, 0);
    let server = world
        .client
        .run(|| UdpSocket::bind((CLIENT, 9)))
        .unwrap()
        .unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut ip = [
        &[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..],
        &task.address.octets(),
        &CLIENT.octets(),
    ]
    .concat();
    let sum = checksum(&ip).to_be_bytes();
    ip[10..12].copy_from_slice(&sum);
    // The first frame asks for a checksum in place of the source port. The second frame asks for no offload.
    for flags in [1, 0] {
        let offload = [&[flags, 0][..], &[0, 0, 34, 0].map(u16::to_ne_bytes).concat()].concat();
        let udp = [40_000, 9, 9, 0].map(u16::to_be_bytes).concat();
        socket
            .send(
                &[
                    &offload[..],
                    &[2; 6],
                    &task_mac(task.id),
                    &[8, 0],
                    &ip,
                    &udp,
                    &[flags],
                ]
                .concat(),
            )
            .unwrap();
    }
    let mut flags = [9];
    let (_, from) = server.recv_from(&mut flags).unwrap();
    assert_eq!(flags, [0], "the forged packet arrived from {from}");
    assert_eq!(
        world.nodes[0]
            .drops(DropReason::name(DropReason::ForgedOffload))
            .await,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_needs_vxlan_device_only_if_task_forwards_it() {
    const SIZE: usize = 16 << 20;
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "task");
    tcp_server(&world.client, 81, "outside");
    let forward = format!(
        "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/send_redirects
         nft 'table ip f {{ chain i {{ type nat hook prerouting priority 0; tcp dport 81 dnat to {CLIENT}; }}
                            chain o {{ type nat hook postrouting priority 0; masquerade; }}; }}'"
    );
    shell(&world.task(1).netns, &forward).unwrap();
    let received = || {
        [0, 1].map(|node: usize| {
            let read = || std::fs::read_to_string("/proc/thread-self/net/dev");
            let table = world.nodes[node].netns.run(read).unwrap().unwrap();
            table
                .split_once("mesh-vx:")
                .unwrap()
                .1
                .split_whitespace()
                .next()
                .unwrap()
                .parse::<usize>()
                .unwrap()
        })
    };
    for node in &world.nodes {
        node.disable_decap_flag();
    }
    for (port, expected) in [(TARGET, [false, false]), (81, [true, false])] {
        let before = received();
        assert!(
            tcp(&world.task(2).netns, (VIP, port))
                .unwrap()
                .echo(SIZE)
                .unwrap()
        );
        let bytes = [0, 1].map(|node| received()[node] - before[node]);
        assert_eq!(
            bytes.map(|bytes| bytes > SIZE / 2),
            expected,
            "port {port}: {bytes:?}"
        );
    }
}
