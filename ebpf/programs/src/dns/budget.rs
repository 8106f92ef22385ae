//! Limits the traffic of each task to the DNS server, before the traffic enters the queues that all tasks share.

use aya_ebpf::bindings::__sk_buff;
use mesh_abi::Be32;
use mesh_abi::conntrack::TCP;
use mesh_abi::dns::{DnsBudget, QUERY_BURST, QUERY_INTERVAL, query_cost};
use mesh_abi::drop::DropReason;

use crate::maps::DNS_BUDGETS;
use crate::packet::Packet;
use crate::packet::buffer::Buffer;
use crate::packet::skb::{Skb, now};
use crate::shared::{Lookup, Shared, atomic_add, store};

/// Charges the packet to the task with the DNS client address `client`. Fails if the task's budget is used up.
#[inline(always)]
pub fn charge(packet: &Packet, client: Be32) -> Result<(), DropReason> {
    match charge_dns_budget(packet.skb.0, client.raw(), packet.protocol.into()) {
        0 => Err(DropReason::DnsLimited),
        _ => Ok(()),
    }
}

/// Returns 1 if the packet may pass, and 0 otherwise. The last packet may overdraw the budget, so that a packet of any
/// size passes eventually. The verifier checks this BPF global function only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn charge_dns_budget(skb: *mut __sk_buff, client: u32, protocol: u32) -> i32 {
    let (skb, client) = (Skb(skb), Be32::from_raw(client));
    let cost = query_cost(skb.len(), skb.gso_size(), protocol == u32::from(TCP)) * QUERY_INTERVAL;
    let now = now();
    let Some(budget) = DNS_BUDGETS.lookup(client) else {
        // If the insertion fails, the task's next packet repeats it.
        let _ = DNS_BUDGETS.insert(
            client,
            Shared::new(DnsBudget {
                full_at: now + cost,
                limited_at: 0,
            }),
            0,
        );
        return 1;
    };
    let full_at = budget.get().full_at;
    if full_at >= now + QUERY_BURST * QUERY_INTERVAL {
        store!(budget, limited_at = now);
        return 0;
    }
    if full_at < now {
        store!(budget, full_at = now + cost);
    } else {
        // SAFETY: the field is an aligned `u64` in a map value.
        unsafe { atomic_add(&raw mut (*budget.as_ptr()).full_at, cost) };
    }
    1
}
