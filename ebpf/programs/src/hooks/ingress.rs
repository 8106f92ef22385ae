//! Published ports, with the client's address kept.
//!
//! The node that receives a request picks the backend and, when that is on another node, sends the packet
//! unmodified through the tunnel. The backend's node rewrites it, remembers whose request it was, and answers
//! through that node, or straight to the client in its name.

use mesh_abi::Be32;
use mesh_abi::addressing::{
    INGRESS_VNI, REPLY_MARK, REQUEST_MARK, SEARCH_MARK, THROUGH_MAC, UNKNOWN_MARK, mac_number, mac_of,
    marked_mac,
};
use mesh_abi::conntrack::{Direction, Flow, FlowKey, Kind, REPLY_THROUGH, SOUGHT, State, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, Frontend, NodeConfig, PublishedKey, SHARED};

use crate::conntrack::tables::find;
use crate::conntrack::{self, known_flows};
use crate::hooks::egress;
use crate::lb::uplinks::{self, own_address};
use crate::lb::{self, Balance, forwarded_ports, hashed, host_reply, ingress_reply, owner_search};
use crate::maps::{CONFIG, PEERS, PUBLISHED_PORTS, config};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{ETH_IPV4, Frame, Header, Packet, PacketKind, early_fragments, local_reply, nat};
use crate::shared::{Lookup, Shared};
use crate::tunnel::{encryption, overlay, probe};

/// On an uplink. What is no request for a published port, and no answer to a task, is the host's.
#[inline(always)]
pub fn from_uplink(skb: Skb) -> Result<Verdict, Reject> {
    let mut header = Header::new(INGRESS_VNI);
    let mut packet = Packet::new(skb, &mut header);
    let frontend = requested(&mut packet);
    if probe::is_probe(&packet) {
        return probe::receive(&mut packet);
    }
    let came = known_flows::key(&packet, known_flows::by_uplink(skb.ifindex()));
    let verdict = match frontend {
        Some(_) if packet.has_options() => return Err(DropReason::IpOptions.into()),
        Some(frontend) => request(&mut packet, frontend, config()?)?,
        None => no_request(&mut packet)?,
    };
    known_flows::note(&packet, &came, &verdict, Be32::ZERO);
    Ok(verdict)
}

/// An answer to a task, or the host's.
#[inline(always)]
fn no_request(packet: &mut Packet) -> Result<Verdict, Reject> {
    if let Some(flow) = egress::answered(packet) {
        return egress::to_task(packet, flow);
    }
    if encryption::is_strangers(packet) {
        return Err(DropReason::NotPeer.into());
    }
    early_fragments::keep(packet, Be32::ZERO);
    packet.settled = 1;
    count(packet.skb, Path::Pass);
    Ok(Verdict::PASS)
}

/// The published port that the packet asks for, or that an error about a reply is for.
#[inline(always)]
fn requested(packet: &mut Packet) -> Option<&'static Frontend> {
    let frame = Frame::read(packet.skb).ok()?;
    if frame.ether_type != ETH_IPV4 {
        return None;
    }
    packet.read_ip().ok()?;
    packet.read_transport().ok()?;
    let flow = matches!(packet.kind, PacketKind::Transport | PacketKind::Fragment | PacketKind::IcmpError);
    let frontend = if flow && packet.dst == packet.tuple.dst {
        published(&packet.tuple, packet.protocol, packet.dst)
    } else {
        None
    };
    // The node's own processes ask over the loopback interface: here somebody uses their name, to be answered there.
    frontend.filter(|_| !host_reply::is_own_client(packet.tuple.src))
}

/// The published port that a packet with this tuple is for, as this node has it on `address`.
#[inline(always)]
pub fn published(tuple: &Tuple, protocol: u8, address: Be32) -> Option<&'static Frontend> {
    let key =
        PublishedKey { address: CONFIG.get(0)?.data_path_addr, port: tuple.dport, protocol, reserved: 0 };
    let frontend = PUBLISHED_PORTS.lookup(key)?;
    (address == key.address || own_address(address).is_some()).then_some(frontend)
}

