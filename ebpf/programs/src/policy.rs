//! Enforcement of network policy. `mesh_abi::policy` describes the rules.
//!
//! A service's policy is evaluated on the node of the service's own task, after load balancing and before any conntrack
//! entry is created. Every packet that misses the flow cache is evaluated, in both directions. The daemon invalidates
//! the cache when it changes a rule, so a revoked connection ends with its next packet.
//!
//! | Label | Requests | Replies |
//! |---|---|---|
//! | `mesh.allow` | `hooks::task` for local callers, `hooks::overlay` for remote callers | `hooks::task` |
//! | `mesh.clients` | `hooks::ingress` | `hooks::task` |
//! | `mesh.egress` | `hooks::task` | `hooks::egress` |

use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::maps::lpm_trie::Key;
use mesh_abi::addressing::{LOOPBACK, LOOPBACK_CLIENT, TASK_CLIENT};
use mesh_abi::allowance::Table;
use mesh_abi::budget::Owner;
use mesh_abi::conntrack::{ICMP, SECOND, TCP};
use mesh_abi::drop::DropReason;
use mesh_abi::egress::is_node_port;
use mesh_abi::ipv6::{Address, is_handle};
use mesh_abi::net::{Endpoint, UNPROVEN};
use mesh_abi::policy::{
    AUDITED, CounterKey, DENIED, HEADER_BITS, KEY_DATA_LEN, MAX_NESTING, PEER_BITS, PeerKey, PingKey,
    PolicyQuery, ResolvedKey, ResolvedNames, RuleEntry, RuleKey, SAME_SERVICE, Scope, UNKNOWN_ENDPOINT,
    UNRESTRICTED, VERSION_BITS,
};
use mesh_abi::record::Event;
use mesh_abi::{Be16, Be32};

use crate::conntrack::records::record_packet;
use crate::maps::{
    ENDPOINTS_BY_ID, NODE_ADDRESSES, PEER_ADDRESSES, PEERS, PINGS, POLICY_COUNTERS, POLICY_RULES,
    PROBED_PEERS, RESOLVED_ADDRESSES,
};
use crate::packet::skb::now;
use crate::packet::verdict::Reject;
use crate::packet::{Header, Packet, PacketKind, RST};
use crate::shared::{Lookup, Shared, atomic_add, store};
use crate::{allowances, ipv6, scratch};

/// Time for which a task accepts ICMP messages from a task that it has pinged, in nanoseconds.
const PING_TIMEOUT: u64 = 10 * SECOND;

/// The role of a packet in its connection, which determines how the packet is counted.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Role {
    /// The first packet of a connection. It counts as a hit of the rule that allows it.
    Opening,
    /// A later packet from the side that opened the connection.
    Request,
    /// A packet from the side that accepted the connection.
    Reply,
    /// A request to a published port that another check also sees, such as the one after load balancing. Only denials
    /// are counted.
    Transit,
}

impl Role {
    /// Returns the role of a packet that is not a reply. `is_tracked` is set if the packet has a conntrack entry.
    #[inline(always)]
    pub fn of_request(packet: &Header, is_tracked: bool) -> Self {
        let opens = packet.can_start_flow() || packet.kind == PacketKind::EchoRequest;
        if opens && (!is_tracked || packet.is_syn()) {
            Self::Opening
        } else {
            Self::Request
        }
    }
}

/// Applies `mesh.allow` to a packet between two tasks. `policy` is the policy of the called service, or 0 if the
/// service has none or its task is on another node. `caller` is the endpoint ID of the task that opened the connection.
#[inline(always)]
pub fn check_caller(packet: &mut Packet, policy: u64, caller: u32, role: Role) -> Result<(), Reject> {
    if policy != 0 && enforce_allow(packet.header, policy, caller, role as u32) == DENIED {
        return Err(Reject::reset(DropReason::PolicyAllow));
    }
    Ok(())
}

