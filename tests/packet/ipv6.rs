//! Tests of IPv6 that have no counterpart in IPv4. `family.rs` runs the other tests for both versions.

use std::collections::HashMap;
use std::net::Ipv6Addr;

use mesh_abi::addressing::{INGRESS_VNI, request_mac};
use mesh_abi::allowance::Table;
use mesh_abi::conntrack::{TCP, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::net::{BLOCK_METADATA, EGRESS, Endpoint, Frontend, HAS_IPV6, NodeConfig, TRANSLATED};
use mesh_abi::{map, program};
use mesh_policy::{Label, parse};

use crate::allowances::limited;
use crate::family::{address, client, select_ipv6, settings, short};
use crate::packet::{ACK, Body, Packet, RST, SYN, error, raw, syn, tcp, udp};
use crate::rules::policy_of;
use crate::world::{BLUE, BOB, BOB_IF, CLIENT, NODE, PEER, REQUESTS_CAPACITY, UPLINK, World};

const FROM: &str = "192.0.2.200:40000";
const PUBLISHED: &str = "192.0.2.11:8080";
const BOB_PORT: &str = "10.0.1.11:80";
const FAR: &str = "9.9.9.9:443";

fn dual_stack() -> World {
    select_ipv6(true);
    let mut world = World::new();
    world.enable_egress();
    for protocol in [TCP, UDP] {
        world.publish(8080, 80, protocol, &[BOB]);
    }
    world
}

/// Gives `BOB` and its published ports a policy with exactly these `rules`.
fn restrict(world: &mut World, label: Label, rules: &str) {
    let mut policy = policy_of(1, "db", &[(label, "none")]);
    policy.lists[0].rules = parse(label, rules, "").unwrap().into();
    world.guard(BOB, &policy);
    world.change_ports(|port| Frontend { policy: 1, ..port });
}

fn from(packet: Packet, src: &str) -> Packet {
    let dst = packet.ipv6.unwrap()[1].to_string();
    packet.between(src, &dst)
}

fn to(packet: Packet, dst: &str) -> Packet {
    let src = packet.ipv6.unwrap()[0].to_string();
    packet.between(&src, dst)
}

fn leaves(world: &mut World, packet: &Packet) -> bool {
    let has_left = world.task(BOB_IF, packet).output.cb[..2] == [3, UPLINK];
    assert_eq!(world.new_drops().is_empty(), has_left);
    has_left
}

#[test]
fn nothing_is_published_while_ipv6_is_off() {
    let mut world = dual_stack();
    let config: NodeConfig = world
        .map::<aya::maps::Array<_, _>>(map::CONFIG)
        .get(&0, 0)
        .unwrap();
    world.set_config(NodeConfig {
        ipv6: mesh_abi::ipv6::Settings::default(),
        ..config
    });
    world.uplink(&syn(FROM, PUBLISHED)).passed();
    world.task(BOB_IF, &syn(BOB_PORT, FAR)).dropped(DropReason::Ipv6);
    world
        .tunnel(
            INGRESS_VNI,
            PEER,
            &syn(FROM, "192.0.2.12:8080").dmac(request_mac(BOB)),
        )
        .dropped(DropReason::Ipv6);
}

#[test]
fn loopback_port_is_closed_to_ipv6() {
    let mut world = dual_stack();
    world.change_ports(|port| Frontend {
        flags: mesh_abi::balancing::LOOPBACK_ONLY,
        ..port
    });
    world.uplink(&syn(FROM, PUBLISHED)).passed();
    for packet in [
        syn("192.0.2.11:1", PUBLISHED),
        syn("169.254.53.55:1", PUBLISHED),
        syn("127.0.0.1:1", "127.0.0.1:8080"),
    ] {
        world
            .frame(program::LOOPBACK_INGRESS, 1, &packet.bytes())
            .passed();
    }
    // This address has the short form of the clients on 127.0.0.1.
    let forged = Ipv6Addr::from(settings().task_address(mesh_abi::addressing::LOOPBACK_CLIENT)).to_string();
    let request = from(syn(FROM, "192.0.2.12:8080"), &forged).dmac(request_mac(BOB));
    assert_ne!(
        world.tunnel(INGRESS_VNI, PEER, &request).output.cb[..2],
        [2, BOB_IF]
    );
}

#[test]
fn rule_for_one_ip_version_permits_nothing_in_the_other() {
    for (rules, allowed) in [
        ("0.0.0.0/0", [true, false]),
        ("::/0", [false, true]),
        ("0.0.0.0/0, 2001:db8::/32", [true; 2]),
    ] {
        let mut world = dual_stack();
        restrict(&mut world, Label::Egress, rules);
        crate::policy::resolve(&mut world, "a.example.org", "9.9.9.9");
        assert_eq!(
            [syn(BOB_PORT, FAR).ipv4(), syn(BOB_PORT, FAR)].map(|it| leaves(&mut world, &it)),
            allowed,
            "{rules}"
        );
        restrict(&mut world, Label::Clients, rules);
        let requests = [syn(FROM, PUBLISHED).ipv4(), syn(FROM, PUBLISHED)];
        assert_eq!(
            requests.map(|it| world.uplink(&it).output.cb[..2] == [2, BOB_IF]),
            allowed,
            "{rules}"
        );
    }
}

#[test]
fn rules_compare_all_bits_of_an_address() {
    let mut world = dual_stack();
    restrict(&mut world, Label::Clients, "[2001:db8::6/127]:80");
    for (source, allowed) in [
        ("2001:db8::5", false),
        ("2001:db8::7", true),
        ("2001:db8:0:0:1::7", false),
    ] {
        assert_eq!(
            world.uplink(&from(syn(FROM, PUBLISHED), source)).output.cb[..2] == [2, BOB_IF],
            allowed,
            "{source}"
        );
    }
}

#[test]
fn internet_and_metadata_rules_judge_the_embedded_address() {
    let mut world = dual_stack();
    let reaches = |world: &mut World, far| leaves(world, &to(syn(BOB_PORT, FAR), far));
    let private = [
        "64:ff9b::10.0.0.1",
        "64:ff9b::169.254.169.254",
        "fd00:ec2::254",
        "fd20:ce::254",
    ];
    assert_eq!(private.map(|far| reaches(&mut world, far)), [true; 4]);
    world.configure(BLOCK_METADATA);
    assert_eq!(
        private.map(|far| reaches(&mut world, far)),
        [true, false, false, false]
    );
    assert_eq!(
        ["fd00:42::12", "64:ff9b:1::169.254.169.254"].map(|far| reaches(&mut world, far)),
        [true, false]
    );
    world.configure(0);
    restrict(&mut world, Label::Egress, "internet");
    assert_eq!(private.map(|far| reaches(&mut world, far)), [false; 4]);
    assert_eq!(
        ["2620:fe::9", "64:ff9b::9.9.9.9", "::ffff:9.9.9.9"].map(|far| reaches(&mut world, far)),
        [true, true, false]
    );
}

#[test]
fn tasks_cannot_reach_each_other_or_forge_a_source() {
    let mut world = dual_stack();
    restrict(&mut world, Label::Allow, "none");
    for own in ["169.254.53.55:14000", "192.0.2.11:14000"] {
        let request = syn(own, "192.0.2.12:8080").dmac(request_mac(BOB));
        world.tunnel(INGRESS_VNI, PEER, &request);
        assert_eq!(world.new_drops(), [DropReason::PolicyAllow], "{own}");
    }
    let ann = address("10.0.1.10").to_string();
    for packet in [
        to(syn(BOB_PORT, FAR), &ann),
        to(udp(BOB_PORT, FAR), &address("10.0.1.20").to_string()),
    ] {
        assert_eq!(world.task(BOB_IF, &packet).output.cb[..2], [2, BOB_IF]);
        assert_eq!(world.new_drops(), [DropReason::NoRoute]);
    }
    for source in [&ann, "2001:db8::1", "fe80::1", "::ffff:10.0.1.11"] {
        world
            .task(BOB_IF, &from(syn(BOB_PORT, FAR), source))
            .dropped(DropReason::SpoofedAddress);
    }
    for source in [&ann, "fe80::1", "::ffff:192.0.2.200", "::1", "ff02::1"] {
        world
            .uplink(&from(syn(FROM, PUBLISHED), source))
            .dropped(DropReason::Martian);
    }
    let inside = syn("10.0.1.20:1", BOB_PORT).between(
        &address("10.0.1.20").to_string(),
        &address("10.0.1.11").to_string(),
    );
    world.tunnel(BLUE, PEER, &inside).dropped(DropReason::Ipv6);
}

#[test]
fn ipv4_packet_cannot_join_ipv6_flow_by_its_handles() {
    let mut world = dual_stack();
    world.uplink(&udp(FROM, PUBLISHED)).bytes_to(BOB_IF);
    let [handle, node] = [CLIENT, NODE].map(|it| std::net::Ipv4Addr::from(short(it)));
    world
        .uplink(&udp(&format!("{handle}:40000"), &format!("{node}:8080")).ipv4())
        .passed();
    world
        .uplink(&udp(&format!("{handle}:40000"), PUBLISHED).ipv4())
        .passed();
    world
        .task(BOB_IF, &udp(BOB_PORT, &format!("{handle}:40000")).ipv4())
        .dropped(DropReason::Martian);
}

/// Returns two client addresses with the same handle.
fn colliding_addresses() -> [String; 2] {
    let (mut seen, settings) = (HashMap::new(), settings());
    let mut all = (1_u128..)
        .map(|it| Ipv6Addr::from_bits(0x2001_0db8 << 96 | (it * 0x9e37_79b9_7f4a_7c15) & ((1 << 96) - 1)));
    let pair = all.find_map(|it| Some([seen.insert(settings.short_form(it.into()), it)?, it]));
    pair.unwrap().map(|it| it.to_string())
}

#[test]
fn colliding_address_neither_joins_nor_disturbs_a_flow() {
    let mut world = dual_stack();
    let [first, second] = colliding_addresses();
    world.uplink(&from(udp(FROM, PUBLISHED), &first)).bytes_to(BOB_IF);
    world
        .uplink(&from(udp(FROM, PUBLISHED), &second))
        .dropped(DropReason::HandleCollision);
    world
        .task(BOB_IF, &to(udp(BOB_PORT, FROM), &second))
        .dropped(DropReason::HandleCollision);
    world
        .task(BOB_IF, &to(udp(BOB_PORT, FROM), &first))
        .leaves_by(UPLINK, to(udp(PUBLISHED, FROM), &first));
    world
        .uplink(&from(udp("192.0.2.200:40001", PUBLISHED), &second))
        .bytes_to(BOB_IF);

    let sent = world.task(BOB_IF, &to(udp(BOB_PORT, FAR), &first)).output.bytes;
    let reply = udp(
        FAR,
        &format!("{NODE}:{}", u16::from_be_bytes([sent[54], sent[55]])),
    );
    world.uplink(&from(reply.clone(), &second)).passed();
    world.uplink(&from(reply, &first)).bytes_to(BOB_IF);
}

#[test]
fn address_with_handle_of_node_does_not_get_its_rules() {
    let mut world = dual_stack();
    let twin = "2001:db8:909:909::24c:3fcf";
    assert_eq!(
        settings().short_form(twin.parse().unwrap()),
        std::net::Ipv4Addr::from(short(NODE))
    );
    restrict(&mut world, Label::Egress, &address(NODE).to_string());
    assert!(!leaves(&mut world, &to(udp(BOB_PORT, FAR), twin)));
}

#[test]
fn error_cannot_carry_data_to_colliding_address() {
    let mut world = dual_stack();
    let [first, second] = colliding_addresses();
    assert!(leaves(&mut world, &to(udp(BOB_PORT, FAR), &first)));
    let unreachable = error("10.0.1.11", "9.9.9.9", 3, 3, 0, &from(udp(FAR, BOB_PORT), &first));
    assert!(leaves(&mut world, &to(unreachable.clone(), &first)));
    assert!(!leaves(&mut world, &to(unreachable, &second)));
}

#[test]
fn error_from_invalid_address_reaches_no_task() {
    let mut world = dual_stack();
    world.uplink(&udp(FROM, PUBLISHED)).bytes_to(BOB_IF);
    for (source, is_delivered) in [
        ("fe80::1", true),
        ("::1", false),
        (&*address("10.0.1.10").to_string(), false),
    ] {
        let unreachable = from(error(CLIENT, NODE, 3, 3, 0, &udp(PUBLISHED, FROM)), source);
        assert_eq!(
            world.uplink(&unreachable).output.cb[..2] == [2, BOB_IF],
            is_delivered,
            "{source}"
        );
    }
}

#[test]
fn flood_from_one_prefix_counts_as_one_client() {
    let mut world = dual_stack();
    world.uplink(&udp(FROM, PUBLISHED)).bytes_to(BOB_IF);
    let greedy = |host: u32| from(udp(FROM, PUBLISHED), &format!("2001:db8:c000:242::{host:x}"));
    world.flood((0..4 * REQUESTS_CAPACITY).map(|host| (UPLINK, greedy(host))));
    world
        .task(BOB_IF, &udp(BOB_PORT, FROM))
        .leaves_by(UPLINK, udp(PUBLISHED, FROM));
    assert_eq!(limited(&mut world, Table::Requests), [client("192.0.2.66")]);
}

/// Inserts an empty extension header of type `kind` after the fixed header.
fn with_extension(mut frame: Vec<u8>, kind: u8) -> Vec<u8> {
    let next = std::mem::replace(&mut frame[20], kind);
    frame[19] += 8;
    frame.splice(54..54, [next, 0, 0, 0, 0, 0, 0, 0]);
    frame
}

#[test]
fn extension_headers_and_malformed_packets_bypass_no_rule() {
    let mut world = dual_stack();
    let damaged = |packet: Packet| {
        let frame = packet.bytes();
        let mut all =
            Vec::from([0, 43, 44, 50, 51, 59, 60, 135].map(|kind| with_extension(frame.clone(), kind)));
        all.extend([0, 44, 60].map(|kind| with_extension(with_extension(frame.clone(), kind), 44)));
        all.extend((54..frame.len()).map(|length| frame[..length].to_vec()));
        for (at, value) in [(14, 0x40), (18, 1), (19, 0), (19, 4), (20, 1), (20, 4), (20, 41)] {
            all.push([&frame[..at], &[value], &frame[at + 1..]].concat());
        }
        // The first fragment is too short for its transport header.
        all.extend(packet.fragments(8));
        all
    };
    restrict(&mut world, Label::Clients, "none");
    for frame in [syn, udp]
        .into_iter()
        .flat_map(|packet| damaged(packet(FROM, PUBLISHED)))
    {
        assert_ne!(
            world.frame(program::UPLINK_INGRESS, UPLINK, &frame).output.result,
            7,
            "{frame:02x?}"
        );
    }
    restrict(&mut world, Label::Egress, "none");
    for frame in [syn, udp]
        .into_iter()
        .flat_map(|packet| damaged(packet(BOB_PORT, FAR)))
    {
        let output = world.frame(program::TASK_EGRESS, BOB_IF, &frame).output;
        assert!(
            output.result == 2 || output.cb[..2] == [2, BOB_IF],
            "{frame:02x?}"
        );
    }
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn control_traffic_of_the_host_passes() {
    let mut world = dual_stack();
    let icmp = |kind| Packet {
        body: Body::Icmp {
            kind,
            code: 0,
            rest: [0; 4],
            payload: vec![0; 24],
        },
        ..raw(CLIENT, NODE, 0)
    };
    for kind in 130..=137 {
        world.uplink(&icmp(kind)).passed();
        world
            .frame(
                program::UPLINK_INGRESS,
                UPLINK,
                &with_extension(icmp(kind).between("fe80::1", "ff02::1").bytes(), 0),
            )
            .passed();
    }
    world.publish(546, 80, UDP, &[BOB]);
    world
        .uplink(&udp("192.0.2.1:547", "192.0.2.11:546").between("fe80::1", "fe80::2"))
        .passed();
}

fn change_bob(world: &mut World, flags: u32) {
    let bob: Endpoint = world.get(map::ENDPOINTS_BY_ID, &BOB).unwrap();
    world.endpoint(Endpoint {
        flags: bob.flags & !HAS_IPV6 | flags,
        ..bob
    });
    world.interface(BOB_IF, BLUE, "10.0.1.11", "0.0.0.0", EGRESS | flags);
}

#[test]
fn client_of_task_without_ipv6_is_refused_at_once() {
    let mut world = dual_stack();
    change_bob(&mut world, 0);
    let reset = tcp(PUBLISHED, FROM, RST | ACK)
        .no_payload()
        .seq(0, 1001)
        .generated();
    world
        .uplink(&syn(FROM, PUBLISHED))
        .rejected_to_uplink(DropReason::NoIpv6, reset);
}

#[test]
fn translated_task_exchanges_ipv4_with_ipv6_client() {
    let mut world = dual_stack();
    change_bob(&mut world, TRANSLATED);
    let handle = std::net::Ipv4Addr::from(short(CLIENT)).to_string();
    let seen = format!("{handle}:40000");
    let narrow = |packet: Packet| Packet {
        id: 0,
        ..packet.ipv4()
    };
    world
        .uplink(&syn(FROM, PUBLISHED))
        .reaches_task(BOB_IF, narrow(syn(&seen, BOB_PORT)));
    world
        .task(BOB_IF, &tcp(BOB_PORT, &seen, SYN | ACK).ipv4())
        .leaves_by(UPLINK, tcp(PUBLISHED, FROM, SYN | ACK));

    let large = |from: &str, to: &str| udp(from, to).payload(&[7; 2000]);
    let translated = large(&seen, BOB_PORT).ipv4().fragments(1200);
    for (frame, expected) in large(FROM, PUBLISHED).fragments(1200).iter().zip(translated) {
        world
            .frame(program::UPLINK_INGRESS, UPLINK, frame)
            .reaches_task(BOB_IF, expected);
    }
    for (frame, expected) in large(BOB_PORT, &seen)
        .ipv4()
        .fragments(1200)
        .iter()
        .zip(large(PUBLISHED, FROM).fragments(1200))
    {
        world
            .frame(program::TASK_EGRESS, BOB_IF, frame)
            .leaves_by(UPLINK, expected);
    }

    let too_big = world
        .uplink(&error(CLIENT, NODE, 3, 4, 1280, &tcp(PUBLISHED, FROM, ACK)))
        .bytes_to(BOB_IF);
    assert_eq!(
        (&too_big[34..36], &too_big[40..42]),
        (&[3, 4][..], &1252_u16.to_be_bytes()[..])
    );
    assert_eq!(too_big[54..66], tcp(BOB_PORT, &seen, ACK).ipv4().bytes()[26..38]);
    world
        .task(BOB_IF, &udp(BOB_PORT, &format!("{handle}:40001")).ipv4())
        .dropped(DropReason::Martian);
    world
        .uplink(&syn(FROM, PUBLISHED).ipv4())
        .reaches_task(BOB_IF, syn(FROM, BOB_PORT).ipv4());
}
