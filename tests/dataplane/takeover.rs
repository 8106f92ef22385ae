//! Tests that the dataplane keeps working while meshd restarts, and that meshd repairs maps and interfaces that other
//! programs have changed. Also tests backend removal and conntrack garbage collection.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use aya::maps::{HashMap, MapData};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, SECOND, State, TCP, Tuple, UDP, idle_limit};
use mesh_abi::net::{EndpointKey, Frontend, Peer};
use mesh_abi::{Be16, Be32};
use mesh_dataplane::netlink::Netlink;

use crate::traffic::{tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{Node, PUBLISHED, TARGET, VIP, VNI, World, wait_for_uptime};

/// Opens the node's dataplane, and waits until its garbage collector has deleted expired conntrack entries. `entries`
/// is the number of deletions to wait for.
async fn open_and_collect(node: &mut Node, entries: u64) {
    node.open().await;
    node.wait_expired(entries).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_and_new_connections_survive_daemon_restart() {
    let mut world = World::with_service(2, 2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
        udp_server(
            &world.task(id).netns,
            Ipv4Addr::UNSPECIFIED,
            TARGET,
            &id.to_string(),
        );
    }
    let from = world.task(1).netns.clone();
    let nodes: Vec<Ipv4Addr> = world.nodes.iter().map(|node| node.address).collect();
    let routes = [
        (&from, (VIP, TARGET)),
        (&world.client, (nodes[0], PUBLISHED)),
        (&world.client, (nodes[1], PUBLISHED)),
    ];
    let mut old: Vec<_> = routes
        .iter()
        .cycle()
        .take(100)
        .map(|(from, to)| tcp(from, *to).unwrap())
        .collect();
    let begun = std::time::Instant::now();
    let (stop, made) = (AtomicBool::new(false), AtomicU32::new(0));
    let client = world.client.clone();
    std::thread::scope(|scope| {
        let prober = scope.spawn(|| {
            // Include UDP traffic, because it has no retransmission. A single packet that is lost during a meshd
            // restart then fails the test.
            let mut datagrams: Vec<_> = nodes
                .iter()
                .map(|node| udp(&client, (*node, PUBLISHED)))
                .collect();
            datagrams.extend((0..2).map(|_| udp(&from, (VIP, TARGET))));
            while !stop.load(Ordering::Relaxed) {
                for socket in &datagrams {
                    udp_echo(socket, "hello").unwrap();
                }
                tcp(&from, (VIP, TARGET)).unwrap();
                for node in &nodes {
                    tcp(&client, (*node, PUBLISHED)).unwrap();
                }
                made.fetch_add(1, Ordering::Relaxed);
            }
        });
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| {
            runtime.block_on(async {
                for index in [0, 1].repeat(mesh_tests::count(1, 10)) {
                    let state = world.state(index);
                    world.nodes[index].dataplane = None;
                    let before = made.load(Ordering::Relaxed);
                    // While meshd is down, wait for the client thread to complete three more rounds of requests. This
                    // shows that traffic keeps flowing.
                    while made.load(Ordering::Relaxed) < before + 3 && !prober.is_finished() {
                        tokio::task::yield_now().await;
                    }
                    world.nodes[index].open().await;
                    let report = world.nodes[index].dataplane().apply(state).await.unwrap();
                    assert!(report.is_empty(), "{report:?}");
                }
            });
        });
        stop.store(true, Ordering::Relaxed);
        prober.join().unwrap();
    });
    println!(
        "{} new connections in {:?}",
        3 * made.into_inner(),
        begun.elapsed()
    );
    for connection in &mut old {
        assert!(connection.echo(100_000).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interface_that_was_deleted_while_daemon_was_stopped_is_recreated() {
    let mut world = World::with_service(2, 2).await;
    tcp_server(&world.task(2).netns, TARGET, "2");
    world.nodes[0].dataplane = None;
    let netlink = Netlink::open(&world.nodes[0].netns).unwrap();
    netlink.delete_link("mv1").await.unwrap();
    world.nodes[0].open().await;
    let report = world.nodes[0].dataplane().apply(world.state(0)).await.unwrap();
    let added = report
        .devices
        .iter()
        .filter(|step| step.starts_with("add"))
        .count();
    assert_eq!(added, 1, "{report:?}");
    assert!(tcp(&world.task(1).netns, (world.task(2).address, TARGET)).is_ok());
    assert!(
        world.nodes[0]
            .dataplane()
            .apply(world.state(0))
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tampered_maps_and_interfaces_are_repaired_and_repairs_are_counted() {
    let world = World::with_service(2, 2).await;
    let node = &world.nodes[0];
    let mut peers: HashMap<_, Be32, Peer> = HashMap::try_from(node.map("PEERS")).unwrap();
    peers.remove(&world.nodes[1].address.into()).unwrap();
    let mut vips: HashMap<_, EndpointKey, Frontend> = HashMap::try_from(node.map("VIPS")).unwrap();
    let key = EndpointKey {
        vni: VNI,
        address: VIP.into(),
    };
    let entry = vips.get(&key, 0).unwrap();
    vips.insert(
        &key,
        &Frontend {
            offset: u32::MAX,
            ..entry
        },
        0,
    )
    .unwrap();
    let netlink = Netlink::open(&node.netns).unwrap();
    netlink.delete_link("mv1").await.unwrap();
    netlink.delete_link("mesh-vx").await.unwrap();

    let report = node.dataplane().resync().await.unwrap();
    assert!(report.healed >= 6, "{report:?}");
    assert_eq!(node.dataplane().counters().await.unwrap().healed, report.healed);
    assert!(node.dataplane().resync().await.unwrap().is_empty());
    tcp_server(&world.task(2).netns, TARGET, "2");
    assert!(tcp(&world.task(1).netns, (world.task(2).address, TARGET)).is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_map_with_wrong_layout_is_replaced() {
    let mut world = World::with_service(1, 1).await;
    world.nodes[0].dataplane = None;
    let maps = world.nodes[0].run_dir.join("bpf/maps");
    std::fs::remove_file(maps.join("VIPS")).unwrap();
    MapData::from_pin(maps.join("TASK_INTERFACES"))
        .unwrap()
        .pin(maps.join("VIPS"))
        .unwrap();
    world.nodes[0].open().await;
    world.apply().await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    assert!(tcp(&world.task(1).netns, (VIP, TARGET)).is_ok());
    let report = world.nodes[0].dataplane().apply(world.state(0)).await.unwrap();
    assert!(report.is_empty(), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_backend_moves_its_udp_flows_and_closes_its_tcp_connections() {
    let mut world = World::with_service(2, 2).await;
    for id in [1, 2] {
        udp_server(
            &world.task(id).netns,
            Ipv4Addr::UNSPECIFIED,
            TARGET,
            &id.to_string(),
        );
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let from = world.task(1).netns.clone();
    let sockets: Vec<_> = (0..4).map(|_| udp(&from, (VIP, TARGET))).collect();
    let first: Vec<String> = sockets
        .iter()
        .map(|socket| udp_echo(socket, "hello").unwrap().0)
        .collect();
    assert!(first.contains(&"2".to_owned()));
    let mut streams: Vec<_> = (0..4).map(|_| tcp(&from, (VIP, TARGET)).unwrap()).collect();

    world.vips[0].backends.remove(&2);
    for port in &mut world.published {
        port.backends.remove(&2);
    }
    world.apply().await;
    for stream in &mut streams {
        assert!(
            stream.echo(1000).unwrap(),
            "a drained backend keeps its connections"
        );
    }
    for _ in 0..8 {
        assert_eq!(tcp(&from, (VIP, TARGET)).unwrap().name, "1");
    }
    world.tasks.retain(|task| task.id != 2);
    world.apply().await;
    for socket in &sockets {
        // Retry once, because the first packet after the backend's removal may be dropped.
        let answer = udp_echo(socket, "again")
            .or_else(|_| udp_echo(socket, "again"))
            .unwrap();
        assert_eq!(answer.0, "1");
    }
    for stream in &mut streams {
        assert_eq!(stream.echo(1000).is_ok(), stream.name == "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_expire_only_when_both_directions_are_idle() {
    let mut world = World::with_service(1, 1).await;
    world.nodes[0].dataplane = None;
    let mut flows: HashMap<_, FlowKey, Flow> = HashMap::try_from(world.nodes[0].map("FLOWS")).unwrap();
    let now = wait_for_uptime(idle_limit(UDP, State::Established as u8, 0)).await;
    // Create three flows, identified by source port. Flow 1 is idle in both directions, flow 2 is idle in one
    // direction, and flow 3 is active in both.
    let mut keys = Vec::new();
    for (port, seen_forward, seen_reverse) in [(1, 0, 0), (2, 0, now), (3, now, now)] {
        let original = Tuple {
            src: Ipv4Addr::new(10, 0, 1, 3).into(),
            dst: VIP.into(),
            sport: Be16::new(port),
            dport: Be16::new(53),
        };
        let rewrite = Tuple {
            dst: Ipv4Addr::new(10, 0, 1, 4).into(),
            ..original
        };
        let flow = Flow {
            partner_vni: VNI,
            state: State::Established as u8,
            ..Flow::default()
        };
        let forward = Flow {
            rewrite,
            direction: Direction::Forward as u8,
            seen: seen_forward,
            ..flow
        };
        let reverse = Flow {
            rewrite: original.reversed(),
            direction: Direction::Reverse as u8,
            seen: seen_reverse,
            ..flow
        };
        keys.push((FlowKey::new(VNI, original, UDP), forward.partner(UDP)));
        flows.insert(&keys.last().unwrap().0, &forward, 0).unwrap();
        flows.insert(&keys.last().unwrap().1, &reverse, 0).unwrap();
    }
    open_and_collect(&mut world.nodes[0], 2).await;
    let there = |key: &FlowKey| flows.get(key, 0).is_ok();
    let left: Vec<_> = keys
        .iter()
        .map(|(forward, reverse)| (there(forward), there(reverse)))
        .collect();
    assert_eq!(left, [(false, false), (true, true), (true, true)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_connections_expire_early_when_conntrack_map_fills_up() {
    let mut world = World::with_service(1, 1).await;
    world.nodes[0].dataplane = None;
    let mut flows: HashMap<_, FlowKey, Flow> = HashMap::try_from(world.nodes[0].map("FLOWS")).unwrap();
    let seen = wait_for_uptime(10 * SECOND).await - 10 * SECOND;
    // Fill more than half of the conntrack map. The garbage collector then deletes closed connections earlier than
    // usual.
    let (closed, living) = (33_000, 100);
    for number in 0..closed + living {
        let src = Ipv4Addr::from_bits(0x0a63_0000 + number).into();
        let tuple = Tuple {
            src,
            ..Tuple::default()
        };
        let state = if number < closed {
            State::Closing
        } else {
            State::Established
        } as u8;
        let flow = Flow {
            rewrite: tuple.reversed(),
            partner_vni: VNI,
            state,
            seen,
            ..Flow::default()
        };
        flows.insert(&FlowKey::new(VNI, tuple, TCP), &flow, 0).unwrap();
    }
    open_and_collect(&mut world.nodes[0], closed.into()).await;
    assert_eq!(flows.keys().count(), usize::try_from(living).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_service_does_not_touch_other_services() {
    let mut world = World::with_service(1, 1).await;
    let mut state = world.crowded_state(2_000);
    let last = state.vips.pop().unwrap();
    let dataplane = world.nodes[0].dataplane.take().unwrap();
    dataplane.apply(state.clone()).await.unwrap();
    state.vips.push(last);
    let report = dataplane.apply(state.clone()).await.unwrap();
    // Expect 21 eBPF map writes for the new service. One write adds the VIP. The other 20 clear the draining flag of
    // the ten backends, which is stored in two maps.
    assert_eq!(
        (report.devices.len(), report.maps.len()),
        (0, 1 + 2 * 10),
        "{report:?}"
    );
    assert!(dataplane.resync().await.unwrap().is_empty());
}
