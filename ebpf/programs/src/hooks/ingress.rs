//! The `uplink_ingress` hook: load balancing for published ports, preserving the client's address.
//!
//! The node that receives a request selects the backend. If the backend is on another node, the IP packet is tunnelled
//! there unmodified. The backend's node applies NAT and records which node received the request. It sends replies back
//! through that node, or directly to the client with that node's source address.
//!
//! ```text
//! uplink -> uplink_ingress -+- published port -+- local backend --> NAT -> task
//!                           |                  +- remote backend -> tunnel -> NAT -> task
//!                           +- tunnel packet --> decapsulate -> hooks::overlay
//!                           +- egress reply ---> reverse NAT -> task
//!                           +- probe ----------> echo to the sender
//!                           +- otherwise ------> host
//!
//! task -> task_egress -> reverse NAT -+- tunnel -> receiving node -> client
//!                                     +- uplink -> client (local request or direct reply)
//! ```

use mesh_abi::Be32;
use mesh_abi::addressing::{
    INGRESS_VNI, LOOPBACK_CLIENT, REPLY_MARK, REPLY_VIA_INGRESS_MAC, REQUEST_MARK, SEARCH_MARK, UNKNOWN_MARK,
    mac_number, mac_of, marked_mac,
};
use mesh_abi::conntrack::{Flow, FlowKey, Kind, REPLY_VIA_INGRESS, SEEKING_OWNER, State, Tuple, UDP};
use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, Frontend, HAS_IPV6, NodeConfig, PublishedKey, SHARED, TRANSLATED};

use crate::conntrack::ends::join_flow;
use crate::conntrack::tables::find;
use crate::conntrack::{self, flow_cache};
use crate::hooks::egress;
use crate::lb::uplinks::{self, own_address};
use crate::lb::{self, Balance, hashed, hold, host_reply, ingress_reply, owner_search};
use crate::maps::{CONFIG, FORWARDED_PORTS, PUBLISHED_PORTS, config};
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, now};
use crate::packet::verdict::{Reject, Verdict, count};
use crate::packet::{Frame, MIN_TTL, Packet, PacketKind, early_fragments, local_reply, nat, translation};
use crate::policy::{self, Role};
use crate::shared::{Lookup, Shared, store};
use crate::tunnel::{encryption, numbers, overlay, probe};
use crate::{ports, scratch};

/// Handles a packet that arrived on an uplink and was not decapsulated as tunnel traffic.
///
/// This function processes liveness probes from other nodes, requests to published ports, and replies to a task's
/// egress traffic. Other packets are passed to the host.
#[inline(always)]
pub fn from_uplink(skb: Skb) -> Result<Verdict, Reject> {
    // SAFETY: the program parses only this packet.
    let mut packet = Packet::new(skb, unsafe { scratch::header(INGRESS_VNI) }?);
    let frontend = requested(&mut packet);
    if probe::is_probe(&packet) {
        return probe::receive(&mut packet);
    }
    flow_cache::note_arrival(&packet, flow_cache::uplink_origin(skb.ifindex()), Be32::ZERO)?;
    let verdict = match frontend {
        Some(_) if packet.has_options() => return Err(DropReason::IpOptions.into()),
        Some(frontend) => request(&mut packet, frontend, config()?)?,
        None => other_traffic(&mut packet)?,
    };
    flow_cache::cache_verdict(&packet, &verdict);
    Ok(verdict)
}

/// Handles a packet that arrives on an uplink and is not addressed to a published port.
///
/// - A reply to a task's outbound connection goes to that task.
/// - Any other packet goes to the host.
#[inline(always)]
fn other_traffic(packet: &mut Packet) -> Result<Verdict, Reject> {
    if let Some(flow) = egress::find_reply_flow(packet) {
        check_forwardable(packet)?;
        return egress::to_task(packet, flow);
    }
    early_fragments::keep(packet, Be32::ZERO);
    packet.cacheable = 1;
    count(packet.skb, Path::Pass);
    Ok(Verdict::PASS)
}

/// Parses the packet and returns the load balancer entry (`Frontend`) of the published port that it is addressed to.
/// The packet can also be an ICMP error that quotes a reply from a published port. In that case, the result is the
/// entry of that port.
#[inline(always)]
fn requested(packet: &mut Packet) -> Option<&'static Frontend> {
    packet
        .read_network(Frame::read(packet.skb).ok()?.ether_type)
        .ok()?;
    packet.read_transport().ok()?;
    let flow = matches!(
        packet.kind,
        PacketKind::Transport | PacketKind::Fragment | PacketKind::IcmpError
    );
    let frontend = if flow && packet.dst == packet.tuple.dst {
        published(&packet.tuple, packet.protocol, packet.dst)
    } else {
        None
    };
    // Ignore a packet whose source is one of this node's own addresses. Host processes connect over the loopback
    // interface, so such a packet on an uplink is spoofed. If it were accepted, the backend's replies would be
    // delivered to the host.
    frontend.filter(|frontend| frontend.is_public() && !host_reply::is_own_client(packet.tuple.src))
}