/// Implements [`check_caller`] as a BPF global function, and returns the verdict.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enforce_allow(header: *mut Header, policy: u64, caller: u32, role: u32) -> u32 {
    // SAFETY: the only caller, `check_caller`, passes a reference.
    let (Some(header), Ok(scratch)) = (unsafe { header.as_mut() }, scratch::get()) else {
        return DENIED;
    };
    if header.protocol == ICMP && header.kind != PacketKind::EchoRequest {
        let sent = PINGS.lookup(PingKey {
            policy,
            target: caller,
            reserved: 0,
        });
        if sent.is_some_and(|sent| now().saturating_sub(*sent) < PING_TIMEOUT) {
            return UNRESTRICTED;
        }
    }
    let port = if role == Role::Reply as u32 {
        header.tuple.sport
    } else {
        header.tuple.dport
    };
    let verdict = caller_verdict(
        &scratch.rule,
        policy,
        ENDPOINTS_BY_ID.lookup(caller),
        port.get(),
        header.protocol,
    );
    report(header, policy, Scope::Allow, verdict, role)
}

/// Returns whether `mesh.allow` denies the endpoint `caller` the TCP port `port`, without counting the verdict.
#[inline(always)]
pub fn denies_caller(policy: u64, caller: u32, port: Be16) -> bool {
    let Ok(scratch) = scratch::get() else { return true };
    policy != 0
        && caller_verdict(
            &scratch.rule,
            policy,
            ENDPOINTS_BY_ID.lookup(caller),
            port.get(),
            TCP,
        ) == DENIED
}

/// Returns the verdict of `mesh.allow`. If `caller` is `None`, only the rules that apply to every caller can match.
/// `key` is scratch memory.
#[inline(always)]
fn caller_verdict(
    key: &Shared<RuleKey>,
    policy: u64,
    caller: Option<&Endpoint>,
    port: u16,
    protocol: u8,
) -> u32 {
    if let Some(caller) = caller {
        set_name(key, &caller.service);
    } else {
        store!(key, prefix_len = HEADER_BITS);
    }
    store!(key, policy = policy, scope = Scope::Allow as u32);
    evaluate_rules(key, port.into(), protocol.into())
}

/// Records a ping to the endpoint `target`, so that `mesh.allow` does not deny the reply. `policy` is the policy ID of
/// the service of the endpoint `sender`.
#[inline(never)]
pub fn note_ping(policy: u64, sender: u32, target: u32) {
    let (key, now) = (
        PingKey {
            policy,
            target,
            reserved: 0,
        },
        now(),
    );
    if PINGS
        .lookup(&key)
        .is_none_or(|sent| now.saturating_sub(*sent) >= SECOND)
    {
        allowances::admit(Table::Pings, Owner::task(sender), &key);
        let _ = PINGS.insert(&key, now, 0);
    }
}

/// Applies `mesh.clients` to a packet to or from a published port, before NAT. Also applies `mesh.allow` if the client
/// may be a task. `port` is the task's own port, and `requested` is the node address to which the client connects.
///
/// A request that `mesh.clients` denies is dropped without an RST or ICMP error.
#[inline(always)]
pub fn check_client(
    packet: &mut Packet,
    policy: u64,
    port: u16,
    requested: Be32,
    role: Role,
) -> Result<(), Reject> {
    if policy == 0 {
        return Ok(());
    }
    match enforce_clients(packet.header, policy, port.into(), requested.raw(), role as u32) {
        0 => Ok(()),
        scope if scope == Scope::Allow as u32 => Err(Reject::reset(DropReason::PolicyAllow)),
        _ if role == Role::Reply => Err(Reject::reset(DropReason::PolicyClients)),
        _ => Err(DropReason::PolicyClients.into()),
    }
}

/// Implements [`check_client`] as a BPF global function. Returns the [`Scope`] that denies the packet, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enforce_clients(header: *mut Header, policy: u64, port: u32, requested: u32, role: u32) -> u32 {
    // SAFETY: the only caller, `check_client`, passes a reference.
    let (Some(header), Ok(scratch)) = (unsafe { header.as_mut() }, scratch::get()) else {
        return Scope::Clients as u32;
    };
    let client = if role == Role::Reply as u32 {
        header.tuple.dst
    } else {
        header.tuple.src
    };
    if may_be_task(client, Be32::from_raw(requested)) {
        let verdict = caller_verdict(&scratch.rule, policy, None, port as u16, header.protocol);
        // The caller's node has already counted a task's request (`hooks::egress`).
        let is_counted =
            role != Role::Reply as u32 && client != TASK_CLIENT && is_node_port(header.tuple.sport.get());
        let role = if is_counted { Role::Transit as u32 } else { role };
        if report(header, policy, Scope::Allow, verdict, role) == DENIED {
            return Scope::Allow as u32;
        }
    }
    let client = client_address(client, Be32::from_raw(requested));
    let verdict = number_verdict(
        &scratch.rule,
        policy,
        Scope::Clients,
        client,
        port as u16,
        header.protocol,
    );
    if report(header, policy, Scope::Clients, verdict, role) == DENIED {
        Scope::Clients as u32
    } else {
        0
    }
}

