//! Tests that the dataplane restores the host's settings after another program has changed them.

use std::time::Duration;

use crate::world::{World, shell};

const FORWARDING: &str =
    "cd /proc/sys/net/ipv4/conf; grep -qx 1 lo/forwarding && grep -qx 1 mesh-host/forwarding";

#[tokio::test]
async fn host_settings_are_restored_without_resync() {
    let world = World::with_service(1, 1).await;
    world.apply().await;
    let netns = &world.nodes[0].netns;
    for (damage, check) in [
        (
            "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 0 >/proc/sys/net/ipv4/ip_forward",
            FORWARDING,
        ),
        (
            "ip link add side0 up type veth peer side1; ip route add default via 198.51.100.1 dev side0 onlink",
            "ip rule | grep -q ^4789:",
        ),
        ("ip rule del priority 4789", "ip rule | grep -q ^4789:"),
        (
            "ip route del 169.254.53.55 table local",
            "ip route show table local | grep -q 169.254.53.55",
        ),
    ] {
        shell(netns, damage).unwrap();
        let restored = async {
            while shell(netns, check).is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(
            tokio::time::timeout(Duration::from_secs(20), restored)
                .await
                .is_ok(),
            "{damage}"
        );
    }
}

#[tokio::test]
async fn resync_restores_sysctls_that_send_no_notification() {
    let world = World::with_service(1, 1).await;
    world.apply().await;
    let (node, setting) = (&world.nodes[0], "/proc/sys/net/ipv4/conf/lo/route_localnet");
    shell(&node.netns, &format!("echo 0 >{setting}")).unwrap();
    node.dataplane().resync().await.unwrap();
    shell(&node.netns, &format!("grep -qx 1 {setting}")).unwrap();
}

#[tokio::test]
async fn setting_that_cannot_be_restored_is_reported() {
    let world = World::with_service(1, 1).await;
    world.apply().await;
    let node = &world.nodes[0];
    shell(&node.netns, "ip link set mesh-host down").unwrap();
    let errors = node.dataplane().restore_host_settings().await;
    assert!(
        errors.iter().any(|error| error.to_string().contains("mesh-host")),
        "{errors:?}"
    );
    node.dataplane().resync().await.unwrap();
    assert!(node.dataplane().restore_host_settings().await.is_empty());
}

#[tokio::test]
async fn routing_rule_exists_only_if_route_avoids_uplinks() {
    let world = World::with_service(1, 1).await;
    let node = &world.nodes[0];
    let side = "ip link add side0 up type veth peer side1; ip address add 198.51.100.2/24 dev side0";
    shell(&node.netns, side).unwrap();
    for (route, is_needed) in [
        ("default via 192.0.2.1", false),
        ("default nexthop via 192.0.2.1 nexthop via 192.0.2.2", false),
        ("blackhole default", false),
        ("default via 198.51.100.1 table 7", true),
        ("default nexthop via 192.0.2.1 nexthop via 198.51.100.1", true),
    ] {
        for change in ["add", "del"] {
            shell(&node.netns, &format!("ip route {change} {route}")).unwrap();
            assert!(node.dataplane().restore_host_settings().await.is_empty());
        }
        assert_eq!(
            shell(&node.netns, "ip rule del priority 4789").is_ok(),
            is_needed,
            "{route}"
        );
    }
}
