//! Tests for load balancing and NAT through VIPs.

use std::collections::BTreeSet;

use aya::maps::{MapData, PerCpuArray, PerCpuValues};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, State};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::map;
use mesh_abi::net::{EndpointKey, Frontend};
use mesh_abi::record::Event;

use crate::packet::{ACK, FIN, RST, SYN, error, syn, tcp, udp};
use crate::world::{ANN, ANN_IF, BLUE, BOB, BOB_IF, GATEWAY, PEER, RIA, World, key, tuple};

const ANN_PORT: &str = "10.0.1.10:40000";
const VIP_PORT: &str = "10.0.1.100:80";
const BOB_PORT: &str = "10.0.1.11:80";
const RIA_PORT: &str = "10.0.1.20:80";
const TCP: u8 = 6;
const UDP: u8 = 17;

#[test]
fn syn_to_vip_reaches_local_backend() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    world.counted(Path::VipForward, 1);
    assert_eq!(world.flows(), (2, 0));
}

#[test]
fn syn_to_vip_is_tunnelled_to_remote_backend() {
    let mut world = World::new();
    world.vip(&[RIA]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .enters_tunnel(BLUE, PEER, syn(ANN_PORT, RIA_PORT));
}

#[test]
fn vip_flow_creates_conntrack_entries_for_both_directions() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let forward: Flow = world
        .get(map::FLOWS_OPENING, &key(BLUE, ANN_PORT, VIP_PORT, TCP))
        .unwrap();
    assert_eq!(forward.rewrite, tuple(ANN_PORT, BOB_PORT));
    assert_eq!(
        (forward.backend, forward.service, forward.partner_vni),
        (BOB, 7, BLUE)
    );
    assert_eq!(
        (forward.direction, forward.kind),
        (Direction::Forward as u8, Kind::Vip as u8)
    );
    let reverse: Flow = world
        .get(map::FLOWS_OPENING, &key(BLUE, BOB_PORT, ANN_PORT, TCP))
        .unwrap();
    assert_eq!(reverse.rewrite, tuple(VIP_PORT, ANN_PORT));
    assert_eq!(
        (reverse.direction, reverse.state),
        (Direction::Reverse as u8, State::Opening as u8)
    );
}

#[test]
fn source_address_of_reply_from_local_backend_is_rewritten_to_vip() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    world.counted(Path::VipReverse, 1);
}

#[test]
fn source_of_reply_from_remote_backend_is_rewritten_to_vip() {
    let mut world = World::new();
    world.vip(&[RIA]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .enters_tunnel(BLUE, PEER, syn(ANN_PORT, RIA_PORT));
    let reply = tcp(RIA_PORT, ANN_PORT, SYN | ACK);
    world
        .tunnel(BLUE, PEER, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
}

/// Completes a TCP handshake between the client task `ANN` and the backend task `BOB`, through the service's VIP.
fn connect(world: &mut World) {
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let reply = tcp(BOB_PORT, ANN_PORT, SYN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
    let last = tcp(ANN_PORT, VIP_PORT, ACK);
    world
        .task(ANN_IF, &last)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
}

#[test]
fn three_way_handshake_establishes_flow() {
    let mut world = World::new();
    world.vip(&[BOB]);
    connect(&mut world);
    assert_eq!(world.flows(), (0, 2));
    for (_, flow) in world.all::<FlowKey, Flow>(map::FLOWS) {
        assert_eq!(flow.state, State::Established as u8);
    }
    let data = tcp(ANN_PORT, VIP_PORT, ACK);
    world
        .task(ANN_IF, &data)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
    let reply = tcp(BOB_PORT, ANN_PORT, ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, ACK));
}

#[test]
fn ack_without_syn_ack_does_not_establish_flow() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &syn(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, syn(ANN_PORT, BOB_PORT));
    let forged = tcp(ANN_PORT, VIP_PORT, ACK);
    world
        .task(ANN_IF, &forged)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, ACK));
    assert_eq!(world.flows(), (2, 0));
}

