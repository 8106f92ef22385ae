//! Builds consistent hashing tables (Eisenbud et al., "Maglev", NSDI 2016, section 3.4).
//!
//! Nodes with the same backends build the same table. Slots are distributed evenly, and few of them change when a
//! backend is added or removed.

use std::collections::BTreeMap;

use mesh_abi::balancing::mix;

use crate::desired::EndpointId;

/// Marker for a table slot that has no backend yet. No real backend has the endpoint ID 0.
const FREE: EndpointId = 0;

/// Returns a table that assigns a backend to each of `len` slots. `len` must be prime. A backend that is listed twice
/// gets twice as many slots.
pub fn table(backends: &[EndpointId], len: u32) -> Vec<EndpointId> {
    let mut table = vec![FREE; len as usize];
    let mut preferences = BTreeMap::new();
    for id in backends.iter().cycle().take(table.len()) {
        let (slot, step) = preferences
            .entry(id)
            .or_insert_with(|| (mix(*id) % len, mix(!id) % (len - 1) + 1));
        while table[*slot as usize] != FREE {
            *slot = (*slot + *step) % len;
        }
        table[*slot as usize] = *id;
    }
    table
}

#[cfg(test)]
mod tests {
    use mesh_abi::balancing::table_len;

    use super::*;

    #[test]
    fn maglev_table_is_balanced_and_stable_on_backend_removal() {
        for (count, percent) in [(3, 1), (10, 2), (100, 1)] {
            let (backends, len): (Vec<EndpointId>, _) = ((1..=count).collect(), table_len(count));
            let (before, after) = (table(&backends, len), table(&backends[1..], len));
            for backend in &backends {
                let share = before.iter().filter(|id| *id == backend).count();
                assert!(share.abs_diff(before.len() / backends.len()) <= 1);
            }
            let moved = before
                .iter()
                .zip(&after)
                .filter(|(old, new)| old != new && **old != 1)
                .count();
            println!("{moved} of {len} slots moved between remaining backends after removing 1 of {count}");
            assert!(moved * 100 <= percent * before.len());
        }
    }
}
