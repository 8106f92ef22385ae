//! The methods by which a frontend chooses the backend of a new flow (`mesh_abi::balancing`).

use mesh_abi::balancing::{self, AFFINITY, AFFINITY_LIMIT, Affinity, AffinityKey, HASH, LEAST, TABLE, mix};
use mesh_abi::conntrack::{FlowKey, Tuple};
use mesh_abi::net::{DRAINING, Frontend};

use crate::maps::{AFFINITIES, BACKEND_SLICES, CONNECTIONS, ENDPOINTS_BY_ID, ROUND_ROBIN};
use crate::packet::skb::{now, random};
use crate::shared::{Lookup, Shared};

/// The id of a backend, by the frontend's method or else by this one; 0 when there is none.
#[inline(always)]
pub fn choose(frontend: &Frontend, key: &FlowKey, method: u16) -> u32 {
    choose_backend(frontend, &raw const key.tuple, method.into())
}

/// A global function; see [`crate::packet::Packet`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn choose_backend(frontend: *const Frontend, tuple: *const Tuple, usual: u32) -> u32 {
    // SAFETY: the only caller, `choose`, passes references.
    let (Some(frontend), Some(tuple)) = (unsafe { frontend.as_ref() }, unsafe { tuple.as_ref() }) else {
        return 0;
    };
    let own = frontend.flags & (balancing::ROUND_ROBIN | HASH | LEAST);
    let method = if own == 0 { usual as u16 } else { own };
    if frontend.flags & AFFINITY == 0 {
        return by_method(frontend, method, hash(tuple));
    }
    let client = AffinityKey { service: frontend.service, frontend: frontend.round_robin, client: tuple.src };
    let seen = now();
    let backend = match backend_of(&client, seen) {
        Some(backend) => backend,
        None => by_method(frontend, method, mix(tuple.src.get())),
    };
    // Without memory the client is a new one next time.
    let _ = AFFINITIES.insert(client, Affinity { seen, backend, reserved: 0 }, 0);
    backend
}

/// The backend that the client has had, as long as it takes new flows.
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
            if connections(second) < connections(first) { second } else { first }
        }
        _ => at(offset, count, next_round_robin(frontend.round_robin)),
    }
}

/// Neighbours tried when a chosen backend was taken out meanwhile.
const TRIES: u32 = 3;

/// The backend that a number means among `len` places.
#[inline(always)]
fn at(offset: u32, len: u32, number: u32) -> u32 {
    for step in 0..TRIES {
        if let Some(place) = number.wrapping_add(step).checked_rem(len)
            && let Some(id) = BACKEND_SLICES.get(offset + place)
            && ENDPOINTS_BY_ID.get_ptr(id).is_some()
        {
            return *id;
        }
    }
    0
}

/// Connections of the backend, which are counted from now on.
#[inline(always)]
fn connections(backend: u32) -> u32 {
    if let Some(count) = CONNECTIONS.lookup(backend) {
        return count.get();
    }
    let _ = CONNECTIONS.insert(backend, Shared::new(0), 0);
    0
}

/// Notes that a connection to the backend is established (1), or over (-1).
#[inline(always)]
pub fn count_connection(backend: u32, change: i32) {
    if let Some(count) = CONNECTIONS.lookup(backend) {
        // Concurrent changes can be lost; the daemon recounts periodically.
        count.set(count.get().saturating_add_signed(change));
    }
}

#[inline(always)]
fn next_round_robin(index: u32) -> u32 {
    let Some(count) = ROUND_ROBIN.get(index) else { return 0 };
    count.set(count.get().wrapping_add(1));
    count.get()
}

/// Equal on every node.
#[inline(always)]
pub fn hash(tuple: &Tuple) -> u32 {
    let ports = u32::from(tuple.sport.get()) << 16 | u32::from(tuple.dport.get());
    mix(tuple.src.get().wrapping_mul(0x9e37_79b1) ^ tuple.dst.get().rotate_left(15) ^ ports)
}
