//! Probes between nodes (`mesh_abi::probe`). Their answers end here, too: no firewall of the node hides them, and no flood
//! pushes them out of a socket.

use mesh_abi::{Be16, conntrack::UDP, counter::Path, probe::PROBE_PORT};

use crate::{
    buffer::Buffer,
    maps::{CONFIG, PEERS, PROBED_PEERS},
    nat,
    parse::{Packet, PacketKind},
    verdict::{Reject, Verdict, count},
};

const PORT: Be16 = Be16::new(PROBE_PORT);

/// Bytes of a probe with its IP and UDP headers: fewer than any packet has that is taken for one of a known flow.
const LENGTH: u16 = 36;

/// Whether it is another node's probe, or its answer to one.
#[inline(always)]
pub fn is_probe(packet: &Packet) -> bool {
    packet.total == LENGTH
        && packet.protocol == UDP
        && packet.kind == PacketKind::Transport
        && (packet.tuple.sport == PORT || packet.tuple.dport == PORT)
        && CONFIG.get(0).is_some_and(|config| config.data_path_addr == packet.dst)
        && PEERS.get_ptr(packet.src).is_some()
}

/// Answers a probe, or counts an answer.
#[inline(always)]
pub fn receive(packet: &mut Packet) -> Result<Verdict, Reject> {
    if packet.tuple.sport == PORT {
        count_answer(packet);
        return Ok(Verdict::DROP);
    }
    let back = packet.tuple.reversed();
    nat::rewrite(packet, &back)?;
    count(packet.skb, Path::Probe);
    Ok(Verdict::uplink(packet.skb.ifindex()))
}

#[inline(always)]
fn count_answer(packet: &Packet) {
    let Some(peer) = PROBED_PEERS.get_ptr_mut(packet.src) else { return };
    // SAFETY: map memory outlives the run. Of two CPUs that count at once, one is enough.
    let peer = unsafe { &mut *peer };
    if packet.skb.load(packet.l4 + 8).map(u64::from_ne_bytes) == Some(peer.token) {
        peer.answers += 1;
    }
}
