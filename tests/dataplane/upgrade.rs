//! Tests that meshd takes over from a release whose BPF maps have other layouts. `tests/lab/cluster/upgrade.rs` does the same
//! with the binaries of two releases.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aya::maps::{Array, HashMap, Map, MapData, MapInfo, MapType};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader, Pod};
use mesh_abi::conntrack::{Flow, FlowKey};
use mesh_abi::net::{EndpointKey, Frontend};
use mesh_abi::{Be16, map, program};
use mesh_dataplane::bpf::object::OBJECT;
use mesh_dataplane::bpf::tcx;

use crate::traffic::{TIMEOUT, tcp, tcp_server, udp, udp_echo, udp_server};
use crate::world::{CLIENT, Node, PUBLISHED, TARGET, VIP, World};

/// Pins an empty map with the given type and value size in place of the node's map `name`.
fn replace_map(node: &Node, name: &str, kind: MapType, value_size: usize) {
    let path = node.run_dir.join("bpf/maps").join(name);
    let old = MapInfo::from_pin(&path).unwrap();
    let layout = aya_obj::Map::new_from_params(
        kind as u32,
        old.key_size(),
        value_size.try_into().unwrap(),
        old.max_entries(),
        0,
    );
    std::fs::remove_file(&path).unwrap();
    MapData::create(layout, name, None).unwrap().pin(path).unwrap();
}

/// Replaces a hash map whose values have `FROM` bytes by a copy whose values have `TO` bytes. Added bytes are `0xff`.
fn resize_values<K: Pod, const FROM: usize, const TO: usize>(node: &Node, name: &str) {
    let old: HashMap<_, K, [u8; FROM]> = node.map(name).try_into().unwrap();
    replace_map(node, name, MapType::Hash, TO);
    let mut new: HashMap<_, K, [u8; TO]> = node.map(name).try_into().unwrap();
    for (key, value) in old.iter().map(Result::unwrap) {
        new.insert(
            &key,
            &std::array::from_fn(|at| value.get(at).copied().unwrap_or(0xff)),
            0,
        )
        .unwrap();
    }
}

/// Loads the programs in `object` with the node's pinned maps.
fn load_object(node: &Node, object: &[u8]) -> Ebpf {
    let mut loader = EbpfLoader::new();
    for name in map::ALL
        .into_iter()
        .filter(|name| !map::NOT_PINNED.contains(name))
    {
        let path = node.run_dir.join("bpf/maps").join(name);
        loader.map_max_entries(name, MapInfo::from_pin(&path).unwrap().max_entries());
        loader.map_pin_path(name, path);
    }
    loader.load(object).unwrap()
}

/// Changes the type of the map `name` in the ELF file `object`, and clears the map's flags.
fn set_map_type(object: &mut [u8], name: &str, kind: MapType) {
    let parsed = aya_obj::Object::parse(OBJECT).unwrap();
    let map = &parsed.maps[name];
    let definition = |kind, flags| {
        let fields = [kind, map.key_size(), map.value_size(), map.max_entries(), flags];
        fields.map(u32::to_ne_bytes).concat()
    };
    let old = definition(map.map_type(), map.map_flags());
    // Two maps can have the same definition. Each call then changes one of them.
    let at = object.windows(old.len()).position(|it| it == old).unwrap();
    object[at..at + old.len()].copy_from_slice(&definition(kind as u32, 0));
}

fn loaded<'a>(object: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    let program: &mut SchedClassifier = object.program_mut(name).unwrap().try_into().unwrap();
    if program.fd().is_err() {
        program.load().unwrap();
    }
    program
}

fn flows_id(node: &Node) -> u32 {
    MapInfo::from_pin(node.run_dir.join("bpf/maps").join(map::FLOWS))
        .unwrap()
        .id()
}