/// Returns whether the client of a published port may be a task, which must not be able to bypass `mesh.allow` through
/// that port. Source NAT hides a task behind its node's address, so any connection from one node to another may come
/// from a task.
#[inline(always)]
fn may_be_task(client: Be32, requested: Be32) -> bool {
    client == TASK_CLIENT || (client != requested && is_node(client))
}

/// Returns whether `address` belongs to this node, is the proven data path address of another node, or is an IPv6
/// address that another node reports. The nodes exchange no packets that could prove such an address.
#[inline(always)]
fn is_node(address: Be32) -> bool {
    is_proven_peer(address) || NODE_ADDRESSES.get_ptr(address).is_some() || is_peer_handle(address)
}

#[inline(always)]
fn is_peer_handle(address: Be32) -> bool {
    is_handle(address) && PEER_ADDRESSES.get_ptr(&address).is_some()
}

/// Returns whether another node has proved that it receives traffic at its data path address `address`, either to the
/// managers or by echoing a probe's secret token. A worker can report any address, so an address without this proof
/// must not affect outside clients.
#[inline(always)]
pub fn is_proven_peer(address: Be32) -> bool {
    PEERS.lookup(address).is_some_and(|peer| {
        peer.flags & UNPROVEN == 0
            || PROBED_PEERS
                .lookup(address)
                .is_some_and(|it| it.get().answers != 0)
    })
}

/// Returns the address to match against `mesh.clients`. This is normally the source address `client`. The reserved
/// address for loopback clients maps to 127.0.0.1, and the one for local tasks maps to the node address `requested`.
#[inline(always)]
fn client_address(client: Be32, requested: Be32) -> Be32 {
    match client {
        LOOPBACK_CLIENT => LOOPBACK,
        TASK_CLIENT => requested,
        _ => client,
    }
}

/// Applies `mesh.egress` to a packet of a flow that leaves the cluster, and returns the verdict. Fails if the packet is
/// denied. `admitted_by` is the verdict for the flow's first packet (`Flow::rule`), and `to_host` is set if the
/// destination is this node.
#[inline(always)]
pub fn check_egress(
    packet: &mut Packet,
    policy: u64,
    admitted_by: u32,
    to_host: bool,
    role: Role,
) -> Result<u32, Reject> {
    if policy == 0 {
        return Ok(UNRESTRICTED);
    }
    match enforce_egress(packet.header, policy, admitted_by, to_host.into(), role as u32) {
        DENIED => Err(Reject::reset(DropReason::PolicyEgress)),
        verdict => Ok(verdict),
    }
}

/// Implements [`check_egress`] as a BPF global function, and returns the verdict.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enforce_egress(
    header: *mut Header,
    policy: u64,
    admitted_by: u32,
    to_host: u32,
    role: u32,
) -> u32 {
    // SAFETY: the only caller, `check_egress`, passes a reference.
    let (Some(header), Ok(scratch)) = (unsafe { header.as_mut() }, scratch::get()) else {
        return DENIED;
    };
    let tuple = header.tuple;
    let (address, port) = if role == Role::Reply as u32 {
        (tuple.src, tuple.sport)
    } else {
        (tuple.dst, tuple.dport)
    };
    let verdict = egress_verdict(
        &scratch.rule,
        policy,
        (address, to_host != 0),
        admitted_by,
        port.get(),
        header.protocol,
    );
    report(header, policy, Scope::Egress, verdict, role)
}

