//! Tests that the node's firewall filters the packets that tasks send to the node.

use std::io::ErrorKind;

use crate::traffic::{tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{PUBLISHED, TARGET, World, shell};

/// A firewall that trusts `lo` and local source addresses, and lets tasks reach only port 9100. It also opens the
/// VXLAN port, because GSO tunnel packets pass through the firewall on kernels that cannot decapsulate them in eBPF.
const FIREWALL: &str = r#"table ip f { chain i {
    type filter hook input priority 0; policy drop;
    iif lo accept; fib saddr type local accept; ct state established,related accept;
    iifname "eth0" udp dport 4789 accept;
    iifname "mesh-host" th dport 9100 accept;
    iifname "mesh-host" tcp dport 5432 reject with tcp reset;
}; }"#;

#[tokio::test(flavor = "multi_thread")]
async fn node_firewall_filters_task_traffic_by_input_interface() {
    let world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    for (node, task) in world.nodes.iter().zip(&world.tasks) {
        let strict = "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter";
        shell(&node.netns, &format!("nft '{FIREWALL}'; {strict}")).unwrap();
        tcp_server(&node.netns, 5432, "database");
        tcp_server(&node.netns, 9100, "exporter");
        udp_server(&node.netns, std::net::Ipv4Addr::UNSPECIFIED, 9100, "exporter");
        let refused = tcp(&task.netns, (node.address, 5432))
            .err()
            .map(|error| error.kind());
        assert_eq!(refused, Some(ErrorKind::ConnectionRefused));
        tcp(&node.netns, (node.address, 5432)).unwrap();
        for port in [9100, PUBLISHED] {
            assert!(
                tcp(&task.netns, (node.address, port))
                    .unwrap()
                    .echo(1_000_000)
                    .unwrap(),
                "{port}"
            );
        }
        udp_echo(&udp(&task.netns, (node.address, 9100)), &"large".repeat(1000)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resync_repairs_mesh_host_veth_and_route() {
    let world = World::with_service(1, 1).await;
    let node = &world.nodes[0];
    tcp_server(&node.netns, 9100, "exporter");
    for damage in [
        "ip link delete mesh-host",
        "ip link set mesh-host-peer down",
        "ip route replace local 169.254.53.55 dev lo table local",
    ] {
        shell(&node.netns, damage).unwrap();
        node.dataplane().resync().await.unwrap();
        assert_eq!(
            tcp(&world.task(1).netns, (node.address, 9100)).unwrap().name,
            "exporter",
            "{damage}"
        );
    }
}
