//! Tests for flows whose addresses and ports collide after NAT, and for the behaviour when BPF maps are full.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::conntrack::{Direction, FIN_FORWARD, FIN_REVERSE, Flow, FlowKey, Kind, State};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::program::TASK_EGRESS;
use mesh_abi::{Be16, map};

use crate::packet::{ACK, FIN, RST, SYN, clamped, mac, syn, tcp, udp};
use crate::run::{Context, test_run};
use crate::world::{
    ANN_IF, At, BLUE, BOB, BOB_IF, FLOWS_CAPACITY, NODE, PEER, PEER2, RECEIVER, RIA, UPLINK, World, ip, key,
    tuple, with_task_mac,
};

const TCP: u8 = 6;
const ANN_PORT: &str = "10.0.1.10:40000";
const VIP_PORT: &str = "10.0.1.100:80";
const BOB_PORT: &str = "10.0.1.11:80";
const CLIENT: &str = "192.0.2.200:40000";

/// Returns the TCP or UDP source port of a frame.
fn source_port(bytes: &[u8]) -> u16 {
    u16::from_be_bytes([bytes[34], bytes[35]])
}

#[test]
fn direct_connection_gets_new_source_port_if_it_collides_with_vip_flow() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let direct = world.task(ANN_IF, &syn(ANN_PORT, BOB_PORT)).bytes_to(BOB_IF);
    let port = source_port(&direct);
    assert!(port >= 61_000, "remapped to {port}");
    let remapped = format!("10.0.1.10:{port}");
    assert_eq!(
        direct,
        with_task_mac(BOB_IF, syn(&remapped, BOB_PORT).bytes(), RECEIVER)
    );
    world.counted(Path::Remapped, 1);
    // The client has two connections to the backend: one through the VIP and one direct. Each reply must appear to come
    // from the address that the client connected to.
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    let reply = tcp(BOB_PORT, &remapped, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(BOB_PORT, ANN_PORT, SYN | ACK));
}

#[test]
fn source_port_is_remapped_if_vip_connection_collides_with_direct_connection() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, BOB_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let through = world.task(ANN_IF, &syn(ANN_PORT, VIP_PORT)).bytes_to(BOB_IF);
    let remapped = format!("10.0.1.10:{}", source_port(&through));
    assert_ne!(remapped, ANN_PORT);
    assert_eq!(
        through,
        with_task_mac(BOB_IF, syn(&remapped, BOB_PORT).bytes(), RECEIVER)
    );
    let reply = tcp(BOB_PORT, &remapped, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(BOB_PORT, ANN_PORT, SYN | ACK));
}

#[test]
fn colliding_udp_flows_get_distinct_source_ports() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, BOB_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let through = world.task(ANN_IF, &udp(ANN_PORT, VIP_PORT)).bytes_to(BOB_IF);
    assert_ne!(source_port(&through), 40_000);
    world
        .task(BOB_IF, &udp(BOB_PORT, ANN_PORT))
        .reaches_task(ANN_IF, udp(BOB_PORT, ANN_PORT));
}

#[test]
fn direct_connection_is_not_translated_after_vip_connection_was_reset() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, RST))
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, RST));
    world
        .task(ANN_IF, &syn(ANN_PORT, BOB_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(BOB_PORT, ANN_PORT, SYN | ACK));
    assert!(
        world
            .get::<FlowKey, Flow>(map::FLOWS_OPENING, &key(BLUE, ANN_PORT, VIP_PORT, TCP))
            .is_none()
    );
}