/// Looks up the tuple's destination port among the published ports, and returns the port's load balancer frontend.
/// Returns `None` if the port is not published, or if `address` does not belong to this node.
#[inline(always)]
pub fn published(tuple: &Tuple, protocol: u8, address: Be32) -> Option<&'static Frontend> {
    let key = PublishedKey {
        address: CONFIG.get(0)?.data_path_addr,
        port: tuple.dport,
        protocol,
        reserved: 0,
    };
    let frontend = PUBLISHED_PORTS.lookup(key)?;
    (address == key.address || own_address(address).is_some()).then_some(frontend)
}

/// Handles a client's request to a published port. The request arrived on an uplink. If the request is rejected, any
/// TCP reset or ICMP error is sent through the same uplink.
#[inline(always)]
fn request(packet: &mut Packet, frontend: &Frontend, config: &NodeConfig) -> Result<Verdict, Reject> {
    check_forwardable(packet)?;
    join_flow(packet, false)?;
    uplinks::note_request(packet.skb, packet.tuple.src, packet.dst);
    let (skb, uplink) = (packet.skb, packet.skb.ifindex());
    if uplink != config.uplink_ifindex {
        // Clamp the MSS so that the backend's replies fit this uplink. A VPN interface usually has a smaller MTU than
        // the tasks' interfaces.
        nat::clamp_mss(packet, || skb.interface_mtu(uplink))?;
    }
    // The block frees the key's stack space.
    let hashed_backend = {
        let key = packet.key();
        let is_hashed = frontend.is_hashed() && !hashed::is_tracked(packet, &key);
        is_hashed.then(|| hashed::backend(frontend, &key)).flatten()
    };
    let received = match hashed_backend {
        Some(backend) => {
            packet.cacheable = packet.is_mid_stream().into();
            forward_to_node(packet, hashed::mark(packet.flags), backend, config)
        }
        None => receive(packet, frontend, config),
    };
    match received {
        Ok(verdict) => Ok(verdict),
        Err(reject) => {
            let source = packet.dst;
            let made = local_reply::reject(packet, &reject, source);
            Ok(if made {
                Verdict::uplink(uplink)
            } else {
                Verdict::DROP
            })
        }
    }
}

/// Fails if the kernel would not route this packet from an uplink to a container.
#[inline(always)]
fn check_forwardable(packet: &Packet) -> Result<(), DropReason> {
    if is_martian(packet.src, packet.dst) {
        return Err(DropReason::Martian);
    }
    if packet.ttl < MIN_TTL {
        Err(DropReason::TtlExceeded)
    } else {
        Ok(())
    }
}

/// Returns whether a packet from another machine cannot have these addresses (RFC 1812 section 5.3.7). A task would
/// treat a loopback address as local traffic, and an error reply to a multicast address would reach many hosts.
#[inline(always)]
pub fn is_martian(src: Be32, dst: Be32) -> bool {
    matches!(src.bytes()[0], 127 | 224..=239) || matches!(src.raw(), 0 | u32::MAX) || dst.bytes()[0] == 127
}

