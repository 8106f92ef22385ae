//! Tests for NAT of ICMP errors, and for the errors generated when a packet exceeds the MTU.

use mesh_abi::addressing::{INGRESS_VNI, request_mac};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::program;

use crate::family::also_over_ipv6;
use crate::packet::{ACK, Packet, error, mac, tcp, udp};
use crate::run::Context;
use crate::world::{ANN_IF, BLUE, BOB, BOB_IF, CLIENT, GATEWAY, NODE, PEER, RIA, UPLINK, VIP, World};

const UDP: u8 = 17;
const ANN_PORT: &str = "10.0.1.10:40000";
const VIP_PORT: &str = "10.0.1.100:80";
const BOB_PORT: &str = "10.0.1.11:80";
const RIA_PORT: &str = "10.0.1.20:80";
const FROM: &str = "192.0.2.200:40000";
const PUBLISHED: &str = "192.0.2.11:5353";

#[test]
fn icmp_error_from_local_backend_has_vip_as_source_address() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let icmp = error("10.0.1.11", "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, BOB_PORT));
    // The client must receive an ICMP error whose source is the service's virtual IP. The error must quote the client's
    // packet as it was before NAT.
    let expected = error(VIP, "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, VIP_PORT));
    world.task(BOB_IF, &icmp).reaches_task(ANN_IF, expected);
}

#[test]
fn source_of_icmp_error_from_remote_backend_is_rewritten_to_vip() {
    let mut world = World::new();
    world.vip(&[RIA]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .enters_tunnel(BLUE, PEER, udp(ANN_PORT, RIA_PORT));
    let icmp = error("10.0.1.20", "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, RIA_PORT));
    let expected = error(VIP, "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, VIP_PORT));
    world.tunnel(BLUE, PEER, &icmp).reaches_task(ANN_IF, expected);
}

#[test]
fn icmp_error_about_mtu_is_forwarded_from_vip_to_backend() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let icmp = error("10.0.1.10", VIP, 3, 4, 1400, &udp(VIP_PORT, ANN_PORT));
    let expected = error("10.0.1.10", "10.0.1.11", 3, 4, 1400, &udp(BOB_PORT, ANN_PORT));
    world.task(ANN_IF, &icmp).reaches_task(BOB_IF, expected);
}

#[test]
fn udp_checksum_inside_icmp_error_is_still_zero_after_nat() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let icmp = error(
        "10.0.1.11",
        "10.0.1.10",
        3,
        3,
        0,
        &udp(ANN_PORT, BOB_PORT).no_checksum(),
    );
    let expected = error(VIP, "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, VIP_PORT).no_checksum());
    world.task(BOB_IF, &icmp).reaches_task(ANN_IF, expected);
}

#[test]
fn nat_rewrites_icmp_error_that_embeds_tcp_segment() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let syn = crate::packet::syn;
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let icmp = error("10.0.1.11", "10.0.1.10", 3, 13, 0, &syn(ANN_PORT, BOB_PORT));
    let expected = error(VIP, "10.0.1.10", 3, 13, 0, &syn(ANN_PORT, VIP_PORT));
    world.task(BOB_IF, &icmp).reaches_task(ANN_IF, expected);
}

#[test]
fn icmp_error_without_conntrack_entry_is_forwarded_unchanged() {
    let mut world = World::new();
    let icmp = error("10.0.1.11", "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, BOB_PORT));
    world.task(BOB_IF, &icmp).reaches_task(ANN_IF, &icmp);
}

#[test]
fn icmp_error_to_vip_without_conntrack_entry_is_dropped() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let icmp = error("10.0.1.10", VIP, 3, 3, 0, &udp(VIP_PORT, ANN_PORT));
    world.task(ANN_IF, &icmp).dropped(DropReason::NoFlow);
}

#[test]
fn icmp_error_from_external_client_reaches_backend() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[BOB]);
    world
        .uplink(&udp(FROM, PUBLISHED))
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    let icmp = error(CLIENT, NODE, 3, 3, 0, &udp(PUBLISHED, FROM));
    let expected = error(CLIENT, "10.0.1.11", 3, 3, 0, &udp("10.0.1.11:53", FROM));
    world.uplink(&icmp).reaches_task(BOB_IF, expected);
}

#[test]
fn nat_keeps_router_address_as_source_of_icmp_error() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[BOB]);
    world
        .uplink(&udp(FROM, PUBLISHED))
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    let icmp = error("192.0.2.254", NODE, 3, 4, 1400, &udp(PUBLISHED, FROM));
    let expected = error("192.0.2.254", "10.0.1.11", 3, 4, 1400, &udp("10.0.1.11:53", FROM));
    world.uplink(&icmp).reaches_task(BOB_IF, expected);
}