#[test]
fn source_port_of_closed_connection_is_not_reused_during_time_wait() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, SYN | ACK))
        .bytes_to(ANN_IF);
    world
        .task(ANN_IF, &tcp(ANN_PORT, VIP_PORT, FIN | ACK))
        .bytes_to(BOB_IF);
    world
        .task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, FIN | ACK))
        .bytes_to(ANN_IF);
    // Connect directly to the backend from the same source port. The backend's old socket is still in TIME-WAIT and
    // would treat this SYN as a duplicate. The dataplane must therefore change the source port of the new connection.
    let direct = world.task(ANN_IF, &syn(ANN_PORT, BOB_PORT)).bytes_to(BOB_IF);
    assert_ne!(source_port(&direct), 40_000);
    world.counted(Path::Remapped, 1);
    world.task(ANN_IF, &tcp(ANN_PORT, BOB_PORT, RST)).bytes_to(BOB_IF);
    world.age(121);
    world
        .task(ANN_IF, &syn(ANN_PORT, BOB_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
}

#[test]
fn expired_vip_flow_does_not_affect_direct_flow_to_same_backend() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world.age(31);
    world
        .task(ANN_IF, &udp(ANN_PORT, BOB_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &udp(BOB_PORT, ANN_PORT))
        .reaches_task(ANN_IF, udp(BOB_PORT, ANN_PORT));
}

#[test]
fn source_port_is_rewritten_if_client_connects_through_two_nodes_from_same_port() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    let first = syn(CLIENT, "192.0.2.12:8080").dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &first)
        .reaches_task(BOB_IF, clamped(CLIENT, BOB_PORT));
    let second = syn(CLIENT, "192.0.2.11:8080");
    let bytes = world.uplink(&second).bytes_to(BOB_IF);
    let remapped = format!("192.0.2.200:{}", source_port(&bytes));
    assert_eq!(
        bytes,
        with_task_mac(BOB_IF, syn(&remapped, BOB_PORT).bytes(), RECEIVER)
    );
    // The client has two connections to the backend. They use the same source port but enter the cluster at different
    // nodes. Each reply must return through the node that received the request.
    world
        .task(BOB_IF, &tcp(BOB_PORT, &remapped, ACK))
        .leaves_by(UPLINK, tcp("192.0.2.11:8080", CLIENT, ACK));
    let reply = tcp("192.0.2.12:8080", CLIENT, ACK)
        .smac(mac(NODE.parse().unwrap()))
        .dmac(reply_mac(ip(PEER)));
    world
        .task(BOB_IF, &tcp(BOB_PORT, CLIENT, ACK))
        .enters_tunnel(INGRESS_VNI, PEER, reply);
    // Check that later packets are translated in the same way as the SYNs. The first connection keeps the client's
    // source port, and the second keeps the port that NAT assigned to it.
    let next = tcp(CLIENT, "192.0.2.12:8080", ACK).dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &next)
        .reaches_task(BOB_IF, tcp(CLIENT, BOB_PORT, ACK));
    let next = tcp(CLIENT, "192.0.2.11:8080", ACK);
    world
        .uplink(&next)
        .reaches_task(BOB_IF, tcp(&remapped, BOB_PORT, ACK));
}

#[test]
fn requests_that_arrive_through_different_nodes_have_separate_flows() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[BOB]);
    for (node, address) in [(PEER, "192.0.2.12:8080"), (PEER2, "192.0.2.13:8080")] {
        let sent = syn(CLIENT, address).dmac(request_mac(BOB));
        world.tunnel(INGRESS_VNI, node, &sent).bytes_to(BOB_IF);
    }
    assert_eq!(world.flows(), (4, 0));
}

#[test]
fn connection_works_when_map_of_established_flows_is_full() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    let mut other = tuple("10.0.1.99:80", "10.0.1.98:0");
    // Fill the map of established flows except for one entry. The connection needs two entries, one per direction.
    for number in 1..FLOWS_CAPACITY {
        let [high, low] = [number >> 16, number & 0xffff].map(|part| u16::try_from(part).unwrap());
        (other.sport, other.dport) = (Be16::new(high), Be16::new(low));
        world.put(map::FLOWS, FlowKey::new(BLUE, other, TCP), Flow::default());
    }
    let next = tcp(ANN_PORT, VIP_PORT, ACK);
    for _ in 0..2 {
        world
            .task(ANN_IF, &next)
            .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
        let reply = tcp(BOB_PORT, ANN_PORT, ACK);
        world
            .task(BOB_IF, &reply)
            .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, ACK));
    }
    assert_eq!(world.flows(), (2, FLOWS_CAPACITY as usize - 1));
}

#[test]
fn flow_records_are_counted_as_lost_when_ring_buffer_is_full() {
    let mut world = World::new();
    world.vip(&[BOB]);
    // Compute how many flow records fit in their part of the ring buffer. Each takes 128 bytes including its header.
    let capacity = mesh_abi::record::FLOW_BACKLOG_MAX / 128;
    for flow in 0..capacity + 10 {
        let from = format!("10.0.1.10:{}", 1_000 + flow);
        world
            .task(ANN_IF, &udp(&from, VIP_PORT))
            .reaches_task(BOB_IF, udp(&from, BOB_PORT));
    }
    let lost = capacity + 10 - u64::try_from(world.records().len()).unwrap();
    assert!((10..20).contains(&lost), "{lost} lost");
    world.counted(Path::RecordLost, lost);
}

