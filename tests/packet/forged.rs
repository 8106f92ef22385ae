//! Tests that forged tunnel packets from another node cannot reach destinations that the mesh does not expose.

use mesh_abi::addressing::{INGRESS_VNI, reply_mac, request_mac};
use mesh_abi::drop::DropReason;
use mesh_abi::program;

use crate::family::{also_over_ipv6, is_ipv6};
use crate::packet::{ACK, Packet, RST, SYN, syn, tcp, udp};
use crate::published::{FROM, PUBLISHED};
use crate::world::{BOB, NODE, PEER, PEER2, RIA, UPLINK, World, ip, request_key};

const TCP: u8 = 6;
const UDP: u8 = 17;
const LOOPBACK: u32 = 1;
/// Source addresses of the requests that this node tunnels to another node on behalf of local clients. In order, the
/// clients are:
///
/// 1. A host process at 127.0.0.1.
/// 2. A local task.
/// 3. A host process that uses the node's address.
const OWN_CLIENTS: [&str; 3] = ["169.254.53.54:9998", "169.254.53.55:9998", "192.0.2.11:9998"];

/// Returns the [`OWN_CLIENTS`] that exist in the IP version of this run.
fn own_clients() -> &'static [&'static str] {
    &OWN_CLIENTS[is_ipv6().into()..]
}

fn reply(packet: Packet) -> Packet {
    packet.dmac(reply_mac(ip(NODE)))
}

#[test]
fn forged_reply_to_host_process_is_dropped() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world.publish(8080, 80, UDP, &[RIA]);
    for client in own_clients() {
        for sent in [
            udp(PUBLISHED, client),
            syn(PUBLISHED, client),
            tcp(PUBLISHED, client, ACK),
        ] {
            world
                .tunnel(INGRESS_VNI, PEER, &reply(sent))
                .dropped(DropReason::TunnelReply);
        }
    }
}

/// A peer must not tunnel a request that the client addressed to a different node. The receiving node drops such a
/// request. Otherwise, a malicious peer could read or modify the replies to another node's clients.
#[test]
fn tunnelled_request_is_dropped_unless_client_sent_it_to_forwarding_node() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[BOB]);
    for (requested, passes) in [(PEER, true), (PEER2, false), (NODE, false)] {
        let sent = udp(FROM, &format!("{requested}:8080")).dmac(request_mac(BOB));
        let outcome = world.tunnel(INGRESS_VNI, PEER, &sent);
        if passes {
            outcome.redirected();
        } else {
            outcome.dropped(DropReason::TunnelMark);
        }
    }
}

#[test]
fn host_process_receives_reply_from_remote_backend() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    world.publish(8080, 80, UDP, &[RIA]);
    let (from, to) = ("127.0.0.1:9998", "127.0.0.1:8080");
    for requested in [syn(from, to), udp(from, to)] {
        assert_eq!(
            world
                .frame(program::LOOPBACK_INGRESS, LOOPBACK, &requested.bytes())
                .redirected()[0],
            4
        );
    }
    for answer in [
        tcp(PUBLISHED, OWN_CLIENTS[0], SYN | ACK),
        udp(PUBLISHED, OWN_CLIENTS[0]),
    ] {
        assert_eq!(
            world.tunnel(INGRESS_VNI, PEER, &reply(answer)).redirected()[..2],
            [5, LOOPBACK]
        );
    }
    // Send a SYN without ACK through the tunnel, disguised as a backend's reply. The packet must be dropped. Otherwise
    // a remote node could open connections to processes on this host.
    let opening = reply(syn(PUBLISHED, OWN_CLIENTS[0]));
    world
        .tunnel(INGRESS_VNI, PEER, &opening)
        .dropped(DropReason::TunnelReply);
}

#[test]
fn external_request_with_spoofed_local_source_is_not_load_balanced() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[RIA]);
    for client in own_clients() {
        world.uplink(&udp(client, PUBLISHED)).passed();
    }
    assert_eq!(world.flows(), (0, 0));
}

#[test]
fn syn_ack_and_rst_without_conntrack_entry_are_not_forwarded() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let reset = tcp(PUBLISHED, FROM, RST).no_payload().seq(77, 0).generated();
    let answer = tcp(FROM, PUBLISHED, SYN | ACK).seq(5, 77);
    world
        .uplink(&answer)
        .rejected_to_uplink(DropReason::NoFlow, reset);
    world
        .uplink(&tcp(FROM, PUBLISHED, RST))
        .dropped(DropReason::NoFlow);
}

