//! Enforces the allowances that `mesh_abi::allowance` describes.

use aya_ebpf::bindings::BPF_NOEXIST;
use mesh_abi::addressing::INGRESS_VNI;
use mesh_abi::allowance::{Allowance, AllowanceKey, ExcessEntry, Table};
use mesh_abi::budget::{Owner, entries_per_flow};
use mesh_abi::conntrack::{Flow, FlowKey, FragmentKey, Kind, SECOND, State, TCP};
use mesh_abi::net::EndpointKey;
use mesh_abi::policy::PingKey;

use crate::conntrack::tables::opening;
use crate::ipv6;
use crate::maps::{
    ALLOWANCES, ENDPOINTS, EXCESS_ENTRIES, FLOWS_OPENING, FRAGMENTS, PINGS, REQUEST_FLOWS, REQUEST_RATE,
    SHARES,
};
use crate::packet::Header;
use crate::packet::skb::{now, random};
use crate::scratch::{self, Scratch};
use crate::shared::{Lookup, Shared, atomic_add, atomic_fetch_add, store};

/// Maximum debt of a bucket, in periods. An owner holds at most five buckets of entries, so refunds for the entries of
/// a flood cannot pay off this debt.
const MAX_DEBT: u64 = 6;
/// Number of other slots to try before an entry of an idle, established flow is evicted.
const IDLE_ATTEMPTS: u32 = 4;
/// Number of other slots to try before an entry is evicted that may soon get a reply. If a quarter of the slots hold
/// such entries, one search in four billion evicts one.
const RECENT_ATTEMPTS: u32 = 16;
/// Time after its last packet in which a flow that is not established may still get a reply, in nanoseconds.
const REPLY_TIME: u64 = 2 * SECOND;
/// Number of other slots to try before an entry of an active, established flow is evicted.
const ACTIVE_ATTEMPTS: u32 = 43;
/// Duration for which a new entry is charged. [`charge`] reduces it to the table's period.
const WHOLE_PERIOD: u64 = u64::MAX;

/// Takes one token from the bucket of `owner`. Returns `false` and reports the owner if the bucket is empty.
#[inline(always)]
pub fn take(table: Table, owner: Owner) -> bool {
    let is_allowed = charge(table as u32, owner.class, owner.id, 1, WHOLE_PERIOD) != 0;
    if !is_allowed {
        report(table, owner);
    }
    is_allowed
}

/// Charges `owner` for the entry `key`, which the caller is about to insert. May evict an excess entry.
#[inline(always)]
pub fn admit<K: Copy>(table: Table, owner: Owner, key: &K) {
    const { assert!(size_of::<K>() <= size_of::<FlowKey>()) };
    let Ok(Scratch { excess, .. }) = scratch::get() else {
        return;
    };
    // SAFETY: the entry is aligned to eight bytes and starts with a field that has space for a `K`. No reference to the
    // value inside `excess` exists.
    unsafe { excess.as_ptr().cast::<K>().write(*key) };
    if is_excess(excess, table, owner, 1) {
        find_slot(excess);
    }
}

/// Charges `owner` for new entries, and returns whether they need slots. Stores the owner in `excess`.
#[inline(always)]
fn is_excess(excess: &Shared<ExcessEntry>, table: Table, owner: Owner, entries: u64) -> bool {
    store!(
        excess,
        allowance = AllowanceKey {
            owner,
            table: table as u32
        }
    );
    charge(table as u32, owner.class, owner.id, entries, WHOLE_PERIOD) == 0
}

/// Charges the initiator of a new flow for the flow's entries in their LRU map. May evict excess entries.
#[inline(always)]
pub fn admit_flow(key: &FlowKey, flow: &Shared<Flow>) {
    admit_new_flow(key, flow);
}

/// Implements [`admit_flow`] as a BPF global function. The return value has no meaning.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn admit_new_flow(key: *const FlowKey, flow: *const Shared<Flow>) -> i32 {
    // SAFETY: the only caller, `admit_flow`, passes references.
    let (Some(key), Some(flow)) = (unsafe { key.as_ref() }, unsafe { flow.as_ref() }) else {
        return 1;
    };
    let Ok(Scratch { excess, .. }) = scratch::get() else {
        return 1;
    };
    // Any flow in the map can evict a handshake, even if it began without a SYN or came through another node.
    if table_of(flow) == Table::Requests
        && let Some(rate) = REQUEST_RATE.get(0)
    {
        rate.update(|rate| rate.count(flow.get().seen));
    }
    if !is_excess(
        excess,
        table_of(flow),
        Owner::of(key, &flow.get()),
        entries_per_flow(flow.get().kind),
    ) {
        return 0;
    }
    store!(excess, key = *key);
    find_slot(excess);
    if flow.get().kind != Kind::Remote as u8 {
        store!(excess, key = flow.get().partner(key.protocol));
        find_slot(excess);
    }
    1
}

