//! Decides which connections go to the request proxy (`mesh_abi::proxy`). `hooks::proxy` handles the proxy's packets.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::balancing::PROXIED;
use mesh_abi::conntrack::Tuple;
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, Frontend};
use mesh_abi::proxy::{ALIASED_INTERFACES, INBOUND_ALIASES, PROXY_ENDPOINT, PROXY_PORT, ProxiedKey};
use mesh_abi::{Be16, Be32};

use crate::maps::PROXIED_PORTS;
use crate::packet::buffer::Buffer;
use crate::packet::skb::Skb;
use crate::packet::verdict::Reject;
use crate::packet::{Header, Packet, socket};
use crate::shared::Lookup;
use crate::{lb, policy};

/// Returns the proxy's endpoint. Fails if its namespace has been removed.
#[inline(always)]
pub fn proxy() -> Result<&'static Endpoint, Reject> {
    lb::endpoint_by_id(PROXY_ENDPOINT).ok_or(Reject::reset(DropReason::BackendGone))
}

/// Returns the addresses and ports with which a task's new flow to `frontend` reaches the proxy, or `None` if the
/// kernel balances the flow. That includes denied callers and VIPs without backends, which are refused as usual.
#[inline(always)]
pub fn translation(packet: &Packet, frontend: &Frontend) -> Option<Tuple> {
    if frontend.flags & PROXIED == 0 || frontend.count == 0 {
        return None;
    }
    let dst = Be32::from_raw(frontend_alias(packet.skb.0, packet.header));
    let src = Be32::new(INBOUND_ALIASES | packet.skb.ifindex());
    (dst != Be32::ZERO).then_some(Tuple {
        src,
        dst,
        sport: packet.tuple.sport,
        dport: Be16::new(PROXY_PORT),
    })
}

/// Returns the alias of the packet's destination in network byte order, or 0 unless the packet opens a connection that
/// the proxy can take. This is a BPF global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn frontend_alias(skb: *mut __sk_buff, header: *const Header) -> u32 {
    // SAFETY: the only caller, `translation`, passes a reference.
    let Some(header) = (unsafe { header.as_ref() }).filter(|header| header.is_syn()) else {
        return 0;
    };
    let key = ProxiedKey {
        vni: header.vni,
        address: header.dst,
        port: header.tuple.dport,
        reserved: 0,
    };
    let Some(port) = PROXIED_PORTS.lookup(&key) else {
        return 0;
    };
    let is_steered = Skb(skb).ifindex() < ALIASED_INTERFACES
        && proxy().is_ok()
        && !policy::denies_caller(port.policy, header.sender, key.port)
        && socket::has_listener(Skb(skb), port.netns, port.alias, Be16::new(PROXY_PORT));
    if is_steered { port.alias.raw() } else { 0 }
}

/// Returns the ID of the policy that denies the endpoint `caller` a proxied port, or 0. Allowed and audited traffic is
/// not counted here, because it is counted between the proxy and the task.
#[inline(never)]
pub fn denying_policy(vni: u32, address: Be32, port: Be16, caller: u32) -> u64 {
    let policy = PROXIED_PORTS
        .lookup(ProxiedKey {
            vni,
            address,
            port,
            reserved: 0,
        })
        .map_or(0, |it| it.policy);
    if policy::denies_caller(policy, caller, port) {
        policy
    } else {
        0
    }
}