#[test]
fn icmp_error_for_remote_backend_is_tunnelled() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[RIA]);
    world.uplink(&udp(FROM, PUBLISHED)).redirected();
    let icmp = error("192.0.2.254", NODE, 3, 4, 1400, &udp(PUBLISHED, FROM));
    let expected = icmp
        .clone()
        .smac(mac(NODE.parse().unwrap()))
        .dmac(request_mac(RIA));
    world.uplink(&icmp).enters_tunnel(INGRESS_VNI, PEER, expected);
}

#[test]
fn tunnelled_icmp_error_reaches_backend() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[]);
    let request = udp(FROM, "192.0.2.12:5353").dmac(request_mac(BOB));
    world
        .tunnel(INGRESS_VNI, PEER, &request)
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    let icmp = error("192.0.2.254", PEER, 3, 4, 1400, &udp("192.0.2.12:5353", FROM)).dmac(request_mac(BOB));
    let expected = error("192.0.2.254", "10.0.1.11", 3, 4, 1400, &udp("10.0.1.11:53", FROM));
    world
        .tunnel(INGRESS_VNI, PEER, &icmp)
        .reaches_task(BOB_IF, expected);
}

#[test]
fn icmp_error_from_backend_reaches_external_client() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[BOB]);
    world
        .uplink(&udp(FROM, PUBLISHED))
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    let icmp = error("10.0.1.11", CLIENT, 3, 3, 0, &udp(FROM, "10.0.1.11:53"));
    world
        .task(BOB_IF, &icmp)
        .leaves_by(UPLINK, error(NODE, CLIENT, 3, 3, 0, &udp(FROM, PUBLISHED)));
}

fn large(packet: Packet, total: usize) -> Packet {
    packet.payload(&vec![7; total - 28])
}

#[test]
fn oversized_packet_from_task_triggers_icmp_fragmentation_needed() {
    let mut world = World::new();
    let sent = large(udp(ANN_PORT, RIA_PORT), 1451);
    let icmp = error(GATEWAY, "10.0.1.10", 3, 4, 1450, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::TooBig, ANN_IF, icmp);
    let fits = large(udp(ANN_PORT, RIA_PORT), 1450);
    world.task(ANN_IF, &fits).enters_tunnel(BLUE, PEER, &fits);
}

#[test]
fn icmp_error_for_oversized_packet_contains_untranslated_headers() {
    let mut world = World::new();
    world.vip(&[RIA]);
    let sent = large(udp(ANN_PORT, VIP_PORT), 1451);
    let icmp = error(GATEWAY, "10.0.1.10", 3, 4, 1450, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::TooBig, ANN_IF, icmp);
}

#[test]
fn oversized_packet_without_df_is_tunnelled() {
    let mut world = World::new();
    let sent = large(udp(ANN_PORT, RIA_PORT), 1460).may_fragment();
    world.task(ANN_IF, &sent).enters_tunnel(BLUE, PEER, &sent);
}

#[test]
fn oversized_packet_from_client_triggers_icmp_fragmentation_needed() {
    let mut world = World::new();
    world.publish(5353, 53, UDP, &[RIA]);
    let sent = large(udp(FROM, PUBLISHED), 1500);
    let icmp = error(NODE, CLIENT, 3, 4, 1450, &sent).generated();
    world.uplink(&sent).rejected_to_uplink(DropReason::TooBig, icmp);
}

#[test]
fn mtu_check_uses_gso_segment_size() {
    let mut world = World::new();
    let sent = tcp(ANN_PORT, RIA_PORT, ACK).payload(&[7; 3000]);
    let gso = |gso_size| Context {
        ifindex: ANN_IF,
        gso_size,
        ..Context::default()
    };
    // A segment with 1,410 bytes of payload and 40 bytes of IP and TCP headers exactly fits the MTU of 1,450.
    world
        .with(program::TASK_EGRESS, gso(1410), &sent.bytes())
        .enters_tunnel(BLUE, PEER, &sent);
    let icmp = error(GATEWAY, "10.0.1.10", 3, 4, 1450, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .with(program::TASK_EGRESS, gso(1411), &sent.bytes())
        .rejected(DropReason::TooBig, ANN_IF, icmp);
    world.counted(Path::OverlayOut, 1);
}

also_over_ipv6![
    icmp_error_from_external_client_reaches_backend,
    nat_keeps_router_address_as_source_of_icmp_error,
    icmp_error_for_remote_backend_is_tunnelled,
    tunnelled_icmp_error_reaches_backend,
    icmp_error_from_backend_reaches_external_client,
    oversized_packet_from_client_triggers_icmp_fragmentation_needed,
];
