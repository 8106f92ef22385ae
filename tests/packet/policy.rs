//! Tests network policy on single packets. Tries to bypass the rules.

mod model;

use std::net::Ipv6Addr;

use mesh_abi::addressing::{INGRESS_VNI, request_mac, task_mac};
use mesh_abi::balancing::LOOPBACK_ONLY;
use mesh_abi::conntrack::{Flow, TCP, UDP};
use mesh_abi::drop::DropReason;
use mesh_abi::egress::node_port;
use mesh_abi::net::{Endpoint, Frontend, Peer, PublishedKey, UNPROVEN};
use mesh_abi::policy::{
    DENIED, PolicyQuery, QUERY_OFFSET, ResolvedKey, ResolvedNames, UNKNOWN_ENDPOINT, peer_key,
};
use mesh_abi::probe::ProbedPeer;
use mesh_abi::record::Event;
use mesh_abi::{Be16, map, program};
use mesh_dataplane::policy::{Connection, Counterpart};
use mesh_policy::{Label, domain_key};

use crate::family::{self, also_over_ipv6, settings, short};
use crate::outcome::Outcome;
use crate::packet::{ACK, Packet, RST, SYN, error, ping, pong, raw, syn, tcp, udp};
use crate::proxy::{DAN, DAN_IF};
use crate::rules::policy_of;
use crate::run::{Context, test_run};
use crate::world::{
    ANN, ANN_IF, At, BLUE, BOB, BOB_IF, CID, CID_IF, NODE, PEER, RIA, World, ip, key, stay_on_one_cpu,
};

const ANN_PORT: &str = "10.0.1.10:40000";
const RIA_PORT: &str = "10.0.1.20:40000";
const BOB_PORT: &str = "10.0.1.11:80";
const CLIENT: &str = "203.0.113.9:40000";
const PUBLISHED: &str = "192.0.2.11:8080";

/// Returns a test node on which the task `BOB` belongs to the service `db`, which has the policy labels `labels`. The
/// tasks `ANN` and `RIA` belong to the service `app`.
fn guarded(labels: &[(Label, &str)]) -> World {
    let mut world = World::new();
    world.enable_egress();
    world.vip(&[BOB]);
    for id in [ANN, RIA] {
        world.set_service(id, "app", 0);
    }
    world.guard(BOB, &policy_of(1, "db", labels));
    world
}

/// Sends `packet` from `RIA` through the tunnel.
fn from_ria(world: &mut World, packet: Packet) -> Outcome<'_> {
    world.tunnel(BLUE, PEER, &packet.smac(task_mac(RIA)))
}

impl Outcome<'_> {
    /// Asserts that the packet was dropped with `reason`, and did not reach the task behind `ifindex`.
    fn kept_from(self, ifindex: u32, reason: DropReason) {
        assert_eq!(self.world.new_drops(), [reason]);
        assert_ne!(self.output.cb[..2], [2, ifindex]);
    }
}

/// Returns whether `policy_verdict`, which `meshctl explain` runs, allows the connection.
fn explained(world: &World, connection: &Connection) -> bool {
    connection.queries(&settings()).iter().all(
        |(
            _,
            PolicyQuery {
                endpoint,
                caller,
                src,
                dst,
                scope,
                port,
                protocol,
                service,
                ends,
            },
        )| {
            let words = [*endpoint, *caller, src.raw(), dst.raw(), *scope].map(u32::to_ne_bytes);
            let halves = [*port, *protocol].map(u16::to_ne_bytes);
            let frame = [
                &[0; QUERY_OFFSET],
                words.as_flattened(),
                halves.as_flattened(),
                service.map(u64::to_ne_bytes).as_flattened(),
                [ends.outside, ends.node]
                    .map(|end| Ipv6Addr::from(end).octets())
                    .as_flattened(),
            ]
            .concat();
            let output = test_run(
                world.loaded.program(program::POLICY_VERDICT),
                Context::default(),
                &frame,
            )
            .unwrap();
            assert_ne!(output.result.cast_unsigned(), UNKNOWN_ENDPOINT);
            output.result.cast_unsigned() != DENIED
        },
    )
}