/// Inserts conntrack entries that occupy every source port for connections from the client task `ANN` to the backend
/// task `BOB`. The entries get the given `state` and `flags`.
fn take_every_port(world: &mut World, state: State, flags: u8) {
    let mut taken = tuple(BOB_PORT, ANN_PORT);
    let other = Flow {
        rewrite: tuple("10.0.1.99:80", ANN_PORT),
        partner_vni: BLUE,
        state: state as u8,
        direction: Direction::Reverse as u8,
        kind: Kind::Vip as u8,
        flags,
        seen: u64::MAX,
        ..Flow::default()
    };
    for port in 1024..=u16::MAX {
        taken.dport = Be16::new(port);
        world.put(map::FLOWS, FlowKey::new(BLUE, taken, TCP), other);
    }
}

#[test]
fn syn_is_dropped_when_source_ports_run_out() {
    let mut world = World::new();
    world.vip(&[BOB]);
    take_every_port(&mut world, State::Established, 0);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .dropped(DropReason::NoSourcePort);
}

#[test]
fn closed_connections_do_not_exhaust_source_ports() {
    let mut world = World::new();
    world.vip(&[BOB]);
    take_every_port(&mut world, State::Closing, FIN_FORWARD | FIN_REVERSE);
    let bytes = world.task(ANN_IF, &syn(ANN_PORT, VIP_PORT)).bytes_to(BOB_IF);
    let reply = tcp(BOB_PORT, &format!("10.0.1.10:{}", source_port(&bytes)), SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
}

#[test]
fn colliding_source_port_is_rewritten_to_same_port_each_time() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world.task(ANN_IF, &syn(ANN_PORT, BOB_PORT)).bytes_to(BOB_IF);
    let ports = [(); 3].map(|()| {
        let port = source_port(&world.task(ANN_IF, &syn(ANN_PORT, VIP_PORT)).bytes_to(BOB_IF));
        world
            .task(BOB_IF, &tcp(BOB_PORT, &format!("10.0.1.10:{port}"), RST))
            .bytes_to(ANN_IF);
        port
    });
    assert_eq!(ports, [ports[0]; 3]);
}

#[test]
fn retried_syn_reaches_same_backend_if_first_syn_hit_socket_in_time_wait() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world.task(ANN_IF, &syn(ANN_PORT, VIP_PORT)).bytes_to(BOB_IF);
    world.vip(&[RIA]);
    world.task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, ACK)).bytes_to(ANN_IF);
    world.task(ANN_IF, &tcp(ANN_PORT, VIP_PORT, RST)).bytes_to(BOB_IF);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    // Check that a closed flow is load-balanced again. The client answers the backend's SYN-ACK with an RST, which
    // closes the flow. The client's next SYN must then go to the VIP's new backend.
    world
        .task(BOB_IF, &tcp(BOB_PORT, ANN_PORT, SYN | ACK))
        .bytes_to(ANN_IF);
    world.task(ANN_IF, &tcp(ANN_PORT, VIP_PORT, RST)).bytes_to(BOB_IF);
    assert_eq!(
        world.task(ANN_IF, &syn(ANN_PORT, VIP_PORT)).destination(),
        [10, 0, 1, 20]
    );
}

#[test]
fn no_packet_is_dropped_when_two_threads_establish_one_flow() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let clients: Vec<_> = (0..30_000)
        .map(|flow| format!("10.0.1.10:{}", 2_000 + flow))
        .collect();
    // Two threads send the same packets. To provoke a race, the threads wait for each other before each packet. That
    // wait is slow on a busy machine, so they stop waiting once `deadline` has passed. One CPU cannot race.
    let can_race = std::thread::available_parallelism().unwrap().get() > 1;
    let deadline = Instant::now() + Duration::from_secs(if can_race { 10 } else { 0 });
    for clients in clients.chunks(3_000) {
        let opening = |from: &String| {
            [
                (ANN_IF, syn(from, VIP_PORT)),
                (BOB_IF, tcp(BOB_PORT, from, SYN | ACK)),
            ]
        };
        world.flood(clients.iter().flat_map(opening));
        let (loaded, turns) = (&*world.loaded, AtomicUsize::new(0));
        let send = || {
            for (flow, from) in clients.iter().enumerate() {
                let (.., frame) = At::Task(ANN_IF).frame(&tcp(from, VIP_PORT, ACK).seq(1001, 1001));
                turns.fetch_add(1, Ordering::Relaxed);
                while turns.load(Ordering::Relaxed) < 2 * (flow + 1) && Instant::now() < deadline {
                    std::hint::spin_loop();
                }
                let context = Context {
                    ifindex: ANN_IF,
                    ..Context::default()
                };
                test_run(loaded.program(TASK_EGRESS), context, &frame).unwrap();
            }
        };
        std::thread::scope(|scope| drop([(); 2].map(|()| scope.spawn(|| loaded.netns.run(send).unwrap()))));
        assert_eq!(world.new_drops(), []);
    }
}