/// Returns the verdict of `mesh.egress` for the destination `address`. `to_host` is set if that address belongs to this
/// node. `rule` is the rule that admitted the flow, or 0.
#[inline(always)]
fn egress_verdict(
    key: &Shared<RuleKey>,
    policy: u64,
    (address, to_host): (Be32, bool),
    rule: u32,
    port: u16,
    protocol: u8,
) -> u32 {
    let verdict = number_verdict(key, policy, Scope::Egress, address, port, protocol);
    if verdict == UNRESTRICTED || verdict >= SAME_SERVICE {
        return verdict;
    }
    // Skip the DNS name rules if the destination is a node or a link-local address. An allowed name must not grant
    // access to these addresses by resolving to them.
    if to_host || is_sensitive(ipv6::restricted_as(address).raw()) != 0 {
        return verdict;
    }
    if rule >= SAME_SERVICE
        && number_verdict(key, policy, Scope::DomainRules, Be32::new(rule), port, protocol) == rule
    {
        return rule;
    }
    let Some(resolved) = resolved_names(policy, address) else {
        return verdict;
    };
    store!(key, scope = Scope::Domains as u32);
    for name in &resolved.names {
        set_name(key, name);
        let by_name = evaluate_rules(key, port.into(), protocol.into());
        if by_name >= SAME_SERVICE {
            return by_name;
        }
    }
    verdict
}

#[inline(never)]
fn resolved_names(policy: u64, short: Be32) -> Option<&'static ResolvedNames> {
    let address = ipv6::behind_handle(short).map_or(Address::mapped(short), |full| *full);
    RESOLVED_ADDRESSES.lookup(&ResolvedKey { policy, address })
}

/// Returns 1 if the destination `address`, in network byte order, is a node or link-local. This is a BPF global
/// function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_sensitive(address: u32) -> u32 {
    let address = Be32::from_raw(address);
    let is_node = is_peer_handle(address)
        || PEERS.get_ptr(&address).is_some()
        || NODE_ADDRESSES.get_ptr(&address).is_some();
    u32::from(is_node || address.get() >> 16 == 0xa9fe)
}

/// Returns the verdict that the first packet of the connection in `query` would get, without counting the packet.
/// `to_host` is set if the destination belongs to this node.
#[inline(always)]
pub fn answer(query: &PolicyQuery, to_host: bool) -> u32 {
    let (Some(endpoint), Ok(scratch)) = (ENDPOINTS_BY_ID.lookup(query.endpoint), scratch::get()) else {
        return UNKNOWN_ENDPOINT;
    };
    let (key, policy, port, protocol) = (&scratch.rule, endpoint.policy, query.port, query.protocol as u8);
    if query.scope == Scope::Egress as u32 {
        return egress_verdict(key, policy, (query.dst, to_host), 0, port, protocol);
    }
    if query.scope == Scope::Clients as u32 {
        return number_verdict(
            key,
            policy,
            Scope::Clients,
            client_address(query.src, query.dst),
            port,
            protocol,
        );
    }
    if query.service[0] != 0 {
        set_name(key, &query.service);
        store!(key, policy = policy, scope = Scope::Allow as u32);
        return evaluate_rules(key, port.into(), protocol.into());
    }
    match ENDPOINTS_BY_ID.lookup(query.caller) {
        None if query.caller != 0 => UNKNOWN_ENDPOINT,
        None if !may_be_task(query.src, query.dst) => UNRESTRICTED,
        caller => caller_verdict(key, policy, caller, port, protocol),
    }
}

/// Returns the verdict of the rules in `scope` for `peer`. The peer is an IPv4 address or a handle, except in
/// [`Scope::DomainRules`], where it is a rule ID.
#[inline(always)]
fn number_verdict(
    key: &Shared<RuleKey>,
    policy: u64,
    scope: Scope,
    peer: Be32,
    port: u16,
    protocol: u8,
) -> u32 {
    store!(
        key,
        prefix_len = HEADER_BITS + VERSION_BITS + 32,
        scope = scope as u32,
        policy = policy
    );
    // SAFETY: the pointer comes from `key`, the peer has space for the version and an address, and no other reference to
    // the value inside `key` exists.
    let (version, address) = unsafe {
        let words = (&raw mut (*key.as_ptr()).peer).cast::<Be32>();
        (&mut *words, &mut *words.add(1).cast::<Address>())
    };
    if scope != Scope::DomainRules && is_handle(peer) {
        let Some(full) = ipv6::widen(peer) else {
            return DENIED;
        };
        (*version, *address) = (Be32::new(6), *full);
        store!(key, prefix_len = HEADER_BITS + VERSION_BITS + 128);
    } else {
        (*version, address.words[0]) = (Be32::new(4), peer);
    }
    evaluate_rules(key, port.into(), protocol.into())
}