#[test]
fn denied_caller_gets_an_error_and_creates_no_state() {
    let mut world = guarded(&[(Label::Allow, "app:443")]);
    for to in [BOB_PORT, "10.0.1.100:80"] {
        let outcome = world.task(ANN_IF, &syn(ANN_PORT, to));
        assert_eq!(
            (&outcome.output.cb[..2], outcome.output.bytes[47]),
            (&[2, ANN_IF][..], RST | ACK)
        );
        outcome.kept_from(BOB_IF, DropReason::PolicyAllow);
    }
    for packet in [syn(RIA_PORT, BOB_PORT), udp(RIA_PORT, BOB_PORT)] {
        let outcome = from_ria(&mut world, packet);
        assert_eq!(
            (outcome.output.cb[0], outcome.output.cb[3]),
            (4, ip(PEER).get()),
            "the error should be tunnelled"
        );
        outcome.kept_from(BOB_IF, DropReason::PolicyAllow);
    }
    assert_eq!(world.flows(), (0, 0));
    let records: Vec<_> = world
        .records()
        .iter()
        .map(|record| (record.event, record.reason))
        .collect();
    assert_eq!(
        records,
        [(Event::Dropped as u8, DropReason::PolicyAllow as u8); 4]
    );
}

#[test]
fn audit_mode_reports_violation_but_delivers_packet() {
    let mut world = guarded(&[]);
    let mut policy = policy_of(1, "db", &[(Label::Allow, "none")]);
    policy.lists[0].audit = true;
    world.guard(BOB, &policy);
    // The second packet is not a SYN. It simulates a connection that was opened before the policy was applied.
    for packet in [
        syn(RIA_PORT, BOB_PORT),
        tcp("10.0.1.20:40001", BOB_PORT, ACK).payload(b"data"),
    ] {
        from_ria(&mut world, packet).bytes_to(BOB_IF);
        assert_eq!(
            world
                .records()
                .iter()
                .map(|record| record.event)
                .collect::<Vec<_>>(),
            [Event::Audited as u8]
        );
    }
}

#[test]
fn packets_other_than_syn_do_not_bypass_the_rules() {
    let mut world = guarded(&[(Label::Allow, "app:443")]);
    for (from, address) in [(ANN_PORT, "10.0.1.10"), (RIA_PORT, "10.0.1.20")] {
        let unrelated = error(address, "10.0.1.11", 3, 3, 0, &udp(BOB_PORT, from));
        let flags = [ACK, SYN | ACK, RST, 0].map(|flags| tcp(from, BOB_PORT, flags));
        for packet in flags
            .into_iter()
            .chain([unrelated, raw(address, "10.0.1.11", 132)])
        {
            let outcome = if from == ANN_PORT {
                world.task(ANN_IF, &packet)
            } else {
                from_ria(&mut world, packet)
            };
            outcome.kept_from(BOB_IF, DropReason::PolicyAllow);
        }
    }
    for fragment in udp(RIA_PORT, BOB_PORT)
        .payload(&[0; 64])
        .smac(task_mac(RIA))
        .fragments(32)
    {
        world
            .tunnel_frame(BLUE, PEER, &fragment)
            .kept_from(BOB_IF, DropReason::PolicyAllow);
    }
    for fragment in udp(ANN_PORT, BOB_PORT).payload(&[0; 64]).fragments(32) {
        world
            .frame(program::TASK_EGRESS, ANN_IF, &fragment)
            .kept_from(BOB_IF, DropReason::PolicyAllow);
    }
}