/// Sends a request for a published port to its local or remote backend, selecting a backend if the flow is new.
#[inline(always)]
pub fn receive(packet: &mut Packet, frontend: &Frontend, config: &NodeConfig) -> Result<Verdict, Reject> {
    let now = now();
    let key = packet.key();
    let (mut known, mut reopened, mut mark) = (None, false, REQUEST_MARK);
    if let Some(flow) = find(&key).filter(|flow| flow.get().flags & SEEKING_OWNER == 0) {
        if flow.get().kind == Kind::Egress as u8 && lb::endpoint_by_id(flow.get().backend).is_some() {
            // The packet is a reply to a task's outbound flow, so deliver it to that task. Such a reply arrives at a
            // published port if the task sent from its own published UDP port, or if a service published the port after
            // SNAT had chosen it. After the task is removed, these packets are treated as ordinary requests.
            return egress::to_task(packet, flow);
        }
        if flow.get().kind == Kind::Published as u8 && is_taken_over(packet, flow, config.data_path_addr) {
            conntrack::forget(&key, flow);
        } else {
            let has_same_path =
                flow.get().kind == Kind::Remote as u8 || flow.get().node == config.data_path_addr;
            known = lb::backend_of_flow(packet, &key, flow, has_same_path, now)?;
        }
        if let Some(backend) = known {
            if backend.ifindex != 0 {
                owner_search::follow_client(packet, flow, config.data_path_addr)?;
                return follow(packet, &key, flow, backend, Path::IngressLocal, now);
            }
            conntrack::touch(packet, &key, flow, now);
        }
        reopened = known.is_none();
    } else {
        // The backend's node enforces the policy. Check the client here as well, so that a flood from denied clients
        // creates no conntrack entries on this node.
        policy::check_client(
            packet,
            frontend.policy,
            frontend.target_port.get(),
            packet.dst,
            Role::Transit,
        )?;
        if let Some(owner) = owner_search::next_owner(packet, &key, frontend)? {
            (known, mark) = (Some(owner), SEARCH_MARK);
        }
    }
    let backend = match known {
        Some(backend) => backend,
        None => select_backend(
            packet,
            &key,
            frontend,
            Balance::of_request(packet, reopened, now),
            now,
        )?,
    };
    if backend.ifindex == 0 {
        return forward_to_node(packet, mark, backend, config);
    }
    start(
        packet,
        &key,
        backend,
        frontend,
        config.data_path_addr,
        Path::IngressLocal,
        now,
    )
}

/// Returns whether the conntrack entry `flow` must be replaced because the client's packets now enter the cluster at a
/// different node. `node` is the node at which `packet` entered.
///
/// The node stored in the entry can be wrong for two reasons. A spoofed packet may have created the entry, or the IP
/// address that the client connects to may have moved to `node`. An entry is replaced only for UDP, or for a TCP
/// connection that has had no reply yet.
#[inline(always)]
fn is_taken_over(packet: &Packet, flow: &Shared<Flow>, node: Be32) -> bool {
    flow.get().node != node
        && packet.can_start_flow()
        && (packet.protocol == UDP || flow.get().state == State::Opening as u8)
}

/// Selects a backend for a request that has no conntrack entry. If the backend is on another node, this also creates
/// the entry.
#[inline(always)]
fn select_backend(
    packet: &Packet,
    key: &FlowKey,
    frontend: &Frontend,
    balance: Balance,
    now: u64,
) -> Result<&'static Endpoint, Reject> {
    let chosen = lb::select_backend(frontend, key, balance);
    let backend = chosen.ok_or_else(|| hold::no_backend(hold::of_client(packet, frontend)))?;
    if backend.ifindex == 0 {
        if !packet.can_start_flow() && !packet.is_mid_stream() {
            return Err(Reject::reset(DropReason::NoFlow));
        }
        conntrack::remember_remote(packet, key, backend.id, frontend.service, now);
    }
    Ok(backend)
}

/// Tunnels a request to the backend's node. The path continues there in [`from_tunnel`].
#[inline(always)]
fn forward_to_node(
    packet: &mut Packet,
    mark: u8,
    backend: &Endpoint,
    config: &NodeConfig,
) -> Result<Verdict, Reject> {
    let mtu = overlay::tunnel_mtu(backend.node, config);
    overlay::fits(packet, mtu)?;
    numbers::translate(packet, REQUEST_MARK, config)?;
    ports::insert(&FORWARDED_PORTS, packet.tuple.dport);
    count(packet.skb, Path::IngressOut);
    let on_tunnel_uplink = packet.skb.ifindex() == config.uplink_ifindex;
    let from = if on_tunnel_uplink {
        mac_of(config.data_path_addr)
    } else {
        REPLY_VIA_INGRESS_MAC
    };
    nat::set_macs(packet.skb, from, marked_mac(mark, backend.id))?;
    overlay::encapsulate(packet, INGRESS_VNI, backend.node, mtu, backend.flags, config)
}

/// Updates the conntrack entry `flow` and delivers the packet to the flow's backend on this node.
#[inline(always)]
fn follow(
    packet: &mut Packet,
    key: &FlowKey,
    flow: &Shared<Flow>,
    backend: &Endpoint,
    path: Path,
    now: u64,
) -> Result<Verdict, Reject> {
    let role = Role::of_request(packet, true);
    policy::check_client(
        packet,
        backend.policy,
        flow.get().rewrite.dport.get(),
        packet.dst,
        role,
    )?;
    let rewrite = flow.get().rewrite;
    conntrack::touch(packet, key, flow, now);
    to_backend(packet, &rewrite, backend, path)
}

