//! Tests path checks, which send test packets through the tunnel between two nodes. Also tests that meshd adjusts the
//! MTU and checksum offload when a check finds a problem.

use std::io::Read;

use mesh_dataplane::{PathFault, PathStatus};

use crate::traffic::{frames, tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{PUBLISHED, TARGET, VIP, VNI, World, shell};

async fn check(world: &World, node: usize) -> PathStatus {
    world.nodes[node]
        .dataplane()
        .check_paths()
        .await
        .unwrap()
        .remove(&world.nodes[1 - node].address)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transfers_survive_path_mtu_black_hole() {
    for (uplink, path) in [(1500, 1400), (1500, 1420), (9000, 1500), (9000, 9000)] {
        let mut world = World::with_service(2, 1).await;
        world.networks.get_mut(&VNI).unwrap().mtu = uplink - 50;
        for node in &world.nodes {
            shell(
                &node.netns,
                &format!("ip link set eth0 mtu {uplink}; ethtool -K eth0 tx off"),
            )
            .unwrap();
            node.dataplane().resync().await.unwrap();
        }

        shell(
            &world.switch,
            &format!("ip link set n0 mtu {path}; ip link set n1 mtu 9000"),
        )
        .unwrap();
        world.apply().await;
        for node in 0..2 {
            let PathStatus { mtu, faults, .. } = check(&world, node).await;
            // The measured MTU must equal the MTU of the switch port (`path`) or exceed it by four bytes. A Linux
            // bridge without netfilter allows four extra bytes for a VLAN tag.
            assert!(
                faults.is_empty() && [Some(path), Some(path + 4)].contains(&mtu),
                "{path}: {mtu:?} {faults:?}"
            );
        }
        // Simulate a restart of meshd. It must use the stored path MTU without measuring it again.
        world.nodes[1].dataplane = None;
        world.nodes[1].open().await;
        world.apply().await;
        tcp_server(&world.task(1).netns, TARGET, "1");
        for (from, to) in [
            (&world.task(2).netns, (VIP, TARGET)),
            (&world.client, (world.nodes[1].address, PUBLISHED)),
        ] {
            assert!(
                tcp(from, to).unwrap().echo(10_000_000).unwrap(),
                "{path} to {to:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn checksum_offload_is_disabled_on_faulty_nic() {
    let world = World::with_service(2, 1).await;
    // Simulate a NIC with broken checksum offload: replace the kernel bridge between the nodes with threads that copy
    // frames in user space. The copied frames arrive without the checksums that the NIC should have filled in.
    shell(&world.switch, "ip link set n0 nomaster; ip link set n1 nomaster").unwrap();
    let ports = ["n0", "n1"].map(|port| frames(&world.switch, port));
    for way in [[0, 1], [1, 0]] {
        let ([mut from, to], mut frame) =
            (way.map(|port| ports[port].try_clone().unwrap()), vec![0; 1 << 16]);
        std::thread::spawn(move || {
            while let Ok(length) = from.read(&mut frame) {
                let _ = to.send(&frame[..length]);
            }
        });
    }
    for node in 0..2 {
        assert_eq!(check(&world, node).await.faults, []);
        shell(
            &world.nodes[node].netns,
            "ethtool -k eth0 | grep 'tx-checksumming: off'",
        )
        .unwrap();
    }
    tcp_server(&world.task(1).netns, TARGET, "1");
    udp_server(&world.task(1).netns, world.task(1).address, TARGET, "1");
    assert!(
        tcp(&world.task(2).netns, (VIP, TARGET))
            .unwrap()
            .echo(100_000)
            .unwrap()
    );
    udp_echo(&udp(&world.task(2).netns, (VIP, TARGET)), "whole").unwrap();
    // If the operator turns checksum offload back on, meshd leaves it on and only reports the checksum fault.
    shell(&world.nodes[0].netns, "ethtool -K eth0 tx on").unwrap();
    assert_eq!(check(&world, 0).await.faults, [PathFault::Checksums]);
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_peer_is_reported_without_disabling_checksum_offload() {
    let world = World::with_service(2, 1).await;
    assert_eq!(check(&world, 0).await.faults, []);
    shell(&world.switch, "ip link set n1 nomaster").unwrap();
    assert_eq!(
        check(&world, 0).await.faults,
        [PathFault::Tunnel { port: 4789 }, PathFault::Probes]
    );
    shell(
        &world.nodes[0].netns,
        "ethtool -k eth0 | grep 'tx-checksumming: on'",
    )
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn path_mtu_measurement_ignores_mtu_set_on_route() {
    let world = World::with_service(2, 1).await;
    shell(&world.nodes[0].netns, "ip route add 192.0.2.12 dev eth0 mtu 700").unwrap();
    assert_eq!(check(&world, 0).await.mtu, Some(1500));
}

#[tokio::test(flavor = "multi_thread")]
async fn packet_loss_is_not_mistaken_for_low_mtu() {
    let world = World::with_service(2, 1).await;
    let lossy = "table ip f { chain i { type filter hook input priority 0; udp dport 4789 numgen inc mod 3 1 drop; }; }";
    shell(&world.nodes[1].netns, &format!("nft '{lossy}'")).unwrap();
    let found = check(&world, 0).await;
    assert_eq!((found.mtu, found.faults), (None, vec![PathFault::Loss]));
}
