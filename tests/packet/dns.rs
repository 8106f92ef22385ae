//! Tests for forwarding DNS queries to the DNS server and responses back to tasks.

use mesh_abi::counter::Path;
use mesh_abi::dns::QUERY_BURST;
use mesh_abi::drop::DropReason;
use mesh_abi::net::NodeConfig;
use mesh_abi::program;

use crate::outcome::Outcome;
use crate::packet::{ACK, Packet, RST, SYN, arp, arp_reply, error, mac, ping, syn, tcp, udp};
use crate::world::{ANN_IF, BOB_IF, CID_IF, DNS_IF, GATEWAY, NODE, VXLAN, World, ip};

const ANN_PORT: &str = "10.0.1.10:40000";
const CLIENT_PORT: &str = "198.18.0.1:40000";
const SERVER: &str = "169.254.53.53:53";

fn from_server<'a>(world: &'a mut World, packet: &Packet) -> Outcome<'a> {
    world.frame(program::DNS_REPLY, DNS_IF, &packet.bytes())
}

#[test]
fn task_query_reaches_dns_server_after_snat() {
    let mut world = World::new();
    world
        .task(ANN_IF, &udp(ANN_PORT, SERVER))
        .reaches_task(DNS_IF, udp(CLIENT_PORT, SERVER));
    world
        .task(ANN_IF, &syn(ANN_PORT, SERVER))
        .reaches_task(DNS_IF, syn(CLIENT_PORT, SERVER));
    world.counted(Path::DnsQuestion, 2);
}

#[test]
fn dns_flood_uses_up_only_the_budget_of_its_task() {
    let mut world = World::new();
    for (payload, cost) in [(&[0; 30][..], 1), (&[0; 600][..], 2)] {
        for _ in 0..QUERY_BURST / cost {
            let sent = udp(ANN_PORT, SERVER).payload(payload);
            world
                .task(ANN_IF, &sent)
                .reaches_task(DNS_IF, udp(CLIENT_PORT, SERVER).payload(payload));
        }
        for sent in [
            udp(ANN_PORT, SERVER),
            udp(ANN_PORT, "127.0.0.11:53"),
            syn(ANN_PORT, SERVER),
        ] {
            world.task(ANN_IF, &sent).dropped(DropReason::DnsLimited);
        }
        world
            .task(CID_IF, &udp("10.0.1.11:40000", SERVER))
            .reaches_task(DNS_IF, udp("198.18.0.2:40000", SERVER));
        world.age(1);
    }
}

#[test]
fn dns_response_reaches_querying_task() {
    let mut world = World::new();
    from_server(&mut world, &udp(SERVER, CLIENT_PORT)).reaches_task(ANN_IF, udp(SERVER, ANN_PORT));
    let segment = tcp(SERVER, CLIENT_PORT, SYN | ACK);
    from_server(&mut world, &segment).reaches_task(ANN_IF, tcp(SERVER, ANN_PORT, SYN | ACK));
    world.counted(Path::DnsAnswer, 2);
}

#[test]
fn fragmented_dns_response_reaches_task() {
    let mut world = World::new();
    let sent = udp(SERVER, CLIENT_PORT).payload(&[5; 1800]).fragments(1400);
    let expected = udp(SERVER, ANN_PORT).payload(&[5; 1800]).fragments(1400);
    for (frame, expected) in sent.iter().zip(&expected) {
        world
            .frame(program::DNS_REPLY, DNS_IF, frame)
            .reaches_task(ANN_IF, &expected[..]);
    }
    let [_, later] = udp(SERVER, "198.18.0.9:1").payload(&[5; 1800]).fragments(1400);
    world
        .frame(program::DNS_REPLY, DNS_IF, &later)
        .dropped(DropReason::FragmentUnknown);
}

#[test]
fn icmp_port_unreachable_error_from_dns_server_is_delivered_to_task() {
    let mut world = World::new();
    let icmp = error("169.254.53.53", "198.18.0.1", 3, 3, 0, &udp(CLIENT_PORT, SERVER));
    let expected = error("169.254.53.53", "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, SERVER));
    from_server(&mut world, &icmp).reaches_task(ANN_IF, expected);
}

#[test]
fn non_dns_traffic_to_dns_address_is_rejected() {
    let mut world = World::new();
    let sent = syn(ANN_PORT, "169.254.53.53:80").seq(41, 0);
    let reset = tcp("169.254.53.53:80", ANN_PORT, RST | ACK)
        .no_payload()
        .seq(0, 42)
        .generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::DnsRefused, ANN_IF, reset);
    let sent = ping("10.0.1.10", "169.254.53.53");
    let icmp = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::DnsRefused, ANN_IF, icmp);
}

#[test]
fn query_is_rejected_if_task_has_no_dns_configured() {
    let mut world = World::new();
    let sent = udp("10.0.1.11:40000", SERVER);
    let icmp = error(GATEWAY, "10.0.1.11", 3, 3, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(BOB_IF, &sent)
        .rejected(DropReason::DnsRefused, BOB_IF, icmp);
}

#[test]
fn query_is_rejected_if_node_has_no_dns_server() {
    let mut world = World::new();
    let config = NodeConfig {
        data_path_addr: ip(NODE),
        vxlan_ifindex: VXLAN,
        ..NodeConfig::default()
    };
    world.set_config(config);
    let sent = udp(ANN_PORT, SERVER);
    let icmp = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::DnsRefused, ANN_IF, icmp);
}

#[test]
fn dns_response_to_unknown_client_is_dropped() {
    let mut world = World::new();
    from_server(&mut world, &udp(SERVER, "198.18.9.9:40000")).dropped(DropReason::DnsUnknownClient);
}

#[test]
fn non_dns_traffic_from_dns_server_namespace_is_dropped() {
    let mut world = World::new();
    from_server(&mut world, &udp("169.254.53.53:123", CLIENT_PORT)).dropped(DropReason::DnsForeign);
    from_server(&mut world, &udp("169.254.53.54:53", CLIENT_PORT)).dropped(DropReason::DnsForeign);
    from_server(&mut world, &ping("169.254.53.53", "198.18.0.1")).dropped(DropReason::DnsForeign);
    from_server(&mut world, &udp(SERVER, CLIENT_PORT).ip_options()).dropped(DropReason::IpOptions);
    let mut frame = udp(SERVER, CLIENT_PORT).payload(&[0; 40]).bytes();
    frame[12..14].copy_from_slice(&[0x86, 0xdd]);
    world
        .frame(program::DNS_REPLY, DNS_IF, &frame)
        .dropped(DropReason::DnsForeign);
}

#[test]
fn arp_request_from_dns_server_is_answered_only_for_dns_client_addresses() {
    let mut world = World::new();
    let own = mac("169.254.53.53".parse().unwrap());
    for target in ["198.18.0.1", "198.19.255.254"] {
        let answer = arp_reply(own, "169.254.53.53", target);
        world
            .frame(program::DNS_REPLY, DNS_IF, &arp(own, "169.254.53.53", target))
            .reaches_task(DNS_IF, answer);
    }
    let out_of_range = arp(own, "169.254.53.53", "198.20.0.1");
    world
        .frame(program::DNS_REPLY, DNS_IF, &out_of_range)
        .dropped(DropReason::ArpUnanswered);
}
