//! Implementation of the balancing methods that `mesh_abi::balancing` defines.

use mesh_abi::balancing::{self, AFFINITY, AFFINITY_LIMIT, Affinity, AffinityKey, HASH, LEAST, TABLE, mix};
use mesh_abi::conntrack::{FlowKey, Tuple};
use mesh_abi::net::{DRAINING, Frontend};

use crate::ipv6;
use crate::maps::{AFFINITIES, BACKEND_SLICES, CONNECTIONS, ENDPOINTS_BY_ID, ROUND_ROBIN};
use crate::packet::skb::{now, random};
use crate::shared::{Lookup, Shared};

/// Selects a backend for a new flow to `frontend`, which is a VIP or a published port. Uses the frontend's balancing
/// method, or `method` if the frontend specifies none. Returns the backend's endpoint ID, or 0 if no backend is
/// available.
#[inline(always)]
pub fn choose(frontend: &Frontend, key: &FlowKey, method: u16) -> u32 {
    choose_backend(frontend, &raw const key.tuple, method.into())
}

/// Implements [`choose`] as a BPF global function, so that the verifier checks the code once instead of at every call
/// site.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn choose_backend(frontend: *const Frontend, tuple: *const Tuple, default_method: u32) -> u32 {
    // SAFETY: both pointers are valid, because the only caller, `choose`, creates them from references.
    let (Some(frontend), Some(tuple)) = (unsafe { frontend.as_ref() }, unsafe { tuple.as_ref() }) else {
        return 0;
    };
    let own = frontend.flags & (balancing::ROUND_ROBIN | HASH | LEAST);
    let method = if own == 0 { default_method as u16 } else { own };
    if frontend.flags & AFFINITY == 0 {
        return by_method(frontend, method, hash(tuple));
    }
    let owner = ipv6::client(tuple.src);
    let client = AffinityKey {
        service: frontend.service,
        frontend: frontend.round_robin,
        client: owner,
    };
    let seen = now();
    let backend = match backend_of(&client, seen) {
        Some(backend) => backend,
        None => by_method(frontend, method, mix(owner.id ^ mix(owner.class - 1))),
    };
    // Remember the client's backend for session affinity. If the insertion fails, the client's next flow is balanced
    // like that of a new client.
    let _ = AFFINITIES.insert(
        &client,
        Affinity {
            seen,
            backend,
            reserved: 0,
        },
        0,
    );
    backend
}

/// Returns the backend to which session affinity binds `client`. Returns `None` if there is no binding, the binding has
/// expired, or the backend has been removed or is draining.
#[inline(always)]
fn backend_of(client: &AffinityKey, now: u64) -> Option<u32> {
    let known = AFFINITIES.lookup(client)?;
    let backend = ENDPOINTS_BY_ID.lookup(known.backend)?;
    (backend.flags & DRAINING == 0 && now.saturating_sub(known.seen) < AFFINITY_LIMIT).then_some(backend.id)
}

#[inline(always)]
fn by_method(frontend: &Frontend, method: u16, hash: u32) -> u32 {
    let (offset, count) = (frontend.offset, frontend.count);
    match method {
        HASH if frontend.flags & TABLE != 0 => at(offset + frontend.listed(), frontend.table_len(), hash),
        HASH => at(offset, count, hash),
        LEAST if count > 1 => {
            let first = next_round_robin(frontend.round_robin) % count;
            let second = first + 1 + random() % (count - 1);
            let (first, second) = (at(offset, count, first), at(offset, count, second));
            if connections(second) < connections(first) {
                second
            } else {
                first
            }
        }
        _ => at(offset, count, next_round_robin(frontend.round_robin)),
    }
}

/// Maximum number of consecutive entries of a backend list to try. An entry is skipped if its backend has just been
/// removed.
const MAX_SLOT_ATTEMPTS: u32 = 3;

/// Returns the endpoint ID of the backend at index `number % len` of a backend list. The list has `len` entries and
/// starts at `offset` in the `BACKEND_SLICES` map. If that backend has been removed, tries the next few entries.
/// Returns 0 if no backend is found.
#[inline(always)]
fn at(offset: u32, len: u32, number: u32) -> u32 {
    for step in 0..MAX_SLOT_ATTEMPTS {
        if let Some(slot) = number.wrapping_add(step).checked_rem(len)
            && let Some(id) = BACKEND_SLICES.get(offset + slot)
            && ENDPOINTS_BY_ID.get_ptr(id).is_some()
        {
            return *id;
        }
    }
    0
}

/// Returns the number of connections to `backend`, as recorded in the `CONNECTIONS` map. If the map has no entry for
/// the backend yet, creates the entry and returns 0.
#[inline(always)]
fn connections(backend: u32) -> u32 {
    if let Some(count) = CONNECTIONS.lookup(backend) {
        return count.get();
    }
    let _ = CONNECTIONS.insert(backend, Shared::new(0), 0);
    0
}

/// Adds `change` (1 or -1) to the backend's connection count, if the backend has a counter.
#[inline(always)]
pub fn count_connection(backend: u32, change: i32) {
    if let Some(count) = CONNECTIONS.lookup(backend) {
        // This update is not atomic, so it can overwrite a concurrent update from another CPU. The daemon periodically
        // corrects each backend's connection count.
        count.set(count.get().saturating_add_signed(change));
    }
}

#[inline(always)]
fn next_round_robin(index: u32) -> u32 {
    let Some(count) = ROUND_ROBIN.get(index) else {
        return 0;
    };
    // If every node and CPU started at the same backend, long-lived connections would pile up on that backend.
    let last = if count.get() == 0 {
        random() >> 1
    } else {
        count.get()
    };
    count.set(last.wrapping_add(1));
    count.get()
}

/// Returns a hash of a flow's addresses and ports. The hash is unseeded, so every node computes the same value.
#[inline(always)]
pub fn hash(tuple: &Tuple) -> u32 {
    let ports = u32::from(tuple.sport.get()) << 16 | u32::from(tuple.dport.get());
    mix(tuple.src.get().wrapping_mul(0x9e37_79b1) ^ tuple.dst.get().rotate_left(15) ^ ports)
}