#[test]
fn deny_all_task_receives_only_replies_to_its_own_requests() {
    let mut world = guarded(&[(Label::Allow, "none")]);
    world.task(BOB_IF, &syn(BOB_PORT, RIA_PORT)).redirected();
    from_ria(&mut world, tcp(RIA_PORT, BOB_PORT, SYN | ACK)).bytes_to(BOB_IF);
    from_ria(&mut world, syn(RIA_PORT, BOB_PORT)).kept_from(BOB_IF, DropReason::PolicyAllow);
    world.task(BOB_IF, &syn(BOB_PORT, ANN_PORT)).bytes_to(ANN_IF);
    world
        .task(ANN_IF, &tcp(ANN_PORT, BOB_PORT, SYN | ACK))
        .bytes_to(BOB_IF);
    world
        .task(ANN_IF, &syn(ANN_PORT, BOB_PORT))
        .kept_from(BOB_IF, DropReason::PolicyAllow);

    let request = udp(BOB_PORT, RIA_PORT);
    world.task(BOB_IF, &request).redirected();
    from_ria(&mut world, error("10.0.1.20", "10.0.1.11", 3, 3, 0, &request)).bytes_to(BOB_IF);
    world
        .task(ANN_IF, &error("10.0.1.10", "10.0.1.11", 3, 3, 0, &request))
        .kept_from(BOB_IF, DropReason::SpoofedAddress);

    from_ria(&mut world, pong("10.0.1.20", "10.0.1.11")).kept_from(BOB_IF, DropReason::PolicyAllow);
    world.task(BOB_IF, &ping("10.0.1.11", "10.0.1.20")).redirected();
    from_ria(&mut world, pong("10.0.1.20", "10.0.1.11")).bytes_to(BOB_IF);
    from_ria(&mut world, ping("10.0.1.20", "10.0.1.11")).kept_from(BOB_IF, DropReason::PolicyAllow);
}

#[test]
fn task_with_reused_address_does_not_inherit_access() {
    const NEW: u32 = 77;
    let mut world = guarded(&[(Label::Allow, "app")]);
    world.task(BOB_IF, &udp(BOB_PORT, RIA_PORT)).redirected();
    // A new remote task reuses the address of `RIA`. Its packets must be dropped both before and after this node learns
    // of the task.
    let from_new = |packet: Packet| packet.smac(task_mac(NEW));
    world
        .tunnel(BLUE, PEER, &from_new(syn(RIA_PORT, BOB_PORT)))
        .dropped(DropReason::SourceElsewhere);
    let old = world.get::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &RIA).unwrap();
    world.remove_endpoint(RIA);
    world.endpoint(Endpoint { id: NEW, ..old });
    world.set_service(NEW, "intruder", 0);
    world
        .tunnel(BLUE, PEER, &from_new(udp(RIA_PORT, BOB_PORT)))
        .kept_from(BOB_IF, DropReason::PolicyAllow);
}

#[test]
fn task_with_reused_address_gets_no_replies_meant_for_old_task() {
    let mut world = guarded(&[(Label::Allow, "none")]);
    for peer in [ANN_PORT, RIA_PORT] {
        world.task(BOB_IF, &udp(BOB_PORT, peer)).redirected();
    }
    let old = world.get::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &BOB).unwrap();
    world.remove_endpoint(BOB);
    world.endpoint(Endpoint { id: 77, ..old });
    world
        .task(ANN_IF, &udp(ANN_PORT, BOB_PORT))
        .kept_from(BOB_IF, DropReason::PolicyAllow);
    from_ria(&mut world, udp(RIA_PORT, BOB_PORT)).kept_from(BOB_IF, DropReason::PolicyAllow);
}

#[test]
fn allowed_caller_cannot_forge_icmp_errors_about_other_flows() {
    let mut world = guarded(&[(Label::Allow, "app:443")]);
    let about = |quoted: Packet| error("10.0.1.10", "10.0.1.11", 3, 4, 600, &quoted);
    let [first, _] = about(udp(BOB_PORT, RIA_PORT)).fragments(8);
    for frame in [first, about(udp(BOB_PORT, RIA_PORT).ip_options()).bytes()] {
        world
            .frame(program::TASK_EGRESS, ANN_IF, &frame)
            .dropped(DropReason::SpoofedAddress);
    }
    world
        .task(ANN_IF, &about(raw("10.0.1.11", "10.0.1.10", 132)))
        .bytes_to(BOB_IF);
}