/// Charges the initiator of a flow for the time since the entry's last packet, if the entry is in an LRU map. Without
/// this charge, an owner could fill the map slowly and keep all its entries fresh.
#[inline(never)]
pub fn renew_flow(key: &FlowKey, flow: &Shared<Flow>, idle: u64) {
    let is_connection = key.protocol == TCP && flow.get().state == State::Established as u8;
    if !is_connection && opening(flow.get().kind).get_ptr(key).is_some() {
        let owner = Owner::of(key, &flow.get());
        charge(table_of(flow) as u32, owner.class, owner.id, 1, idle);
    }
}

/// Refunds the charge for a flow that leaves its LRU map. Completed handshakes therefore cost nothing.
#[inline(never)]
pub fn refund_flow(key: &FlowKey, flow: &Shared<Flow>) {
    let key = AllowanceKey {
        owner: Owner::of(key, &flow.get()),
        table: table_of(flow) as u32,
    };
    if let Some(allowance) = ALLOWANCES.lookup(&key)
        && let Some(share) = SHARES.get(key.table)
        && let Some(cost) =
            (entries_per_flow(flow.get().kind) * share.get().period).checked_div(share.get().entries)
        && allowance.get().full_at > flow.get().seen
    {
        // SAFETY: the field is an aligned `u64` in a map value.
        unsafe { atomic_add(&raw mut (*allowance.as_ptr()).full_at, cost.wrapping_neg()) };
    }
}

/// Records that `owner` has reached its limit. `dataplane/src/flow/allowances.rs` reads the record.
#[inline(always)]
pub fn report(table: Table, owner: Owner) {
    report_owner(table as u32, owner.class, owner.id);
}

/// Implements [`report`] as a BPF global function. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_owner(table: u32, class: u32, id: u32) -> i32 {
    let Some(allowance) = bucket(&AllowanceKey {
        owner: Owner { class, id },
        table,
    }) else {
        return 1;
    };
    store!(allowance, limited_at = now());
    0
}

/// Returns the task or outside address that has sent a packet.
#[inline(always)]
pub fn sender(packet: &Header) -> Owner {
    if packet.vni == INGRESS_VNI {
        return ipv6::client(packet.src);
    }
    Owner::task(
        ENDPOINTS
            .lookup(EndpointKey {
                vni: packet.vni,
                address: packet.src,
            })
            .map_or(0, |it| it.id),
    )
}

#[inline(always)]
fn table_of(flow: &Shared<Flow>) -> Table {
    if flow.get().is_outside(true) {
        Table::Requests
    } else {
        Table::Opening
    }
}

/// Returns the bucket for `key`. A missing bucket is created full.
#[inline(always)]
fn bucket(key: &AllowanceKey) -> Option<&'static Shared<Allowance>> {
    ALLOWANCES.lookup(key).or_else(|| {
        let _ = ALLOWANCES.insert(key, Shared::new(Allowance::default()), u64::from(BPF_NOEXIST));
        ALLOWANCES.lookup(key)
    })
}

/// Charges an owner for holding `entries` entries for `duration` nanoseconds. Returns 0 if the owner's bucket was
/// already empty, and 1 otherwise. This is a BPF global function, so the verifier checks it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn charge(table: u32, class: u32, id: u32, entries: u64, duration: u64) -> i32 {
    let key = AllowanceKey {
        owner: Owner { class, id },
        table,
    };
    let Some(share) = SHARES.get(table) else { return 1 };
    let Some(cost) = (entries * duration.min(share.get().period)).checked_div(share.get().entries) else {
        return 1;
    };
    let Some(allowance) = bucket(&key) else { return 1 };
    let now = now();
    let debt = allowance.get().full_at.saturating_sub(now);
    if debt == 0 {
        store!(allowance, full_at = now + cost);
    } else if debt < share.get().period * if share.get().slots == 0 { 1 } else { MAX_DEBT } {
        // SAFETY: the field is an aligned `u64` in a map value.
        unsafe { atomic_add(&raw mut (*allowance.as_ptr()).full_at, cost) };
    }
    i32::from(debt < share.get().period)
}

