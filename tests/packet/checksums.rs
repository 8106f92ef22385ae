//! Tests that the checksum computed by the NIC (`CHECKSUM_COMPLETE`) stays valid when the eBPF programs rewrite a
//! packet. The kernel fails the BPF test run if the checksum becomes invalid.

use mesh_abi::addressing::{INGRESS_VNI, request_mac};
use mesh_abi::program;

use crate::packet::{ACK, SYN, arp, arp_reply, error, mac, ping, pong, syn, tcp, udp};
use crate::world::{ANN_IF, BOB, BOB_IF, DNS_IF, GATEWAY, PEER, UPLINK, VIP, World};

const ANN_PORT: &str = "10.0.1.10:40000";
const VIP_PORT: &str = "10.0.1.100:80";
const BOB_PORT: &str = "10.0.1.11:80";
const FROM: &str = "192.0.2.200:40000";

fn world() -> World {
    let mut world = World::new();
    world.summed = true;
    world
}

#[test]
fn checksum_from_nic_is_still_valid_after_vip_is_translated() {
    let mut world = world();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let answer = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &answer)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
}

#[test]
fn checksum_from_nic_is_still_valid_after_published_port_is_translated() {
    let mut world = world();
    world.publish(5353, 53, 17, &[BOB]);
    world
        .uplink(&udp(FROM, "192.0.2.11:5353"))
        .reaches_task(BOB_IF, udp(FROM, "10.0.1.11:53"));
    world
        .task(BOB_IF, &udp("10.0.1.11:53", FROM))
        .leaves_by(UPLINK, udp("192.0.2.11:5353", FROM));
}

#[test]
fn checksum_from_nic_is_still_valid_after_mss_is_clamped() {
    let mut world = world();
    world.publish(8080, 80, 6, &[BOB]);
    let odd = syn("192.0.2.200:2", "192.0.2.12:8080").tcp_options(&[1, 2, 4, 0x05, 0xb4, 0, 0, 0]);
    for sent in [syn(FROM, "192.0.2.12:8080"), odd] {
        world
            .device_frame(INGRESS_VNI, PEER, &sent.dmac(request_mac(BOB)).bytes())
            .bytes_to(BOB_IF);
    }
}

#[test]
fn checksum_from_nic_stays_valid_after_icmp_error_is_translated() {
    let mut world = world();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    let icmp = error("10.0.1.11", "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &icmp)
        .reaches_task(ANN_IF, error(VIP, "10.0.1.10", 3, 3, 0, &udp(ANN_PORT, VIP_PORT)));
}

#[test]
fn nic_checksum_stays_valid_in_replies_to_ping_and_arp() {
    let mut world = world();
    world
        .task(ANN_IF, &ping("10.0.1.10", GATEWAY))
        .reaches_task(ANN_IF, pong(GATEWAY, "10.0.1.10"));
    let own = mac("10.0.1.10".parse().unwrap());
    let answer = arp_reply(own, "10.0.1.10", GATEWAY);
    world
        .frame(program::TASK_EGRESS, ANN_IF, &arp(own, "10.0.1.10", GATEWAY))
        .reaches_task(ANN_IF, answer);
}

#[test]
fn checksum_computed_by_nic_stays_valid_when_dns_packets_are_forwarded() {
    let mut world = world();
    let (server, client) = ("169.254.53.53:53", "198.18.0.1:40000");
    world
        .task(ANN_IF, &udp(ANN_PORT, server))
        .reaches_task(DNS_IF, udp(client, server));
    let answer = udp(server, client).bytes();
    world
        .frame(program::DNS_REPLY, DNS_IF, &answer)
        .reaches_task(ANN_IF, udp(server, ANN_PORT));
}