#[test]
fn outgoing_packet_recreates_evicted_conntrack_entry_for_replies() {
    let mut world = guarded(&[(Label::Allow, "none")]);
    world.task(BOB_IF, &udp(BOB_PORT, RIA_PORT)).redirected();
    world.remove::<_, Flow>(map::FLOWS_OPENING, &key(BLUE, RIA_PORT, BOB_PORT, UDP));
    world.task(BOB_IF, &udp(BOB_PORT, RIA_PORT)).redirected();
    from_ria(&mut world, udp(RIA_PORT, BOB_PORT)).bytes_to(BOB_IF);
}

#[test]
fn eviction_does_not_defeat_revocation_of_udp_flow() {
    let mut world = guarded(&[(Label::Allow, "app")]);
    for _ in 0..2 {
        from_ria(&mut world, udp(RIA_PORT, BOB_PORT)).bytes_to(BOB_IF);
        world.task(BOB_IF, &udp(BOB_PORT, RIA_PORT)).redirected();
    }
    assert_eq!(world.flows(), (0, 2), "no entry should be evictable");
    world.guard(BOB, &policy_of(1, "db", &[(Label::Allow, "none")]));
    from_ria(&mut world, udp(RIA_PORT, BOB_PORT)).kept_from(BOB_IF, DropReason::PolicyAllow);
}

#[test]
fn new_rule_blocks_open_flows_in_both_directions() {
    for before in [&[][..], &[(Label::Allow, "app")]] {
        let mut world = guarded(before);
        world.task(ANN_IF, &syn(ANN_PORT, BOB_PORT)).bytes_to(BOB_IF);
        let data: [fn(&str, &str) -> Packet; 2] = [udp, |from, to| tcp(from, to, ACK).payload(&[0; 20])];
        for packet in data.repeat(3) {
            world.task(ANN_IF, &packet(ANN_PORT, BOB_PORT)).bytes_to(BOB_IF);
            world.task(BOB_IF, &packet(BOB_PORT, ANN_PORT)).bytes_to(ANN_IF);
            from_ria(&mut world, packet(RIA_PORT, BOB_PORT)).bytes_to(BOB_IF);
            world.task(BOB_IF, &packet(BOB_PORT, RIA_PORT)).redirected();
        }
        world.guard(BOB, &policy_of(1, "db", &[(Label::Allow, "none")]));
        for packet in data {
            for to in [ANN_PORT, RIA_PORT] {
                let outcome = world.task(BOB_IF, &packet(BOB_PORT, to));
                assert_eq!(
                    outcome.output.cb[..2],
                    [2, BOB_IF],
                    "the server should get an error"
                );
                outcome.kept_from(ANN_IF, DropReason::PolicyAllow);
            }
            world
                .task(ANN_IF, &packet(ANN_PORT, BOB_PORT))
                .kept_from(BOB_IF, DropReason::PolicyAllow);
            from_ria(&mut world, packet(RIA_PORT, BOB_PORT)).kept_from(BOB_IF, DropReason::PolicyAllow);
        }
    }
}

/// Returns a node that publishes port 80 of `backend` as 8080.
fn published(labels: &[(Label, &str)], backend: u32) -> World {
    let mut world = guarded(labels);
    for protocol in [TCP, UDP] {
        world.publish(8080, 80, protocol, &[backend]);
    }
    world.change_ports(|port| Frontend { policy: 1, ..port });
    world
}

#[test]
fn denied_client_is_dropped_silently_on_ingress_and_backend_nodes() {
    for backend in [BOB, RIA] {
        let mut world = published(
            &[(Label::Clients, "203.0.113.0/29, 203.0.113.0/24:80/udp")],
            backend,
        );
        for packet in [syn(CLIENT, PUBLISHED), tcp(CLIENT, PUBLISHED, ACK)] {
            world.uplink(&packet).dropped(DropReason::PolicyClients);
            world
                .tunnel(
                    INGRESS_VNI,
                    PEER,
                    &syn(CLIENT, "192.0.2.12:8080").dmac(request_mac(BOB)),
                )
                .dropped(DropReason::PolicyClients);
        }
        assert_eq!(world.flows(), (0, 0));
        world.uplink(&syn("203.0.113.7:40000", PUBLISHED)).redirected();
        world.uplink(&udp(CLIENT, PUBLISHED)).redirected();
    }
}