/// Creates the conntrack entries for a flow from a published port to a local backend, and delivers the packet to that
/// backend. `node` is the address of the node that received the client's request.
///
/// A TCP segment from the middle of a connection can also create a flow, because the connection's conntrack entry may
/// have been evicted. If the backend does not know the connection, its kernel replies with a reset.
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
    if !packet.can_start_flow() && !packet.is_mid_stream() {
        return Err(Reject::reset(DropReason::NoFlow));
    }
    let role = Role::of_request(packet, false);
    policy::check_client(
        packet,
        backend.policy,
        frontend.target_port.get(),
        packet.dst,
        role,
    )?;
    // A database's port has its own policy, which a node that forwards by hash has not checked.
    if frontend.policy != backend.policy {
        policy::check_client(
            packet,
            frontend.policy,
            frontend.target_port.get(),
            packet.dst,
            Role::Transit,
        )?;
    }
    if packet.is_ipv6() && backend.flags & (HAS_IPV6 | TRANSLATED) == 0 {
        return Err(Reject::reset(DropReason::NoIpv6));
    }
    let flow = conntrack::new_flow()?;
    store!(
        flow,
        node = node,
        rewrite = Tuple {
            dst: backend.address,
            dport: frontend.target_port,
            ..packet.tuple
        },
        partner_vni = backend.vni,
        backend = backend.id,
        service = frontend.service,
        kind = Kind::Published as u8,
        flags = if packet.skb.peek::<6, 6>() == Some(REPLY_VIA_INGRESS_MAC) {
            REPLY_VIA_INGRESS
        } else {
            0
        },
        number = packet.ack
    );
    store!(flow, rule = hold::of_client(packet, frontend));
    conntrack::open(packet, key, flow, now)?;
    let rewrite = flow.get().rewrite;
    to_backend(packet, &rewrite, backend, path)
}

#[inline(always)]
fn to_backend(packet: &mut Packet, new: &Tuple, backend: &Endpoint, path: Path) -> Result<Verdict, Reject> {
    if backend.ifindex == 0 {
        return Err(Reject::reset(DropReason::NotLocal));
    }
    count(packet.skb, path);
    nat::rewrite(packet, new)?;
    if backend.flags & TRANSLATED != 0 && packet.is_ipv6() {
        translation::to_ipv4(packet)?;
    }
    overlay::deliver(packet, backend)
}

/// Handles a tunnelled packet from `node` that belongs to a connection to a published port. The packet is usually a
/// client's request or a backend's reply. It can also be a query or response with which nodes locate the connection's
/// backend (see `lb::owner_search`).
#[inline(always)]
pub fn from_tunnel(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    let marked = marked(packet.skb);
    join_flow(packet, (marked >> 32) as u8 == REPLY_MARK)?;
    match (marked >> 32) as u8 {
        SEARCH_MARK if !owner_search::owns(packet) => owner_search::disown(packet, node, config),
        UNKNOWN_MARK => {
            numbers::translate(packet, UNKNOWN_MARK, config)?;
            let frontend = published(&packet.tuple, packet.protocol, packet.dst).ok_or(DropReason::NoFlow)?;
            encryption::check_port(packet.skb, frontend)?;
            owner_search::disowned(packet, frontend, node)
        }
        REQUEST_MARK | SEARCH_MARK => tunnelled_request(packet, marked as u32, node, config),
        REPLY_MARK => tunnelled_reply(packet, node, config),
        _ => Err(DropReason::TunnelMark.into()),
    }
}

/// Returns the metadata that the sending node encoded in the inner destination MAC address, or 0 if the frame is too
/// short.
///
/// The upper 32 bits hold the packet type, such as `REQUEST_MARK`. The lower 32 bits hold the last four bytes of the
/// MAC address. In a request, those bytes are the backend's endpoint ID.
#[inline(never)]
fn marked(skb: Skb) -> u64 {
    encryption::restore_macs(skb);
    match Frame::read(skb) {
        Ok(frame) => u64::from(frame.dmac[1]) << 32 | u64::from(mac_number(frame.dmac)),
        Err(_) => 0,
    }
}

