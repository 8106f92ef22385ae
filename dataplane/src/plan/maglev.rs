//! Tables for consistent hashing (Eisenbud et al., "Maglev", NSDI 2016, section 3.4): equal on all nodes that have the same
//! backends, evenly filled, and little changed when a backend comes or goes.

use std::collections::BTreeMap;

use mesh_abi::balancing::mix;

use crate::desired::EndpointId;

/// No endpoint has this id.
const FREE: EndpointId = 0;

/// The backend of each of `len` slots, a prime number. One that is listed twice gets twice as many.
pub fn table(backends: &[EndpointId], len: u32) -> Vec<EndpointId> {
    let mut table = vec![FREE; len as usize];
    let mut wishes = BTreeMap::new();
    for id in backends.iter().cycle().take(table.len()) {
        let (slot, step) = wishes.entry(id).or_insert_with(|| (mix(*id) % len, mix(!id) % (len - 1) + 1));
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
    fn each_backend_has_its_share_and_few_slots_move_when_one_leaves() {
        for (count, percent) in [(3, 1), (10, 2), (100, 1)] {
            let (backends, len): (Vec<EndpointId>, _) = ((1..=count).collect(), table_len(count));
            let (before, after) = (table(&backends, len), table(&backends[1..], len));
            for backend in &backends {
                let share = before.iter().filter(|id| *id == backend).count();
                assert!(share.abs_diff(before.len() / backends.len()) <= 1);
            }
            let moved = before.iter().zip(&after).filter(|(old, new)| old != new && **old != 1).count();
            println!("{moved} of {len} slots of others move when 1 of {count} leaves");
            assert!(moved * 100 <= percent * before.len());
        }
    }
}
