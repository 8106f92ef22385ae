//! Tests the parts of network policy that the packet tests cannot cover: encryption and eBPF map errors.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::Instant;

use mesh_dataplane::DataplaneError;
use mesh_policy::Label;
use socket2::SockRef;

use crate::traffic::{TIMEOUT, tcp, tcp_server};
use crate::world::{CLIENT, PUBLISHED, TARGET, VIP, VNI, World, shell};

#[tokio::test(flavor = "multi_thread")]
async fn rules_apply_on_encrypted_networks_and_survive_a_restart() {
    let mut world = World::with_service(2, 1).await;
    let tunnels = world.encrypt().await;
    tunnels[0].configure(&world.keys(0, &[1], &[2]));
    tunnels[1].configure(&world.keys(1, &[2], &[1]));
    world.guard(1, Label::Allow, "task2:80").await;
    for port in [TARGET, 81] {
        tcp_server(&world.task(1).netns, port, "1");
    }
    let check = |world: &World| {
        assert!(
            tcp(&world.task(2).netns, (VIP, TARGET))
                .unwrap()
                .echo(100_000)
                .unwrap()
        );
        let refused = tcp(&world.task(2).netns, (VIP, 81)).map(drop).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    };
    check(&world);
    world.nodes[0].dataplane = None;
    check(&world);
    world.nodes[0].open().await;
    assert_eq!(
        world.nodes[0]
            .dataplane()
            .apply(world.state(0))
            .await
            .unwrap()
            .policy_writes,
        0
    );
    check(&world);
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_stays_down_if_policy_rules_cannot_be_installed() {
    /// A Python script that makes a pinned BPF map read-only for user space (`BPF_OBJ_GET`, then `BPF_MAP_FREEZE`). The
    /// script's argument is the path of the map.
    const FREEZE: &str = "import ctypes, platform, struct, sys
libc, number = ctypes.CDLL(None), {'x86_64': 321, 'aarch64': 280}[platform.machine()]
path = ctypes.create_string_buffer(sys.argv[1].encode())
fd = libc.syscall(number, 7, struct.pack('QII', ctypes.addressof(path), 0, 0), 16)
sys.exit(libc.syscall(number, 22, struct.pack('i', fd), 4))";
    let mut world = World::with_service(1, 1).await;
    let rules = world.nodes[0].run_dir.join("bpf/maps/POLICY_RULES");
    assert!(
        Command::new("python3")
            .args(["-c", FREEZE])
            .arg(rules)
            .status()
            .unwrap()
            .success()
    );
    for id in [2, 3] {
        world.add_task(id.into(), 0, VNI, Ipv4Addr::new(10, 0, 1, 10 + id));
    }
    world.set_policy(2, Label::Allow, "none");
    let errors = world.nodes[0]
        .dataplane()
        .apply(world.state(0))
        .await
        .unwrap_err()
        .errors;
    assert!(
        matches!(errors[..], [DataplaneError::Endpoint { id: 2, .. }]),
        "{errors:?}"
    );
    let is_up = |name: &str| {
        shell(
            &world.nodes[0].netns,
            &format!("ip link show up {name} | grep -q UP"),
        )
        .is_ok()
    };
    assert_eq!(["mv2", "mv3"].map(is_up), [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_process_cannot_send_into_task_veth() {
    let world = World::with_service(1, 1).await;
    let node = &world.nodes[0];
    let socket = node
        .netns
        .run(|| UdpSocket::bind((node.address, 0)))
        .unwrap()
        .unwrap();
    SockRef::from(&socket).bind_device(Some(b"mv1")).unwrap();
    socket.set_broadcast(true).unwrap();
    let sent = socket.send_to(b"hello", (Ipv4Addr::BROADCAST, TARGET));
    assert!(node.drops("host-to-task").await > 0, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unproven_peer_counts_as_node_after_echoing_probe() {
    let mut world = World::with_service(2, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    world.set_policy(1, Label::Allow, "none");
    let mut state = world.state(0);
    state.peers.insert(CLIENT.into());
    state.unproven_peers.clone_from(&state.peers);
    world.nodes[0].dataplane().apply(state).await.unwrap();
    let (port, started) = ((world.nodes[0].address, PUBLISHED), Instant::now());
    while tcp(&world.nodes[1].netns, port).is_ok() {
        assert!(started.elapsed() < TIMEOUT, "the real node should be refused");
        tokio::time::sleep(TIMEOUT / 100).await;
    }
    assert_eq!(tcp(&world.client, port).unwrap().name, "1");
}