/// Handles a client request that the peer `node` forwarded to this node. `id` is the endpoint ID of the local backend.
/// If the request is rejected, any TCP reset or ICMP error goes back to the client through `node`.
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
        ingress_reply::send(packet, node, true, encryption::arrival_flags(packet.skb), config)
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
    // Drop the tunnelled request if it is for an address that only this node has. Real clients send to such an address
    // directly, so their requests never arrive through a tunnel. Accepting the request would let the sending node
    // intercept the replies.
    if own_address(packet.tuple.dst).is_some_and(|own| own.flags & SHARED == 0) {
        return Err(DropReason::TunnelMark.into());
    }
    // Drop the request if peer A forwarded it but it is addressed to a different peer B. Replies return through the
    // forwarding peer, so A could otherwise intercept B's traffic.
    if packet.tuple.dst != node && policy::is_proven_peer(packet.tuple.dst) {
        return Err(DropReason::TunnelMark.into());
    }
    nat::clamp_mss(packet, || overlay::tunnel_mtu(node, config))?;
    let now = now();
    let key = packet.key();
    if let Some(flow) = find(&key) {
        if flow.get().kind == Kind::Egress as u8 {
            return Err(DropReason::TunnelMark.into());
        }
        encryption::check_arrival(packet.skb, flow.get().backend)?;
        let has_same_path = flow.get().node == node && flow.get().backend == id;
        if is_taken_over(packet, flow, node) {
            conntrack::forget(&key, flow);
        } else if let Some(backend) = lb::backend_of_flow(packet, &key, flow, has_same_path, now)? {
            owner_search::follow_client(packet, flow, node)?;
            return follow(packet, &key, flow, backend, Path::IngressIn, now);
        }
    }
    encryption::check_arrival(packet.skb, id)?;
    let backend = lb::endpoint_by_id(id).ok_or(Reject::reset(DropReason::UnknownBackend))?;
    let frontend = published(&packet.tuple, packet.protocol, config.data_path_addr)
        .ok_or(Reject::reset(DropReason::UnknownPublished))?;
    // A loopback-only port serves only the processes of a node. Replies to their reserved address never leave the
    // cluster, so a machine that forges such a request cannot read the response.
    if !frontend.is_public() && packet.tuple.src != LOOPBACK_CLIENT {
        return Err(DropReason::UnknownPublished.into());
    }
    if backend.ifindex == 0 {
        return Err(Reject::reset(DropReason::NotLocal));
    }
    if !backend.serves_port(frontend) {
        return Err(Reject::reset(DropReason::UnknownBackend));
    }
    start(packet, &key, backend, frontend, node, Path::IngressIn, now)
}

/// Validates a backend's reply that arrived through the tunnel, and forwards it to the client.
///
/// Validation is needed because any peer could forge a reply. If the client's request has a conntrack entry, the reply
/// must come from the backend's node. Without an entry, the reply must come from a published port and must not be
/// addressed to a host process.
#[inline(always)]
fn tunnelled_reply(packet: &mut Packet, node: Be32, config: &NodeConfig) -> Result<Verdict, Reject> {
    numbers::translate(packet, REPLY_MARK, config)?;
    own_address(packet.src).ok_or(DropReason::TunnelReply)?;
    let request_tuple = packet.tuple.reversed();
    let key = FlowKey::new(INGRESS_VNI, request_tuple, packet.protocol);
    let own_client = host_reply::is_own_client(packet.dst);
    match conntrack::find_request(&key, now()) {
        Some(flow) if flow.get().kind != Kind::Remote as u8 => return Err(DropReason::TunnelReply.into()),
        Some(_) if own_client && packet.is_syn() => return Err(DropReason::TunnelReply.into()),
        Some(flow) => {
            if lb::endpoint_by_id(flow.get().backend).is_some_and(|backend| backend.node != node) {
                return Err(DropReason::TunnelReply.into());
            }
            encryption::check_arrival(packet.skb, flow.get().backend)?;
            if packet.kind == PacketKind::Transport && flow.get().flags & SEEKING_OWNER == 0 {
                conntrack::note_remote_reply(packet, &key, flow);
            }
        }
        None if own_client => return Err(DropReason::TunnelReply.into()),
        None => {
            let frontend = published(&request_tuple, packet.protocol, request_tuple.dst);
            encryption::check_port(packet.skb, frontend.ok_or(DropReason::TunnelReply)?)?;
        }
    }
    if own_client {
        return host_reply::send(packet);
    }
    // Drop the reply if it is addressed to the VXLAN port. Other nodes would mistake such a reply for tunnel traffic
    // from this node.
    if packet.protocol == UDP && packet.tuple.dport == config.data_path_port {
        return Err(DropReason::ForgedTunnel.into());
    }
    let uplink = uplinks::to_client(packet.skb, packet.dst, packet.src).ok_or(DropReason::NoRoute)?;
    packet.cacheable = 1;
    count(packet.skb, Path::ReplyIn);
    Ok(Verdict::uplink(uplink))
}
