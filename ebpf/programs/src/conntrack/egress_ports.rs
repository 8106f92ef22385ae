//! Selects the source port of a new egress flow. `mesh_abi::egress` describes the port ranges.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::Be16;
use mesh_abi::conntrack::{Flow, FlowKey, ICMP, Tuple, UDP};
use mesh_abi::egress::{node_port, retry_port};
use mesh_abi::net::PublishedKey;
use mesh_abi::probe::PROBE_PORT;

use crate::conntrack::flow_cache;
use crate::maps::{CONFIG, ENDPOINTS_BY_ID, NODE_ADDRESSES, PUBLISHED_PORTS};
use crate::packet::skb::{Skb, random};
use crate::packet::socket;
use crate::shared::{Lookup, Shared, store};

/// Stores a candidate source port in the egress flow `flow`. `attempt` is the number of earlier candidates.
///
/// Returns `false` if the node itself uses the port. The caller must check whether another flow uses the port.
#[inline(always)]
pub fn propose(skb: Skb, key: &FlowKey, flow: &Shared<Flow>, attempt: u32) -> bool {
    propose_egress_port(skb.0, key, flow, attempt) != 0
}

/// Implements [`propose`] as a BPF global function, so that the verifier checks the code once instead of for every
/// attempt. Returns 1 if the port is available.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn propose_egress_port(
    skb: *mut __sk_buff,
    key: *const FlowKey,
    flow: *const Shared<Flow>,
    attempt: u32,
) -> i32 {
    // SAFETY: the only caller, `propose`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else {
        return 0;
    };
    // On the first attempt, `flow` still has the task's original source port. Check whether a UDP flow may keep that
    // port.
    let keeps_port = attempt == 0 && key.protocol == UDP && is_available(Skb(skb), key.protocol, flow, true);
    if !keeps_port {
        let task = flow.get().backend;
        let port = if attempt == 0 {
            node_port(task, key.tuple.sport.get())
        } else {
            retry_port(task, attempt, random())
        };
        store!(
            flow,
            rewrite = Tuple {
                sport: Be16::new(port),
                ..flow.get().rewrite
            }
        );
        if key.protocol != ICMP && !is_available(Skb(skb), key.protocol, flow, false) {
            return 0;
        }
    }
    1
}

/// Invalidates the flow cache's verdict for replies to the new UDP flow `flow`. The destination may already have sent
/// datagrams to the port, as in UDP hole punching, and the cache would keep passing such datagrams to the host.
///
/// The flow's reply entry must exist already. Otherwise another CPU could cache the old verdict again.
#[inline(never)]
pub fn invalidate_replies(flow: &Shared<Flow>) {
    if let Some(own) = NODE_ADDRESSES.lookup(flow.get().rewrite.src) {
        flow_cache::forget_datagrams(own.ifindex, &flow.get().rewrite.reversed());
    }
}

/// Returns whether the TCP or UDP flow `flow` may use its current source port on the node. `is_original` means that the
/// port is the task's own source port.
///
/// A task keeps its own port only if its service publishes that UDP port under the same number. Published ports are
/// never assigned to other tasks. If a task could choose any port, it could intercept requests to another server on the
/// node.
#[inline(always)]
fn is_available(skb: Skb, protocol: u8, flow: &Shared<Flow>, is_original: bool) -> bool {
    let Some(config) = CONFIG.get(0) else { return false };
    let port = flow.get().rewrite.sport;
    if port == config.data_path_port || port.get() == PROBE_PORT {
        return false;
    }
    let published = PublishedKey {
        address: config.data_path_addr,
        port,
        protocol,
        reserved: 0,
    };
    let is_allowed = match PUBLISHED_PORTS.lookup(published) {
        Some(frontend) => {
            is_original
                && frontend.is_public()
                && frontend.target_port == port
                && ENDPOINTS_BY_ID
                    .lookup(flow.get().backend)
                    .is_some_and(|task| task.serves_port(frontend))
        }
        None => !is_original,
    };
    is_allowed && !socket::has_receiver(skb, &flow.get().rewrite.reversed(), protocol)
}