/// Stores `entry` in a slot of its table, and reports its owner if that evicts an entry in use. Returns 0 otherwise.
/// This is a BPF global function, so the verifier checks its loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_slot(entry: *const Shared<ExcessEntry>) -> i32 {
    // SAFETY: all callers pass a reference.
    let Some(entry) = (unsafe { entry.as_ref() }) else {
        return 0;
    };
    store!(entry, added_at = now());
    for attempt in 0..=ACTIVE_ATTEMPTS {
        match try_slot(entry, attempt) {
            KEPT => {}
            REPLACED => break,
            _ => {
                let key = entry.get().allowance;
                return i32::from(report_owner(key.table, key.owner.class, key.owner.id) == 0);
            }
        }
    }
    0
}

/// Result of [`try_slot`]: the slot keeps its entry.
const KEPT: u32 = 0;
/// Result of [`try_slot`]: the slot was free, or its entry was no longer in use.
const REPLACED: u32 = 1;
/// Result of [`try_slot`]: an entry was evicted although it was in use.
const DISPLACED: u32 = 2;

/// Tries to store `entry` in a slot, and evicts the slot's previous entry. The first attempt takes the oldest slot.
/// Further attempts take random slots, because long-lived entries can occupy many consecutive slots.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_slot(entry: *const Shared<ExcessEntry>, attempt: u32) -> u32 {
    // SAFETY: the only caller, `find_slot`, passes a reference.
    let Some(entry) = (unsafe { entry.as_ref() }) else {
        return REPLACED;
    };
    let Some(share) = SHARES.get(entry.get().allowance.table) else {
        return REPLACED;
    };
    // SAFETY: the field is an aligned `u64` in a map value.
    let oldest = || unsafe { atomic_fetch_add(&raw mut (*share.as_ptr()).cursor, 1) };
    let number = if attempt == 0 { oldest() } else { random().into() };
    let Some(index) = number.checked_rem(share.get().slots.into()) else {
        return REPLACED;
    };
    let Some(slot) = EXCESS_ENTRIES.get(share.get().first_slot + index as u32) else {
        return REPLACED;
    };
    let result = if slot.get().added_at == 0 {
        REPLACED
    } else {
        evict(slot, attempt, entry.get().added_at)
    };
    if result != KEPT {
        slot.set(entry.get());
    }
    result
}

/// Evicts the entry in `slot` from its map, unless the entry is in use and `attempt` is low. Returns the result for
/// [`try_slot`].
#[inline(always)]
fn evict(slot: &Shared<ExcessEntry>, attempt: u32, now: u64) -> u32 {
    let table = slot.get().allowance.table;
    let if_within = |time: u64, limit: u64| {
        if now.saturating_sub(time) < limit {
            RECENT_ATTEMPTS
        } else {
            0
        }
    };
    let outcome = |attempts: u32| if attempts == 0 { REPLACED } else { DISPLACED };
    if table == Table::Fragments as u32 {
        let attempts = if_within(slot.get().added_at, SECOND / 10);
        if attempt < attempts {
            return KEPT;
        }
        return FRAGMENTS
            .remove(key_of::<FragmentKey>(slot))
            .map_or(REPLACED, |()| outcome(attempts));
    }
    if table == Table::Pings as u32 {
        let attempts = PINGS
            .lookup(key_of::<PingKey>(slot))
            .map_or(0, |sent| if_within(*sent, SECOND));
        if attempt < attempts {
            return KEPT;
        }
        return PINGS
            .remove(key_of::<PingKey>(slot))
            .map_or(REPLACED, |()| outcome(attempts));
    }
    let (map, key) = (
        if table == Table::Requests as u32 {
            &REQUEST_FLOWS
        } else {
            &FLOWS_OPENING
        },
        key_of(slot),
    );
    // The flow may have ended, and another owner's flow may have the same key by now.
    let is_same = |flow: &&Shared<Flow>| Owner::of(key, &flow.get()) == slot.get().allowance.owner;
    let Some(flow) = map.lookup(key).filter(is_same) else {
        return REPLACED;
    };
    let attempts = match flow.get().state {
        state if state == State::Closing as u8 => 0,
        state if state != State::Established as u8 => if_within(flow.get().seen, REPLY_TIME),
        _ if now.saturating_sub(flow.get().seen) < 30 * SECOND => ACTIVE_ATTEMPTS,
        _ => IDLE_ATTEMPTS,
    };
    if attempt < attempts {
        return KEPT;
    }
    map.remove(key).map_or(REPLACED, |()| outcome(attempts))
}

#[inline(always)]
fn key_of<K>(slot: &Shared<ExcessEntry>) -> &K {
    // SAFETY: a key is stored at the aligned start of the entry, and every key type is valid for any bit
    // pattern. Only BPF helpers and plain loads read the key.
    unsafe { &*slot.as_ptr().cast() }
}