#[test]
fn revoked_client_is_blocked_in_both_directions() {
    let mut world = published(&[(Label::Clients, "203.0.113.9")], BOB);
    world.uplink(&udp(CLIENT, PUBLISHED)).bytes_to(BOB_IF);
    world.task(BOB_IF, &udp(BOB_PORT, CLIENT)).redirected();
    world.guard(BOB, &policy_of(1, "db", &[(Label::Clients, "none")]));
    world
        .uplink(&udp(CLIENT, PUBLISHED))
        .dropped(DropReason::PolicyClients);
    let outcome = world.task(BOB_IF, &udp(BOB_PORT, CLIENT));
    assert_eq!(outcome.output.cb[..2], [2, BOB_IF]);
    assert_eq!(world.new_drops(), [DropReason::PolicyClients]);
}

#[test]
fn task_cannot_bypass_allow_rules_through_published_port() {
    let mut world = published(&[(Label::Allow, "/*"), (Label::Clients, "192.0.2.0/24")], BOB);
    world
        .uplink(&syn("192.0.2.200:40000", PUBLISHED))
        .bytes_to(BOB_IF);
    world
        .uplink(&syn("192.0.2.12:14000", PUBLISHED))
        .kept_from(BOB_IF, DropReason::PolicyAllow);
    for (from, arrives) in [
        ("169.254.53.55:14000", false),
        ("192.0.2.11:14000", false),
        ("192.0.2.13:14000", false),
        ("192.0.2.12:40000", true),
    ] {
        let outcome = world.tunnel(
            INGRESS_VNI,
            PEER,
            &syn(from, "192.0.2.12:8080").dmac(request_mac(BOB)),
        );
        assert_eq!(outcome.output.cb[..2] == [2, BOB_IF], arrives, "{from}");
    }
}

#[test]
fn tunnel_reaches_loopback_port_only_for_loopback_clients() {
    let mut world = published(&[], BOB);
    world.change_ports(|port| Frontend {
        flags: LOOPBACK_ONLY,
        ..port
    });
    let request = |from: &str| syn(from, "192.0.2.12:8080").dmac(request_mac(BOB));
    for from in [CLIENT, "192.0.2.12:40000", "169.254.53.55:14000"] {
        world
            .tunnel(INGRESS_VNI, PEER, &request(from))
            .dropped(DropReason::UnknownPublished);
    }
    world
        .tunnel(INGRESS_VNI, PEER, &request("169.254.53.54:40000"))
        .bytes_to(BOB_IF);
}

#[test]
fn host_packet_on_task_veth_is_dropped() {
    let frame = udp(ANN_PORT, BOB_PORT).bytes();
    World::new()
        .frame(program::TASK_INGRESS, BOB_IF, &frame)
        .dropped(DropReason::HostToTask);
}

/// Records that the service with policy 1 publishes the TCP port `port` at another node's `address`.
fn guard_port(world: &mut World, address: &str, port: u16) {
    let address = if matches!(address, "0.0.0.0" | "255.255.255.255") {
        ip(address)
    } else {
        short(address)
    };
    let key = PublishedKey {
        address,
        port: Be16::new(port),
        protocol: TCP,
        reserved: 0,
    };
    world.put(map::GUARDED_PORTS, key, 1_u64);
}

