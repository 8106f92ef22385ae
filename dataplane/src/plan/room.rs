//! Maglev tables and weights take many places of the array of backends. They get a part of it each, and a frontend for which
//! nothing is left does without.

use std::collections::BTreeMap;

use mesh_abi::balancing::{HASH, SMALL_TABLE, TABLE, table_len};
use mesh_abi::map::BACKEND_SLICES_LEN;

use super::desired_maps::DesiredFrontend;
use super::maps::{FrontendKey, MapState};
use super::weights;

/// Places that are left.
pub struct Room {
    backends: u32,
    tables: u32,
}

impl Room {
    /// What the frontends leave that are not replaced.
    pub fn beside(observed: &MapState, replaced: &MapState) -> Self {
        let (all, freed) = (Self::taken(observed), Self::taken(replaced));
        Self {
            backends: (BACKEND_SLICES_LEN / 5).saturating_sub(all.backends.saturating_sub(freed.backends)),
            tables: (BACKEND_SLICES_LEN / 2).saturating_sub(all.tables.saturating_sub(freed.tables)),
        }
    }

    fn taken(maps: &MapState) -> Self {
        let entries = maps.frontends.values().map(|frontend| &frontend.entry);
        entries.fold(Self { backends: 0, tables: 0 }, |sum, entry| Self {
            backends: sum.backends.saturating_add(entry.count),
            tables: sum.tables.saturating_add(entry.places() - entry.listed()),
        })
    }

    /// The frontends with what they get; published ports come first.
    pub fn grant_all(
        mut self,
        wanted: &BTreeMap<FrontendKey, DesiredFrontend>,
    ) -> BTreeMap<FrontendKey, DesiredFrontend> {
        wanted.iter().rev().map(|(key, frontend)| (*key, self.grant(frontend.clone()))).collect()
    }

    fn grant(&mut self, mut frontend: DesiredFrontend) -> DesiredFrontend {
        let count = |backends: &[u32]| u32::try_from(backends.len()).unwrap_or(u32::MAX);
        let slots = table_len(count(&frontend.backends));
        if let Some(turns) = weights::turns(&frontend.backends, &frontend.weights)
            .filter(|turns| count(turns) <= self.backends)
        {
            frontend.backends = turns;
        }
        let count = count(&frontend.backends);
        self.backends = self.backends.saturating_sub(count);
        if frontend.flags & HASH != 0
            && count > 1
            && let Some(left) = self.tables.checked_sub(slots)
        {
            (self.tables, frontend.flags) =
                (left, frontend.flags | TABLE | if slots == table_len(count) { 0 } else { SMALL_TABLE });
        }
        frontend
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_give_few_backends_no_larger_table() {
        let (backends, weights) = (vec![1, 2], vec![99, 1]);
        let wanted = DesiredFrontend {
            service: 1,
            target_port: 0,
            backends,
            weights,
            owners: Vec::new(),
            flags: HASH,
        };
        let mut room = Room { backends: 100, tables: table_len(2) };
        let granted = room.grant(wanted);
        assert_eq!(
            (granted.backends.len(), granted.flags, room.tables),
            (100, HASH | TABLE | SMALL_TABLE, 0)
        );
    }
}