#[test]
fn flow_is_reported_as_closed_exactly_once_after_both_sides_send_fin() {
    let mut world = World::new();
    world.vip(&[BOB]);
    connect(&mut world);
    let fin = tcp(ANN_PORT, VIP_PORT, FIN | ACK);
    world
        .task(ANN_IF, &fin)
        .reaches_task(BOB_IF, tcp(ANN_PORT, BOB_PORT, FIN | ACK));
    let half: Flow = world
        .get(map::FLOWS, &key(BLUE, BOB_PORT, ANN_PORT, TCP))
        .unwrap();
    assert_eq!(half.state, State::Established as u8);
    let reply = tcp(BOB_PORT, ANN_PORT, FIN | ACK);
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, FIN | ACK));
    world
        .task(BOB_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, FIN | ACK));
    for (_, flow) in world.all::<FlowKey, Flow>(map::FLOWS) {
        assert_eq!(flow.state, State::Closing as u8);
    }
    let events: Vec<u8> = world.records().iter().map(|record| record.event).collect();
    assert_eq!(events, [Event::New as u8, Event::Closed as u8]);
}

#[test]
fn flow_event_has_original_and_translated_addresses_when_backend_resets_connection() {
    let mut world = World::new();
    world.vip(&[BOB]);
    connect(&mut world);
    let reset = tcp(BOB_PORT, ANN_PORT, RST);
    world
        .task(BOB_IF, &reset)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, RST));
    let record = world.records()[1];
    assert_eq!(record.original, tuple(ANN_PORT, VIP_PORT));
    assert_eq!(record.translated, tuple(ANN_PORT, BOB_PORT));
    assert_eq!((record.vni, record.event), (BLUE, Event::Closed as u8));
}

#[test]
fn udp_flow_keeps_its_backend() {
    let mut world = World::new();
    world.vip(&[BOB, RIA]);
    let first = world.task(ANN_IF, &udp(ANN_PORT, VIP_PORT)).destination();
    for _ in 0..3 {
        assert_eq!(world.task(ANN_IF, &udp(ANN_PORT, VIP_PORT)).destination(), first);
    }
}

#[test]
fn established_udp_flow_of_task_cannot_be_evicted() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    world
        .task(BOB_IF, &udp(BOB_PORT, ANN_PORT))
        .reaches_task(ANN_IF, udp(VIP_PORT, ANN_PORT));
    assert_eq!(world.flows(), (2, 0));
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    assert_eq!(world.flows(), (0, 2), "the flow should have left the LRU map");
    for (_, flow) in world.all::<FlowKey, Flow>(map::FLOWS) {
        assert_eq!(flow.state, State::Established as u8);
    }
}

#[test]
fn vip_nat_preserves_absent_udp_checksum() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let sent = udp(ANN_PORT, VIP_PORT).no_checksum();
    world
        .task(ANN_IF, &sent)
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT).no_checksum());
}

#[test]
fn udp_checksum_that_is_zero_after_nat_is_sent_as_0xffff() {
    let mut world = World::new();
    world.vip(&[BOB]);
    // Find a payload whose UDP checksum is zero after NAT. Zero means "no checksum" (RFC 768), so the dataplane must
    // write `0xffff` instead.
    let expected = (0..=u16::MAX)
        .map(|word| udp(ANN_PORT, BOB_PORT).payload(&word.to_be_bytes()))
        .find(|packet| packet.bytes()[40..42] == [0, 0])
        .unwrap();
    let mut bytes = expected.bytes();
    let payload = bytes[42..].to_vec();
    bytes[40..42].copy_from_slice(&[0xff, 0xff]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT).payload(&payload))
        .reaches_task(BOB_IF, bytes);
}

#[test]
fn vip_balances_new_flows_round_robin() {
    let mut world = World::new();
    world.vip(&[ANN, BOB, RIA]);
    let mut selected = vec![];
    for port in 40_000..40_006 {
        let sent = syn(&format!("10.0.1.10:{port}"), VIP_PORT);
        selected.push(world.task(ANN_IF, &sent).destination());
    }
    assert_eq!(selected[..3], selected[3..]);
    selected.sort_unstable();
    selected.dedup();
    assert_eq!(selected.len(), 3, "every backend should be selected");
}