#[test]
fn task_is_refused_at_every_address_of_another_node() {
    let mut world = published(&[(Label::Allow, "/*")], RIA);
    world.put(map::PEER_ADDRESSES, short("9.9.9.9"), 0_u8);
    guard_port(&mut world, "0.0.0.0", 8080);
    guard_port(&mut world, "9.9.9.9", 81);
    guard_port(&mut world, "255.255.255.255", 512);
    for (to, refused) in [
        ("192.0.2.12:8080", true),
        ("9.9.9.9:8080", true),
        ("9.9.9.9:22", false),
        ("8.8.8.8:8080", false),
        ("9.9.9.9:81", true),
        ("192.0.2.12:81", false),
        ("9.9.9.9:767", true),
        ("9.9.9.9:768", false),
        ("8.8.8.8:767", false),
    ] {
        assert_eq!(
            world.task(BOB_IF, &syn(BOB_PORT, to)).output.cb[..2] == [2, BOB_IF],
            refused,
            "{to}"
        );
        assert_eq!(
            world.new_drops(),
            Vec::from_iter(refused.then_some(DropReason::PolicyAllow))
        );
    }
    // A reported IPv4 address has no effect on an outside client that has this address. An IPv6 address counts as a node.
    world.uplink(&syn("9.9.9.9:40000", PUBLISHED));
    assert_eq!(
        world.new_drops(),
        Vec::from_iter(family::is_ipv6().then_some(DropReason::PolicyAllow))
    );
    world.uplink(&syn("8.8.8.8:40000", PUBLISHED)).redirected();
}

#[test]
fn audit_mode_counts_task_once_on_its_own_node() {
    let mut world = published(&[], BOB);
    let mut policy = policy_of(1, "db", &[(Label::Allow, "none")]);
    policy.lists[0].audit = true;
    world.guard(BOB, &policy);
    guard_port(&mut world, "9.9.9.9", 8080);
    let audited = |world: &mut World| {
        world
            .records()
            .iter()
            .filter(|it| it.event == Event::Audited as u8)
            .count()
    };
    world.task(BOB_IF, &syn(BOB_PORT, "9.9.9.9:8080")).redirected();
    assert_eq!(audited(&mut world), 1);
    for (from, expected) in [("192.0.2.12:14000", 0), ("192.0.2.12:40000", 1)] {
        world.uplink(&syn(from, PUBLISHED)).bytes_to(BOB_IF);
        assert_eq!(audited(&mut world), expected, "{from}");
    }
}

#[test]
fn reported_address_affects_clients_only_after_proof() {
    let mut world = published(&[(Label::Allow, "none")], BOB);
    world.put(
        map::PEERS,
        ip(PEER),
        Peer {
            tunnel_mtu: 0,
            flags: UNPROVEN,
        },
    );
    world.put(
        map::PROBED_PEERS,
        ip(PEER),
        ProbedPeer {
            token: 7,
            ..ProbedPeer::default()
        },
    );
    let forwarded = |from| syn(from, "192.0.2.12:8080").dmac(request_mac(BOB));
    world.uplink(&syn("192.0.2.12:14000", PUBLISHED)).bytes_to(BOB_IF);
    world
        .tunnel(INGRESS_VNI, "192.0.2.13", &forwarded(CLIENT))
        .bytes_to(BOB_IF);
    world.uplink(&udp("192.0.2.12:7946", "192.0.2.11:40000").payload(&7_u64.to_ne_bytes()));
    world
        .uplink(&syn("192.0.2.12:14001", PUBLISHED))
        .kept_from(BOB_IF, DropReason::PolicyAllow);
    world
        .tunnel(INGRESS_VNI, "192.0.2.13", &forwarded("203.0.113.9:40001"))
        .dropped(DropReason::TunnelMark);
}

/// Records, as the DNS server would, that `name` has resolved to `address` for `BOB`.
pub fn resolve(world: &mut World, name: &str, address: &str) -> ResolvedKey {
    let (key, mut value) = (
        ResolvedKey {
            policy: 1,
            address: family::address(address).into(),
        },
        ResolvedNames::default(),
    );
    value.names[3] = peer_key(&domain_key(name.rsplit('.').map(str::as_bytes)));
    world.put(map::RESOLVED_ADDRESSES, key, value);
    key
}