/// A request that a client sent to this node: refusals go back out of the uplink.
#[inline(always)]
fn request(packet: &mut Packet, frontend: &Frontend, config: &NodeConfig) -> Result<Verdict, Reject> {
    if is_martian(packet.src, packet.dst) {
        return Err(DropReason::Martian.into());
    }
    uplinks::note_request(packet.skb, packet.tuple.src, packet.dst);
    let (uplink, key) = (packet.skb.ifindex(), packet.key());
    let is_hashed = frontend.is_hashed() && !hashed::is_remembered(packet, &key);
    let received = match is_hashed.then(|| hashed::backend(frontend, &key)).flatten() {
        Some(backend) => {
            packet.settled = packet.goes_on().into();
            pass_on(packet, hashed::mark(packet.flags), backend, config)
        }
        None => receive(packet, frontend, config),
    };
    match received {
        Ok(verdict) => Ok(verdict),
        Err(reject) => {
            let source = packet.dst;
            let made = local_reply::reject(packet, &reject, source);
            Ok(if made { Verdict::uplink(uplink) } else { Verdict::DROP })
        }
    }
}

/// Whether it is from or to a loopback address, which a task would take for its own.
#[inline(always)]
pub fn is_martian(src: Be32, dst: Be32) -> bool {
    src.bytes()[0] == 127 || dst.bytes()[0] == 127
}

/// Brings a request for a published port to a backend, here or elsewhere.
#[inline(always)]
pub fn receive(packet: &mut Packet, frontend: &Frontend, config: &NodeConfig) -> Result<Verdict, Reject> {
    let now = now();
    let key = packet.key();
    let (mut known, mut anew, mut mark) = (None, false, REQUEST_MARK);
    if let Some(flow) = find(&key).filter(|flow| flow.get().flags & SOUGHT == 0) {
        if flow.get().kind == Kind::Egress as u8 {
            // The port was published while a task used it.
            return egress::to_task(packet, flow);
        }
        if flow.get().kind == Kind::Published as u8 && is_taken_over(packet, flow, config.data_path_addr) {
            conntrack::forget(&key, flow);
        } else {
            known = lb::backend_of_flow(packet, &key, flow, now)?;
        }
        if let Some(backend) = known {
            if backend.ifindex != 0 {
                owner_search::follow_client(packet, flow, config.data_path_addr)?;
                return follow(packet, &key, flow, backend, Path::IngressLocal, now);
            }
            conntrack::touch(packet, &key, flow, now);
        }
        anew = known.is_none();
    } else if let Some(owner) = owner_search::next_owner(packet, &key, frontend)? {
        (known, mark) = (Some(owner), SEARCH_MARK);
    }
    let backend = match known {
        Some(backend) => backend,
        None => select_backend(packet, &key, frontend, Balance::of_request(packet, anew, now), now)?,
    };
    if backend.ifindex == 0 {
        return pass_on(packet, mark, backend, config);
    }
    start(packet, &key, backend, frontend, config.data_path_addr, Path::IngressLocal, now)
}

/// Whether a request that `node` has received begins anew what another node did. Whoever asks first is not who gets the replies
/// for ever: the request may have been invented, or its address moved.
#[inline(always)]
fn is_taken_over(packet: &Packet, flow: &Shared<Flow>, node: Be32) -> bool {
    flow.get().node != node
        && packet.starts()
        && (packet.protocol == UDP || flow.get().state == State::Opening as u8)
}

/// The backend of a request of no known flow. One on another node is remembered here.
#[inline(always)]
fn select_backend(
    packet: &Packet,
    key: &FlowKey,
    frontend: &Frontend,
    balance: Balance,
    now: u64,
) -> Result<&'static Endpoint, Reject> {
    let chosen = lb::select_backend(frontend, key, balance);
    let backend = chosen.ok_or(Reject::reset(DropReason::NoBackend))?;
    if backend.ifindex == 0 {
        if !packet.starts() && !packet.goes_on() {
            return Err(Reject::reset(DropReason::NoFlow));
        }
        conntrack::remember_remote(packet, key, backend.id, frontend.service, now);
    }
    Ok(backend)
}