#[test]
fn round_robin_starts_at_random_backend() {
    let mut world = World::new();
    world.vip(&[ANN, BOB, RIA]);
    let index = world.all::<EndpointKey, Frontend>(map::VIPS)[0].1.round_robin;
    let mut selected = BTreeSet::new();
    // The chance that 64 random starts miss a backend is below one in ten billion.
    for port in 40_000..40_064 {
        let mut counters: PerCpuArray<&mut MapData, u32> = world.map(map::ROUND_ROBIN);
        let zeros = vec![0_u32; counters.get(&index, 0).unwrap().len()];
        counters
            .set(index, PerCpuValues::try_from(zeros).unwrap(), 0)
            .unwrap();
        selected.insert(
            world
                .task(ANN_IF, &syn(&format!("10.0.1.10:{port}"), VIP_PORT))
                .destination(),
        );
    }
    assert_eq!(selected.len(), 3, "{selected:?}");
}

#[test]
fn task_that_reaches_itself_through_vip_sees_gateway_as_source() {
    let mut world = World::new();
    world.vip(&[ANN]);
    let sent = syn(ANN_PORT, VIP_PORT);
    world
        .task(ANN_IF, &sent)
        .reaches_task(ANN_IF, syn("10.0.1.1:40000", "10.0.1.10:80"));
    world.counted(Path::Hairpin, 1);
    let reply = tcp("10.0.1.10:80", "10.0.1.1:40000", SYN | ACK);
    world
        .task(ANN_IF, &reply)
        .reaches_task(ANN_IF, tcp(VIP_PORT, ANN_PORT, SYN | ACK));
}

#[test]
fn vip_without_backends_rejects_requests() {
    let mut world = World::new();
    world.vip(&[]);
    let sent = syn(ANN_PORT, VIP_PORT).seq(41, 0);
    let reset = tcp(VIP_PORT, ANN_PORT, RST | ACK)
        .no_payload()
        .seq(0, 42)
        .generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoBackend, ANN_IF, reset);
    let sent = udp(ANN_PORT, VIP_PORT);
    let unreachable = error(GATEWAY, "10.0.1.10", 3, 3, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoBackend, ANN_IF, unreachable);
}

#[test]
fn vip_replies_with_rst_if_tcp_segment_has_no_conntrack_entry() {
    let mut world = World::new();
    world.vip(&[BOB]);
    let sent = tcp(ANN_PORT, VIP_PORT, ACK).seq(5, 77);
    let reset = tcp(VIP_PORT, ANN_PORT, RST).no_payload().seq(77, 0).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::NoFlow, ANN_IF, reset);
}

#[test]
fn tcp_reset_to_vip_without_conntrack_entry_is_dropped() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &tcp(ANN_PORT, VIP_PORT, RST))
        .dropped(DropReason::NoFlow);
}

#[test]
fn flow_to_a_removed_backend_is_reset() {
    let mut world = World::new();
    world.vip(&[BOB]);
    connect(&mut world);
    world.remove_endpoint(BOB);
    let sent = tcp(ANN_PORT, VIP_PORT, ACK).seq(5, 77);
    let reset = tcp(VIP_PORT, ANN_PORT, RST).no_payload().seq(77, 0).generated();
    world
        .task(ANN_IF, &sent)
        .rejected(DropReason::BackendGone, ANN_IF, reset);
}

#[test]
fn backend_selection_skips_removed_endpoint() {
    let mut world = World::new();
    world.vip(&[99, RIA]);
    for port in 40_000..40_004 {
        let from = format!("10.0.1.10:{port}");
        world
            .task(ANN_IF, &syn(&from, VIP_PORT))
            .enters_tunnel(BLUE, PEER, syn(&from, RIA_PORT));
    }
}

#[test]
fn vip_is_scoped_to_its_network() {
    let mut world = World::new();
    world.vip(&[BOB]);
    world
        .task(ANN_IF, &udp(ANN_PORT, VIP_PORT))
        .reaches_task(BOB_IF, udp(ANN_PORT, BOB_PORT));
    assert!(
        world
            .get::<FlowKey, Flow>(map::FLOWS_OPENING, &key(BLUE, ANN_PORT, VIP_PORT, UDP))
            .is_some()
    );
    // Send to the same VIP from a task in another network. The VIP does not exist there, so the packet is rejected.
    let sent = udp("10.0.1.11:40000", VIP_PORT);
    let reply = error(GATEWAY, "10.0.1.11", 3, 1, 0, &sent)
        .generated()
        .smac(sent.dmac);
    world
        .task(crate::world::CID_IF, &sent)
        .rejected(DropReason::NoEndpoint, crate::world::CID_IF, reply);
}
