//! Echoes the UDP packets with which nodes test their connectivity (see `mesh_abi::probe`). A liveness probe tests
//! whether a peer node is up. A path check tests the VXLAN tunnel to a peer, and can have any size.
//!
//! This module also counts probe replies. They are counted in eBPF so that a host firewall or a full socket buffer
//! cannot drop them first.

use mesh_abi::conntrack::UDP;
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::NodeConfig;
use mesh_abi::probe::{ACCEPTS_REPORT, CHECK_MARK, CHECK_VNI, PROBE_PORT, REPORT_LEN};
use mesh_abi::{Be16, Be32};

use crate::lb::uplinks::own_address;
use crate::maps::{CONFIG, PEERS, PROBED_PEERS, WITHDRAWALS};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Cover, Skb};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_LEN, IP_LEN, Packet, PacketKind, address, nat, socket};
use crate::shared::{Lookup, store};

const PORT: Be16 = Be16::new(PROBE_PORT);

/// Length of a node-to-node liveness probe in bytes, including its IP and UDP headers. Packets this short never match
/// the flow cache.
const LENGTH: u16 = 36;

/// Length of a reply with a withdrawal report in bytes, including its IP and UDP headers.
const LENGTH_WITH_REPORT: u16 = LENGTH + REPORT_LEN as u16;

/// Byte offsets of a probe's UDP header, its token and the report, from the start of the Ethernet frame.
const UDP_AT: u32 = ETH_LEN + IP_LEN;
const TOKEN_AT: u32 = UDP_AT + 8;
const REPORT_AT: u32 = TOKEN_AT + 8;

/// Returns whether the packet comes from a peer node and is either a liveness probe or a reply to one of this node's
/// probes. A reply can have any length, so that its flow never enters the flow cache.
#[inline(always)]
pub fn is_probe(packet: &Packet) -> bool {
    let has_probe_ports = if packet.tuple.dport == PORT {
        packet.total == LENGTH
    } else {
        packet.tuple.sport == PORT
    };
    has_probe_ports
        && packet.protocol == UDP
        && packet.kind == PacketKind::Transport
        && CONFIG
            .get(0)
            .is_some_and(|config| config.data_path_addr == packet.dst)
        && PEERS.get_ptr(packet.src).is_some()
}

/// Echoes a liveness probe to its sender, or counts a reply to one of this node's probes.
///
/// A reply is counted only if its payload starts with the token stored in `PROBED_PEERS`. Other replies are passed to the host,
/// because they may belong to the daemon's own connectivity tests.
#[inline(always)]
pub fn receive(packet: &mut Packet) -> Result<Verdict, Reject> {
    if packet.tuple.sport == PORT {
        return Ok(if count_reply(packet) {
            Verdict::DROP
        } else {
            Verdict::PASS
        });
    }
    let back = packet.tuple.reversed();
    nat::rewrite(packet, &back)?;
    if packet.l4 == UDP_AT {
        append_report(packet.skb)?;
    }
    count(packet.skb, Path::Probe);
    Ok(Verdict::uplink(packet.skb.ifindex()))
}

/// Appends this node's withdrawal report to an echoed probe, if the report is not empty and the peer accepts it.
#[inline(never)]
fn append_report(skb: Skb) -> Result<(), DropReason> {
    let Some(report) = WITHDRAWALS.get(0) else {
        return Ok(());
    };
    if report.bytes[0][0] == 0 || skb.load(TOKEN_AT) != Some(ACCEPTS_REPORT) {
        return Ok(());
    }
    if skb.resize(ETH_LEN + u32::from(LENGTH_WITH_REPORT)).is_err() {
        // The kernel cannot extend every packet. A plain echo still shows that the node is up.
        return Ok(());
    }
    skb.store(REPORT_AT, report)?;
    skb.store(ETH_LEN + 2, &LENGTH_WITH_REPORT.to_be())?;
    skb.store(UDP_AT + 4, &(LENGTH_WITH_REPORT - IP_LEN as u16).to_be())?;
    let growth = u32::from((REPORT_LEN as u16).to_be());
    skb.fix_ip_checksum(ETH_LEN + 10, growth)?;
    skb.fix_checksum(UDP_AT + 6, growth, Cover::Pseudo, true)?;
    skb.fix_checksum(UDP_AT + 6, growth, Cover::Body, true)
}

/// Counts a reply and stores its withdrawal report. Returns `false` if the reply lacks the token.
#[inline(always)]
fn count_reply(packet: &Packet) -> bool {
    let Some(peer) = PROBED_PEERS.lookup(packet.src) else {
        return false;
    };
    let counts = packet.skb.load(packet.l4 + 8).map(u64::from_ne_bytes) == Some(peer.get().token);
    if counts {
        // SAFETY: the pointer is valid, and the reference ends with this block. meshd verifies the report's checksum,
        // which detects a concurrent write.
        let report = unsafe { &mut *(&raw mut (*peer.as_ptr()).report).cast::<[u8; REPORT_LEN]>() };
        if packet.total != LENGTH_WITH_REPORT || !packet.skb.load_into(REPORT_AT, report) {
            report[0] = 0;
        }
        // Increment the peer's reply counter without an atomic operation. If two CPUs race, one increment is lost. That
        // is harmless, because the remaining increment still shows that the peer replied.
        store!(peer, answers = peer.get().answers + 1);
    }
    counts
}

/// Returns a verdict that sends a connectivity test packet through the VXLAN tunnel. The packet's destination IP
/// address is used as the remote end of the tunnel.
#[inline(always)]
pub fn send_check(skb: Skb, config: &NodeConfig) -> Verdict {
    match skb.load(ETH_LEN + 16) {
        Some(node) => Verdict::tunnel(config.vxlan_ifindex, CHECK_VNI, address(node), u32::MAX),
        None => Verdict::PASS,
    }
}

/// Handles a packet of a path check, which tests the tunnel between this node and `node`.
///
/// A request is echoed back through the tunnel. A reply is delivered to the host, whose kernel verifies the reply's
/// checksum.
#[inline(always)]
pub fn receive_check(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    let is_datagram = packet.protocol == UDP && packet.kind == PacketKind::Transport;
    if !is_datagram || packet.src != node || packet.dst != config.data_path_addr {
        return Err(DropReason::TunnelMark.into());
    }
    if packet.tuple.sport != PORT && packet.tuple.dport == PORT {
        let back = packet.tuple.reversed();
        nat::rewrite(packet, &back)?;
        count(packet.skb, Path::Probe);
        return Ok(send_check(packet.skb, config));
    }
    match own_address(packet.dst) {
        Some(own) if socket::mark(packet.skb, &packet.tuple, UDP) == CHECK_MARK => {
            nat::set_macs(packet.skb, own.mac, own.mac)?;
            Ok(Verdict::inject(own.ifindex))
        }
        // Drop the packet without counting the drop. The packet may be harmless: a probe reply that arrived after the
        // daemon had closed its socket.
        _ => Ok(Verdict::DROP),
    }
}