/// Sends a request on to its backend's node, unmodified.
#[inline(always)]
fn pass_on(
    packet: &mut Packet,
    mark: u8,
    backend: &Endpoint,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    let mtu = overlay::tunnel_mtu(backend.node, config);
    overlay::fits(packet, mtu)?;
    forwarded_ports::note(packet.tuple.dport);
    count(packet.skb, Path::IngressOut);
    let beside_tunnels = packet.skb.ifindex() == config.uplink_ifindex;
    let from = if beside_tunnels { mac_of(config.data_path_addr) } else { THROUGH_MAC };
    nat::set_macs(packet.skb, from, marked_mac(mark, backend.id))?;
    Ok(overlay::encapsulate(packet, INGRESS_VNI, backend.node, mtu, config))
}

/// A packet of a known flow, to its backend here.
#[inline(always)]
fn follow(
    packet: &mut Packet,
    key: &FlowKey,
    flow: &Shared<Flow>,
    backend: &Endpoint,
    path: Path,
    now: u64,
) -> Result<Verdict, Reject> {
    let rewrite = flow.get().rewrite;
    conntrack::touch(packet, key, flow, now);
    to_backend(packet, &rewrite, backend, path)
}

/// A new flow, to a backend here; `node` received its request. One in mid-stream was forgotten, or its backend's kernel
/// resets it.
#[inline(always)]
fn start(
    packet: &mut Packet,
    key: &FlowKey,
    backend: &Endpoint,
    frontend: &Frontend,
    node: Be32,
    path: Path,
    now: u64,
) -> Result<Verdict, Reject> {
    if !packet.starts() && !packet.goes_on() {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    let mut flow = Flow {
        rewrite: Tuple { dst: backend.address, dport: frontend.target_port, ..packet.tuple },
        partner_vni: backend.vni,
        backend: backend.id,
        service: frontend.service,
        node,
        state: State::Opening as u8,
        direction: Direction::Forward as u8,
        kind: Kind::Published as u8,
        flags: if packet.skb.peek::<6, 6>() == Some(THROUGH_MAC) { REPLY_THROUGH } else { 0 },
        seen: now,
        number: packet.ack,
        created: 0,
    };
    conntrack::open(packet, key, &mut flow, now)?;
    to_backend(packet, &flow.rewrite, backend, path)
}

#[inline(always)]
fn to_backend(packet: &mut Packet, new: &Tuple, backend: &Endpoint, path: Path) -> Result<Verdict, Reject> {
    if backend.ifindex == 0 {
        return Err(Reject::reset(DropReason::NotLocal));
    }
    count(packet.skb, path);
    nat::rewrite(packet, new)?;
    overlay::deliver(packet, backend)
}

/// Out of the tunnel with the reserved VNI: a request that `node` received, or a reply to one of ours.
#[inline(always)]
pub fn from_tunnel(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    let marked = marked(packet.skb);
    match (marked >> 32) as u8 {
        SEARCH_MARK if !owner_search::owns(packet) => owner_search::disown(packet, node, config),
        UNKNOWN_MARK => {
            let frontend = published(&packet.tuple, packet.protocol, packet.dst).ok_or(DropReason::NoFlow)?;
            owner_search::disowned(packet, frontend, node)
        }
        REQUEST_MARK | SEARCH_MARK => tunnelled_request(packet, marked as u32, node, config),
        REPLY_MARK => tunnelled_reply(packet, node, config),
        _ => Err(DropReason::TunnelMark.into()),
    }
}

/// What the inner destination MAC says: the mark in the upper half, the number in the lower; 0 is neither.
#[inline(never)]
fn marked(skb: Skb) -> u64 {
    match Frame::read(skb) {
        Ok(frame) => u64::from(frame.dmac[1]) << 32 | u64::from(mac_number(frame.dmac)),
        Err(_) => 0,
    }
}

/// Refusals go back the way that replies go.
#[inline(always)]
fn tunnelled_request(
    packet: &mut Packet,
    id: u32,
    node: Be32,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    if packet.kind == PacketKind::LostFragment {
        return Err(DropReason::FragmentUnknown.into());
    }
    let reject = match accept(packet, id, node, config) {
        Ok(verdict) => return Ok(verdict),
        Err(reject) => reject,
    };
    let source = packet.dst;
    if local_reply::reject(packet, &reject, source) {
        ingress_reply::send(packet, node, true, config)
    } else {
        Ok(Verdict::DROP)
    }
}

#[inline(always)]
fn accept(packet: &mut Packet, id: u32, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    if matches!(packet.kind, PacketKind::EchoRequest | PacketKind::Other) {
        return Err(DropReason::Protocol.into());
    }
    if is_martian(packet.src, packet.dst) {
        return Err(DropReason::Martian.into());
    }
    // Requests to this node come in here: whoever sends one through the tunnel wants their replies.
    if own_address(packet.tuple.dst).is_some_and(|own| own.flags & SHARED == 0) {
        return Err(DropReason::TunnelMark.into());
    }
    // The same holds for a request to another node than the one that passes it on.
    if packet.tuple.dst != node && PEERS.lookup(packet.tuple.dst).is_some() {
        return Err(DropReason::TunnelMark.into());
    }
    nat::clamp_mss(packet, || overlay::tunnel_mtu(node, config))?;
    let now = now();
    let key = packet.key();
    if let Some(flow) = find(&key) {
        if flow.get().kind == Kind::Egress as u8 {
            return Err(DropReason::TunnelMark.into());
        }
        if is_taken_over(packet, flow, node) {
            conntrack::forget(&key, flow);
        } else if let Some(backend) = lb::backend_of_flow(packet, &key, flow, now)? {
            owner_search::follow_client(packet, flow, node)?;
            return follow(packet, &key, flow, backend, Path::IngressIn, now);
        }
    }
    let backend = lb::endpoint_by_id(id).ok_or(Reject::reset(DropReason::UnknownBackend))?;
    let frontend = published(&packet.tuple, packet.protocol, config.data_path_addr)
        .ok_or(Reject::reset(DropReason::UnknownPublished))?;
    if backend.ifindex == 0 {
        return Err(Reject::reset(DropReason::NotLocal));
    }
    if !backend.is_behind(frontend) {
        return Err(Reject::reset(DropReason::UnknownBackend));
    }
    start(packet, &key, backend, frontend, node, Path::IngressIn, now)
}

/// A reply on its way through this node, which received the request. Any node may invent one: the backend's is believed where
/// the request is remembered, otherwise only in the name of a published port, and not by the node's own processes.
#[inline(always)]
fn tunnelled_reply(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    own_address(packet.src).ok_or(DropReason::TunnelReply)?;
    let asked = packet.tuple.reversed();
    let key = FlowKey::new(INGRESS_VNI, asked, packet.protocol);
    let own_client = host_reply::is_own_client(packet.dst);
    match conntrack::of_request(&key, now()) {
        Some(flow) if flow.get().kind != Kind::Remote as u8 => return Err(DropReason::TunnelReply.into()),
        Some(_) if own_client && packet.is_syn() => return Err(DropReason::TunnelReply.into()),
        Some(flow) => {
            if lb::endpoint_by_id(flow.get().backend).is_some_and(|backend| backend.node != node) {
                return Err(DropReason::TunnelReply.into());
            }
            if packet.kind == PacketKind::Transport && flow.get().flags & SOUGHT == 0 {
                conntrack::note_remote_reply(packet, &key, flow);
            }
        }
        None if own_client || published(&asked, packet.protocol, asked.dst).is_none() => {
            return Err(DropReason::TunnelReply.into());
        }
        None => {}
    }
    if own_client {
        return host_reply::send(packet);
    }
    // It would pass for a tunnel of this node.
    if packet.protocol == UDP && packet.tuple.dport == config.data_path_port {
        return Err(DropReason::ForgedTunnel.into());
    }
    let uplink = uplinks::to_client(packet.skb, packet.dst, packet.src).ok_or(DropReason::NoRoute)?;
    packet.settled = 1;
    count(packet.skb, Path::ReplyIn);
    Ok(Verdict::uplink(uplink))
}