#[test]
fn egress_is_limited_to_subnets_and_resolved_names() {
    let mut world = guarded(&[(Label::Egress, "9.9.0.0/16:53, *.example.org:443")]);
    for address in ["8.8.8.8", "169.254.169.254", NODE, PEER] {
        resolve(&mut world, "a.example.org", address);
    }
    resolve(&mut world, "example.org", "8.8.4.4");
    for (address, port, allowed) in [
        ("9.9.9.9", 53, true),
        ("9.9.9.9", 443, false),
        ("8.8.8.8", 443, true),
        ("8.8.8.8", 53, false),
        ("8.8.4.4", 443, false),
        // An allowed name that resolves to the metadata service or to a node must not grant access (DNS rebinding).
        ("169.254.169.254", 443, false),
        (NODE, 443, false),
        (PEER, 443, false),
    ] {
        let outcome = world.task(BOB_IF, &syn(BOB_PORT, &format!("{address}:{port}")));
        assert_eq!(outcome.output.cb[..2] != [2, BOB_IF], allowed, "{address}:{port}");
        assert_eq!(
            world.new_drops(),
            Vec::from_iter((!allowed).then_some(DropReason::PolicyEgress))
        );
        let counterpart = Counterpart::Destination(family::address(address));
        let connection = Connection {
            endpoint: BOB,
            counterpart,
            port,
            udp: false,
        };
        let is_ipv6 = family::is_ipv6();
        let explain = || {
            family::select_ipv6(is_ipv6);
            explained(&world, &connection)
        };
        assert_eq!(world.loaded.netns.clone().run(explain).unwrap(), allowed);
    }
}

#[test]
fn internet_rule_excludes_private_and_metadata_addresses() {
    let mut world = guarded(&[(Label::Egress, "internet:443, db.corp:443")]);
    resolve(&mut world, "db.corp", "172.16.0.2");
    for (address, port, allowed) in [
        ("8.8.8.8", 443, true),
        ("8.8.8.8", 80, false),
        ("172.32.0.1", 443, true),
        ("172.16.0.1", 443, false),
        ("169.254.169.254", 443, false),
        ("168.63.129.16", 443, false),
    ] {
        resolve(&mut world, "a.example.org", address);
        let outcome = world.task(BOB_IF, &syn(BOB_PORT, &format!("{address}:{port}")));
        assert_eq!(outcome.output.cb[..2] != [2, BOB_IF], allowed, "{address}:{port}");
        assert_eq!(
            world.new_drops(),
            Vec::from_iter((!allowed).then_some(DropReason::PolicyEgress))
        );
    }
    assert_ne!(
        world.task(BOB_IF, &syn(BOB_PORT, "172.16.0.2:443")).output.cb[..2],
        [2, BOB_IF]
    );
}

#[test]
fn egress_flow_survives_dns_entry_eviction_but_not_rule_removal() {
    let mut world = guarded(&[(Label::Egress, "*.example.org")]);
    let key = resolve(&mut world, "a.example.org", "8.8.8.8");
    let (request, reply) = (
        udp(BOB_PORT, "8.8.8.8:443"),
        udp("8.8.8.8:443", &format!("{NODE}:{}", node_port(BOB, 80))),
    );
    world.task(BOB_IF, &request).redirected();
    world.remove::<_, ResolvedNames>(map::RESOLVED_ADDRESSES, &key);
    world.task(BOB_IF, &request).redirected();
    world.uplink(&reply).bytes_to(BOB_IF);
    world.guard(BOB, &policy_of(1, "db", &[(Label::Egress, "*.example.com")]));
    world.uplink(&reply).dropped(DropReason::PolicyEgress);
    assert_eq!(world.task(BOB_IF, &request).output.cb[..2], [2, BOB_IF]);
}

also_over_ipv6![
    denied_client_is_dropped_silently_on_ingress_and_backend_nodes,
    revoked_client_is_blocked_in_both_directions,
    task_is_refused_at_every_address_of_another_node,
    egress_is_limited_to_subnets_and_resolved_names,
    egress_flow_survives_dns_entry_eviction_but_not_rule_removal,
];
