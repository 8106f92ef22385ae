//! Tests that one task or client cannot evict or crowd out the entries of others.

use std::net::Ipv4Addr;

use aya::maps::RingBuf;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::allowance::{Allowance, AllowanceKey, FRAGMENTS_LEN, PINGS_LEN, Table};
use mesh_abi::balancing::{AFFINITY, Affinity, AffinityKey};
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::net::{Endpoint, Frontend};
use mesh_abi::{map, program};
use mesh_policy::Label;

use crate::family::{also_over_ipv6, client};
use crate::packet::{ACK, Packet, SYN, ping, pong, syn, tcp, udp};
use crate::rules::policy_of;
use crate::world::{
    ANN, ANN_IF, BLUE, BOB, BOB_IF, CID, CID_IF, OPENING_CAPACITY, PEER, REQUESTS_CAPACITY, RIA, UPLINK,
    World, ip, key, request_key,
};

const PUBLISHED: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";
const BYSTANDER: &str = "192.0.2.200:40000";
const GREEDY: &str = "192.0.2.66";

fn greedy(port: u32) -> String {
    format!("{GREEDY}:{}", port + 1024)
}

/// Returns the owners that the daemon would name for `table`.
pub fn limited(world: &mut World, table: Table) -> Vec<Owner> {
    let all = world.all::<AllowanceKey, Allowance>(map::ALLOWANCES).into_iter();
    all.filter(|(key, it)| key.table == table as u32 && it.limited_at != 0)
        .map(|(key, _)| key.owner)
        .collect()
}

fn published() -> World {
    let mut world = World::new();
    for protocol in [TCP, UDP] {
        world.publish(8080, 80, protocol, &[BOB]);
        world.publish(8081, 80, protocol, &[RIA]);
    }
    world
}

#[test]
fn client_flood_evicts_no_flow_of_other_clients() {
    for (flood, to) in [
        (syn as fn(&str, &str) -> Packet, PUBLISHED),
        (udp, PUBLISHED),
        (udp, "192.0.2.11:8081"),
    ] {
        let mut world = published();
        world.uplink(&syn(BYSTANDER, PUBLISHED)).redirected();
        world.uplink(&udp(BYSTANDER, PUBLISHED)).redirected();
        world.flood((0..4 * REQUESTS_CAPACITY).map(|port| (UPLINK, flood(&greedy(port), to))));
        world
            .task(BOB_IF, &udp(BOB_PORT, BYSTANDER))
            .leaves_by(UPLINK, udp(PUBLISHED, BYSTANDER));
        let answer = |from| tcp(from, BYSTANDER, SYN | ACK);
        world
            .task(BOB_IF, &answer(BOB_PORT))
            .leaves_by(UPLINK, answer(PUBLISHED));
        assert!(
            world.flows().0 > REQUESTS_CAPACITY as usize / 2,
            "one client should get most of the map"
        );
        assert_eq!(limited(&mut world, Table::Requests), [client(GREEDY)]);
        world.uplink(&syn(&greedy(60_000), PUBLISHED)).bytes_to(BOB_IF);
    }
}

#[test]
fn task_flood_evicts_no_flow_of_other_tasks() {
    let mut world = World::new();
    world.vip(&[ANN]);
    let (client, vip) = ("10.0.1.11:4000", "10.0.1.100:53");
    world.task(BOB_IF, &udp(client, vip)).bytes_to(ANN_IF);
    let ports = || 1..=OPENING_CAPACITY;
    world.flood(ports().map(|port| (ANN_IF, udp(&format!("10.0.1.10:{port}"), "10.0.1.20:80"))));
    for port in ports() {
        world.tunnel(BLUE, PEER, &udp(&format!("10.0.1.20:{port}"), "10.0.1.11:81"));
    }
    world
        .task(ANN_IF, &udp("10.0.1.10:53", client))
        .reaches_task(BOB_IF, udp(vip, client));
    let named = limited(&mut world, Table::Opening);
    assert!(
        named.len() == 2 && !named.contains(&Owner::task(BOB)),
        "{named:?}"
    );
}

#[test]
fn steady_client_over_allowance_loses_no_recent_flow() {
    let mut world = published();
    for second in 0..30_u32 {
        // Reused ports refresh entries in the oldest slots, so that new entries need other slots.
        let [new, reused] = [second, second.saturating_sub(9)].map(|second| second * 100);
        let ports = (reused..reused + 25).chain(new..new + 100);
        world.flood(ports.map(|port| (UPLINK, udp(&greedy(port), PUBLISHED))));
        world.age(1);
    }
    assert_eq!(limited(&mut world, Table::Requests), []);
}

#[test]
fn completed_handshakes_use_no_allowance() {
    let mut world = published();
    world.uplink(&udp(&greedy(0), PUBLISHED)).redirected();
    let handshake = |from: String| {
        let third = tcp(&from, PUBLISHED, ACK).seq(1001, 1001);
        [
            (UPLINK, syn(&from, PUBLISHED)),
            (BOB_IF, tcp(BOB_PORT, &from, SYN | ACK)),
            (UPLINK, third),
        ]
    };
    let bucket = AllowanceKey {
        owner: client(GREEDY),
        table: Table::Requests as u32,
    };
    let before: Allowance = world.get(map::ALLOWANCES, &bucket).unwrap();
    world.flood((0..REQUESTS_CAPACITY).map(greedy).flat_map(handshake));
    assert_eq!(world.get(map::ALLOWANCES, &bucket), Some(before));
}