#[test]
fn tunnelled_reply_from_wrong_node_or_port_is_dropped() {
    let mut world = World::new();
    world.publish(8080, 80, TCP, &[RIA]);
    let answer = || reply(tcp(PUBLISHED, FROM, SYN | ACK));
    // This node has not seen the client's request yet, but it accepts a tunnelled reply from any peer. The reply could
    // be genuine, because a node forgets the requests that it has forwarded when it restarts.
    world.tunnel(INGRESS_VNI, PEER2, &answer()).redirected();
    world.uplink(&syn(FROM, PUBLISHED)).redirected();
    world
        .tunnel(INGRESS_VNI, PEER2, &answer())
        .dropped(DropReason::TunnelReply);
    world.tunnel(INGRESS_VNI, PEER, &answer()).redirected();
    for forged in [tcp("192.0.2.11:22", FROM, ACK), udp("192.0.2.11:8080", FROM)] {
        world
            .tunnel(INGRESS_VNI, PEER, &reply(forged))
            .dropped(DropReason::TunnelReply);
    }
    world.unpublish(8080, TCP);
    world
        .tunnel(INGRESS_VNI, PEER, &reply(tcp(PUBLISHED, FROM, ACK)))
        .redirected();
}

/// Two peer nodes tunnel the same client request to this node. The conntrack entry must record the last peer that
/// forwarded the request. The request's destination IP address belongs to no node, so neither peer is rejected for
/// forwarding another node's request.
#[test]
fn conntrack_entry_stores_last_peer_that_forwarded_the_request() {
    for (protocol, first) in [(TCP, syn as fn(&str, &str) -> Packet), (UDP, udp)] {
        let mut world = World::new();
        world.publish(8080, 80, protocol, &[BOB]);
        let requested = || first(FROM, "198.51.100.9:8080").dmac(request_mac(BOB));
        let node = |world: &mut World| {
            world
                .flow(&request_key(FROM, "198.51.100.9:8080", protocol))
                .unwrap()
                .node
        };
        world.tunnel(INGRESS_VNI, PEER2, &requested()).redirected();
        assert_eq!(node(&mut world), ip(PEER2));
        world.tunnel(INGRESS_VNI, PEER, &requested()).redirected();
        assert_eq!(node(&mut world), ip(PEER));
    }
}

#[test]
fn tunnelled_reply_is_dropped_if_its_inner_destination_is_vxlan_port() {
    let mut world = World::new();
    world.publish(8080, 80, UDP, &[RIA]);
    let sent = reply(udp(PUBLISHED, "192.0.2.13:4789"));
    world
        .tunnel(INGRESS_VNI, PEER, &sent)
        .dropped(DropReason::ForgedTunnel);
}

#[test]
fn outgoing_udp_from_node_address_to_vxlan_port_is_dropped() {
    let mut world = World::new();
    let mut leave = |packet: Packet| {
        world
            .frame(program::UPLINK_EGRESS, UPLINK, &packet.bytes())
            .lost(DropReason::ForgedTunnel)
    };
    for to in ["192.0.2.12:4789", "255.255.255.255:4789", "224.0.0.1:4789"] {
        assert!(leave(udp("192.0.2.11:40000", to)), "{to}");
        assert!(leave(udp("192.0.2.11:40000", to).ip_options()), "{to}");
    }
    // Only UDP packets from the node's address to the VXLAN port (4789) are dropped. Packets with another destination
    // port, protocol or source address are allowed.
    assert!(!leave(udp("192.0.2.11:4789", "192.0.2.12:53")));
    assert!(!leave(tcp("192.0.2.11:40000", "192.0.2.12:4789", ACK)));
    assert!(!leave(udp("192.0.2.77:40000", "192.0.2.12:4789")));
}

also_over_ipv6![
    forged_reply_to_host_process_is_dropped,
    external_request_with_spoofed_local_source_is_not_load_balanced,
    syn_ack_and_rst_without_conntrack_entry_are_not_forwarded,
    tunnelled_reply_from_wrong_node_or_port_is_dropped,
    conntrack_entry_stores_last_peer_that_forwarded_the_request,
    tunnelled_reply_is_dropped_if_its_inner_destination_is_vxlan_port,
];