/// Prepares `key` for looking up the rules that match `name`, which is a service name or a DNS name.
#[inline(always)]
fn set_name(key: &Shared<RuleKey>, name: &PeerKey) {
    store!(key, prefix_len = HEADER_BITS + PEER_BITS);
    for (index, word) in name.iter().enumerate() {
        // SAFETY: both arrays have the same length, and no reference to the value inside `key` exists. The write is
        // volatile so that the compiler does not collect the words on the stack.
        unsafe {
            (&raw mut (*key.as_ptr()).peer)
                .cast::<u64>()
                .add(index)
                .write_volatile(*word);
        };
    }
}

/// Tries all entries that match `key`, from the longest prefix to the shortest, and returns the verdict. Overwrites the
/// key's prefix length. This is a BPF global function, so the verifier checks its loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn evaluate_rules(key: *const Shared<RuleKey>, port: u32, protocol: u32) -> u32 {
    // SAFETY: all callers pass a reference.
    let Some(key) = (unsafe { key.as_ref() }) else {
        return DENIED;
    };
    for _ in 0..MAX_NESTING {
        // SAFETY: a `RuleKey` has the layout of an LPM key, and nothing writes to `key` during the lookup.
        let Some(entry) = POLICY_RULES.get(unsafe { &*key.as_ptr().cast::<Key<[u8; KEY_DATA_LEN]>>() })
        else {
            return UNRESTRICTED;
        };
        let verdict = match_ports(entry, port, protocol);
        if verdict != UNRESTRICTED {
            return verdict;
        }
        store!(key, prefix_len = entry.prefix_len.wrapping_sub(1));
    }
    DENIED
}

/// Returns the ID of the first rule in `entry` that allows the port, or else the entry's default verdict. Every rule
/// allows ICMP. This is a BPF global function, so the verifier checks its loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn match_ports(entry: *const RuleEntry, port: u32, protocol: u32) -> u32 {
    // SAFETY: the only caller, `evaluate_rules`, passes a reference.
    let Some(entry) = (unsafe { entry.as_ref() }) else {
        return DENIED;
    };
    for (index, range) in (0..).zip(&entry.ranges) {
        if index >= entry.count {
            break;
        }
        let in_range = port.wrapping_sub(range.first.into()) <= range.last.wrapping_sub(range.first).into();
        if range.protocol == 0 || protocol == u32::from(ICMP) || (range.protocol == protocol && in_range) {
            return range.rule;
        }
    }
    entry.default
}

/// Updates the policy counter for `verdict`, and returns `verdict` unchanged. Emits a flow record for a violation in
/// audit mode. Denied packets are recorded later, by the hook that drops them.
#[inline(always)]
fn report(header: &mut Header, policy: u64, scope: Scope, verdict: u32, role: u32) -> u32 {
    if count_verdict(header, policy, scope as u32, verdict, role) == AUDITED {
        let reason = match scope {
            Scope::Allow => DropReason::PolicyAllow,
            Scope::Clients => DropReason::PolicyClients,
            _ => DropReason::PolicyEgress,
        };
        record_packet(header, Event::Audited, reason);
    }
    verdict
}

/// Increments the counter of `verdict`, unless this packet is exempt from counting. For example, an allowed connection
/// is counted only at its first packet. Returns `verdict` if it was counted, and 0 otherwise. This is a BPF global
/// function, so the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_verdict(header: *mut Header, policy: u64, scope: u32, verdict: u32, role: u32) -> u32 {
    // SAFETY: the only caller, `report`, passes a reference.
    let Some(header) = (unsafe { header.as_mut() }) else {
        return 0;
    };
    header.is_denied_reply = u8::from(verdict == DENIED && role == Role::Reply as u32);
    let counts = match verdict {
        UNRESTRICTED => false,
        DENIED => header.flags & RST == 0,
        // Also count request packets with a payload, so that audit mode reports connections that were opened before the
        // policy took effect.
        AUDITED => role == Role::Opening as u32 || (role == Role::Request as u32 && header.payload() != 0),
        _ => role == Role::Opening as u32,
    };
    if !counts {
        return 0;
    }
    let key = CounterKey {
        policy,
        scope,
        verdict,
    };
    match POLICY_COUNTERS.lookup(&key) {
        // SAFETY: the pointer comes from a reference to a map value, which is aligned to eight bytes.
        Some(counter) => unsafe { atomic_add(counter.as_ptr(), 1) },
        None => drop(POLICY_COUNTERS.insert(&key, Shared::new(1), u64::from(BPF_NOEXIST))),
    }
    verdict
}