#[test]
fn busy_client_keeps_its_active_udp_flows() {
    let mut world = published();
    let active = || (0..REQUESTS_CAPACITY / 8).map(greedy);
    let exchange = |from: String| [(UPLINK, udp(&from, PUBLISHED)), (BOB_IF, udp(BOB_PORT, &from))];
    world.flood(active().chain(active()).flat_map(exchange));
    world.flood((10_000..20_000).map(greedy).flat_map(exchange));
    for from in active() {
        assert!(
            world.flow(&request_key(&from, PUBLISHED, UDP)).is_some(),
            "{from}"
        );
        assert!(world.flow(&key(BLUE, BOB_PORT, &from, UDP)).is_some(), "{from}");
    }
}

#[test]
fn client_cannot_fill_map_slowly_with_refreshed_flows() {
    let mut world = published();
    // Each round adds as many flows as the allowance permits, and refreshes the flows of the first round.
    let step = REQUESTS_CAPACITY / 8;
    for round in 0..8 {
        let ports = (0..step).chain(round * step..(round + 1) * step);
        world.flood(ports.map(|port| (UPLINK, udp(&greedy(port), "192.0.2.11:8081"))));
        world.age(15);
    }
    assert!(
        world.flows().0 <= REQUESTS_CAPACITY as usize * 3 / 4,
        "{:?}",
        world.flows()
    );
}

#[test]
fn fragment_flood_loses_no_packet_of_other_tasks() {
    let mut world = World::new();
    let [first, last] = udp("10.0.1.10:4000", BOB_PORT).payload(&[0; 100]).fragments(64);
    world.frame(program::TASK_EGRESS, ANN_IF, &first).bytes_to(BOB_IF);
    let head = |id| Packet {
        id,
        fragment: 0x2000,
        ..udp("10.0.1.11:1", "10.0.1.10:1")
    };
    world.flood((0..4 * FRAGMENTS_LEN).map(|id| (CID_IF, head(id.try_into().unwrap()))));
    world.frame(program::TASK_EGRESS, ANN_IF, &last).bytes_to(BOB_IF);
    assert_eq!(limited(&mut world, Table::Fragments), [Owner::task(CID)]);
}

#[test]
fn early_fragment_flood_leaves_queue_space_for_others() {
    let mut world = World::new();
    let drain = |world: &mut World| {
        let mut ring: RingBuf<_> = world.map(map::EARLY_FRAGMENTS);
        std::iter::from_fn(|| ring.next().map(|record| record.len())).last()
    };
    let tail = |from, bytes: &[u8]| Packet {
        fragment: 100,
        ..udp(from, "10.0.1.20:1").payload(bytes)
    };
    drain(&mut world);
    world.flood((0..1000).map(|_| (BOB_IF, tail("10.0.1.11:1", &[0; 1000]))));
    world.flood([(ANN_IF, tail("10.0.1.10:1", &[]))].into_iter());
    assert!(
        drain(&mut world).unwrap() < 1000,
        "the last record should be the small fragment"
    );
    assert_eq!(limited(&mut world, Table::EarlyFragments), [Owner::task(BOB)]);
}

#[test]
fn ping_sweep_denies_no_reply_to_other_tasks() {
    let mut world = World::new();
    world.guard(BOB, &policy_of(1, "db", &[(Label::Allow, "app")]));
    world.set_service(ANN, "scanner", 2);
    world
        .task(BOB_IF, &ping("10.0.1.11", "10.0.1.10"))
        .bytes_to(ANN_IF);
    let targets = (100..100 + 4 * PINGS_LEN).map(|id| (id, Ipv4Addr::from_bits(0x0a00_0200 + id)));
    for (id, address) in targets.clone() {
        world.endpoint(Endpoint {
            id,
            vni: BLUE,
            address: address.into(),
            node: ip(PEER),
            ..Endpoint::default()
        });
    }
    world.flood(targets.map(|(_, address)| (ANN_IF, ping("10.0.1.10", &address.to_string()))));
    world
        .task(ANN_IF, &pong("10.0.1.10", "10.0.1.11"))
        .bytes_to(BOB_IF);
    assert_eq!(limited(&mut world, Table::Pings), [Owner::task(ANN)]);
}

#[test]
fn ack_flood_leaves_backend_searches_to_other_clients() {
    let mut world = crate::owners::world(0);
    world.publish(8081, 80, TCP, &[BOB, RIA]);
    world.change_ports(|port| Frontend {
        count: 1,
        owners: 1,
        ..port
    });
    let segments = |to| (0..40_000).map(move |port| (UPLINK, tcp(&greedy(port), to, ACK)));
    world.flood(segments(PUBLISHED).chain(segments("192.0.2.11:8081")));
    let [.., vni, node] = world.uplink(&tcp(BYSTANDER, PUBLISHED, ACK)).redirected();
    assert_eq!((vni, node), (INGRESS_VNI, ip(PEER).get()));
    assert_eq!(limited(&mut world, Table::Searches), [client(GREEDY)]);
}

/// Session affinity needs no allowance, because its key has no port.
#[test]
fn client_has_one_affinity_entry_for_each_frontend() {
    let mut world = published();
    world.change_ports(|port| Frontend {
        flags: port.flags | AFFINITY,
        ..port
    });
    world.uplink(&syn(BYSTANDER, PUBLISHED)).redirected();
    world.flood((0..20_000).map(|port| (UPLINK, syn(&greedy(port), PUBLISHED))));
    assert_eq!(world.all::<AffinityKey, Affinity>(map::AFFINITIES).len(), 2);
}

also_over_ipv6![
    client_flood_evicts_no_flow_of_other_clients,
    steady_client_over_allowance_loses_no_recent_flow,
    completed_handshakes_use_no_allowance,
    busy_client_keeps_its_active_udp_flows,
    client_cannot_fill_map_slowly_with_refreshed_flows,
    ack_flood_leaves_backend_searches_to_other_clients,
    client_has_one_affinity_entry_for_each_frontend,
];