/// Waits until the kernel has freed the BPF map `id`. This proves that all programs that used the map are detached.
fn wait_until_freed(id: u32) {
    let begun = Instant::now();
    while MapInfo::from_id(id).is_ok() {
        assert!(begun.elapsed() < 6 * TIMEOUT, "a program still uses the old map");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_survive_when_map_values_grow_or_shrink() {
    const FLOW: usize = size_of::<Flow>();
    const FRONTEND: usize = size_of::<Frontend>();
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
    tcp_server(&world.client, TARGET, "outside");
    let (task, client) = (world.task(1).netns.clone(), world.client.clone());
    let routes = [
        (&task, (VIP, TARGET)),
        (&task, (CLIENT, TARGET)),
        (&client, (world.nodes[0].address, PUBLISHED)),
        (&client, (world.nodes[1].address, PUBLISHED)),
    ];
    let mut connections: Vec<_> = routes
        .iter()
        .cycle()
        .take(40)
        .map(|(from, to)| tcp(from, *to).unwrap())
        .collect();
    let sockets: Vec<_> = (0..16).map(|_| udp(&task, (VIP, TARGET))).collect();
    let backends_before: Vec<_> = sockets
        .iter()
        .map(|socket| udp_echo(socket, "hello").unwrap())
        .collect();

    let node = &mut world.nodes[0];
    node.dataplane = None;
    let old_flows = flows_id(node);
    // Simulate a program that only the previous release has. meshd must detach it.
    let pin = node.run_dir.join("bpf/links/retired-lo");
    let mut object = load_object(node, OBJECT);
    let retired = loaded(&mut object, program::LOOPBACK_INGRESS);
    tcx::attach_pinned(
        retired,
        &node.netns,
        "lo",
        TcAttachType::Egress,
        LinkOrder::last(),
        &pin,
    )
    .unwrap();
    drop(object);
    // Simulate another release's map layouts. `FLOWS` gets shorter values, as before an upgrade, and two other maps get
    // longer values, as before a downgrade. Add enough entries to `FLOWS` that copying it takes several batches.
    let mut flows: HashMap<_, FlowKey, Flow> = node.map(map::FLOWS).try_into().unwrap();
    let seen = mesh_dataplane::monotonic_now();
    let padding = (10_000..13_000).map(|vni| FlowKey {
        vni,
        ..FlowKey::default()
    });
    padding.clone().for_each(|key| {
        flows
            .insert(
                &key,
                &Flow {
                    seen,
                    created: 7,
                    ..Flow::default()
                },
                0,
            )
            .unwrap();
    });
    drop(flows);
    resize_values::<FlowKey, FLOW, { std::mem::offset_of!(Flow, created) }>(node, map::FLOWS);
    resize_values::<FlowKey, FLOW, { FLOW + 8 }>(node, map::FLOWS_OPENING);
    resize_values::<EndpointKey, FRONTEND, { FRONTEND + 4 }>(node, map::VIPS);

    node.open().await;
    let flows: HashMap<_, FlowKey, Flow> = node.map(map::FLOWS).try_into().unwrap();
    padding.for_each(|key| {
        assert_eq!(
            flows.get(&key, 0).unwrap(),
            Flow {
                seen,
                ..Flow::default()
            }
        );
    });
    wait_until_freed(old_flows);
    for connection in &mut connections {
        assert!(connection.echo(10_000).unwrap());
    }
    // Send in reverse order. If the conntrack entries were lost, round robin would then select different backends.
    let mut backends_after: Vec<_> = sockets
        .iter()
        .rev()
        .map(|socket| udp_echo(socket, "hello").unwrap())
        .collect();
    backends_after.reverse();
    assert_eq!(backends_after, backends_before);
    tcp(&task, (VIP, TARGET)).expect("the VIP should work before a state is applied");
    let report = world.nodes[0].dataplane().apply(world.state(0)).await.unwrap();
    assert!(report.is_empty(), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn map_with_another_capacity_is_kept() {
    let mut world = World::with_service(1, 1).await;
    let node = &mut world.nodes[0];
    node.dataplane = None;
    let path = node.run_dir.join("bpf/maps").join(map::AFFINITIES);
    let old = MapInfo::from_pin(&path).unwrap();
    let layout = aya_obj::Map::new_from_params(
        MapType::LruHash as u32,
        old.key_size(),
        old.value_size(),
        old.max_entries() / 2,
        old.map_flags(),
    );
    std::fs::remove_file(&path).unwrap();
    let smaller = MapData::create(layout, map::AFFINITIES, None).unwrap();
    smaller.pin(&path).unwrap();
    node.open().await;
    assert_eq!(
        MapInfo::from_pin(&path).unwrap().id(),
        smaller.info().unwrap().id()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn map_with_other_flags_is_replaced() {
    let mut world = World::with_service(1, 1).await;
    let node = &mut world.nodes[0];
    node.dataplane = None;
    replace_map(node, map::FLOWS, MapType::Hash, size_of::<Flow>());
    let preallocated = flows_id(node);
    node.open().await;
    assert_ne!(flows_id(node), preallocated);
}

/// Simulates another release on a node whose meshd is stopped, by attaching programs whose conntrack maps have a
/// different map type. Unlike a different value size, a different type needs no second build of the programs.
fn run_other_release(node: &Node) {
    let mut elf = OBJECT.to_vec();
    for name in map::FLOW_MAPS {
        let kind = if name == map::FLOWS {
            MapType::LruHash
        } else {
            MapType::Hash
        };
        replace_map(node, name, kind, size_of::<Flow>());
        set_map_type(&mut elf, name, kind);
    }
    let mut object = load_object(node, &elf);
    for pin in std::fs::read_dir(node.run_dir.join("bpf/links"))
        .unwrap()
        .map(Result::unwrap)
    {
        let name = pin.file_name().into_string().unwrap();
        let (program, interface) = name.split_once('-').unwrap();
        assert!(tcx::update_pinned(loaded(&mut object, program), interface, &pin.path()).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_opened_during_conntrack_copy_survive() {
    let mut world = World::with_service(2, 2).await;
    for id in [1, 2] {
        tcp_server(&world.task(id).netns, TARGET, &id.to_string());
    }
    let routes = [
        (world.task(1).netns.clone(), (VIP, TARGET)),
        (world.client.clone(), (world.nodes[0].address, PUBLISHED)),
    ];
    let node = &mut world.nodes[0];
    node.dataplane = None;
    run_other_release(node);
    let (old_flows, stop) = (flows_id(node), Arc::new(AtomicBool::new(false)));
    let clients = routes.map(|(from, to)| {
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            // Keep the 20 newest connections open, and send data on each before closing it. This detects a connection
            // whose conntrack entry was lost while the map was copied.
            let mut recent = VecDeque::new();
            while !stop.load(Ordering::Relaxed) {
                recent.push_front(tcp(&from, to).unwrap());
                if recent.len() > 20 {
                    assert!(recent.pop_back().unwrap().echo(1).unwrap());
                }
                std::thread::sleep(Duration::from_micros(500));
            }
            assert!(recent.iter_mut().all(|connection| connection.echo(1).unwrap()));
        })
    });
    node.open().await;
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().unwrap();
    }
    wait_until_freed(old_flows);
}

/// Returns whether `port` is in the `FOREIGN_PORTS` map of the node's programs. That map is not pinned.
fn is_foreign(node: &Node, port: u16) -> bool {
    let flows = flows_id(node);
    let programs = aya::programs::loaded_programs().filter_map(|program| program.ok()?.map_ids().ok()?);
    let has_name =
        |id: &u32| MapInfo::from_id(*id).is_ok_and(|it| it.name_as_str() == Some(map::FOREIGN_PORTS));
    let newest = programs
        .filter(|maps| maps.contains(&flows))
        .flatten()
        .filter(has_name)
        .max()
        .unwrap();
    let bitmap: Array<_, u64> = Map::Array(MapData::from_id(newest).unwrap()).try_into().unwrap();
    let (index, bit) = map::port_bit(Be16::new(port));
    bitmap.get(&index, 0).unwrap() & bit != 0
}

#[tokio::test(flavor = "multi_thread")]
async fn port_bitmap_is_rebuilt_from_published_ports_and_flows() {
    const UNUSED: u16 = 9000;
    const IDLE: u16 = 9001;
    let mut world = World::with_service(1, 1).await;
    tcp_server(&world.task(1).netns, TARGET, "1");
    let _request = tcp(&world.client, (world.nodes[0].address, PUBLISHED)).unwrap();
    let outside = world
        .client
        .run(|| TcpListener::bind((CLIENT, TARGET)))
        .unwrap()
        .unwrap();
    let mut egress = world
        .task(1)
        .netns
        .run(|| TcpStream::connect((CLIENT, TARGET)))
        .unwrap()
        .unwrap();
    for number in [UNUSED, IDLE] {
        world
            .published
            .iter_mut()
            .for_each(|port| port.published = number.try_into().unwrap());
        world.apply().await;
    }
    let foreign = |node: &Node| [PUBLISHED, IDLE, UNUSED, 5432].map(|port| is_foreign(node, port));
    let node = &mut world.nodes[0];
    assert_eq!(foreign(node), [false, false, false, true]);
    node.dataplane = None;
    node.open().await;
    assert_eq!(foreign(node), [false, false, true, true]);
    // The remote end sends first, because a packet from the task would record the port again.
    outside.accept().unwrap().0.write_all(b"x").unwrap();
    egress.set_read_timeout(Some(TIMEOUT)).unwrap();
    egress.read_exact(&mut [0]).unwrap();
}
