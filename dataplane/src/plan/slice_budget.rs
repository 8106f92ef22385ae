//! Limits how much of the BPF backend array is used for weighted backend lists and Maglev hash tables. All frontends
//! (VIPs and published ports) share this array.
//!
//! Weighted backend lists may use up to a fifth of the array, and Maglev tables up to half. A frontend that exceeds a
//! budget is installed without weights or without a table.

use std::collections::BTreeMap;

use mesh_abi::balancing::{HASH, SMALL_TABLE, TABLE, table_len};
use mesh_abi::map::BACKEND_SLICES_LEN;

use super::desired_maps::DesiredFrontend;
use super::maps::{FrontendKey, MapState};
use super::weights;

/// The space that is still available in the BPF backend array, in elements. Weighted backend lists and Maglev hash
/// tables each have their own budget.
pub struct SliceBudget {
    backends: u32,
    tables: u32,
}

impl SliceBudget {
    /// Returns how much of the BPF backend array is available for weighted backend lists and Maglev tables. `observed`
    /// holds all installed frontends. `replaced` holds the frontends that are about to be rewritten. The space of the
    /// replaced frontends counts as free.
    pub fn remaining(observed: &MapState, replaced: &MapState) -> Self {
        let (all, freed) = (Self::taken(observed), Self::taken(replaced));
        Self {
            backends: (BACKEND_SLICES_LEN / 5).saturating_sub(all.backends.saturating_sub(freed.backends)),
            tables: (BACKEND_SLICES_LEN / 2).saturating_sub(all.tables.saturating_sub(freed.tables)),
        }
    }

    fn taken(maps: &MapState) -> Self {
        let entries = maps.frontends.values().map(|frontend| &frontend.entry);
        entries.fold(
            Self {
                backends: 0,
                tables: 0,
            },
            |sum, entry| Self {
                backends: sum.backends.saturating_add(entry.count),
                tables: sum.tables.saturating_add(entry.slice_len() - entry.listed()),
            },
        )
    }

    /// Allocates space in the BPF backend array to the load balancer frontends in `wanted`, and returns the adjusted
    /// frontends. A weighted backend list or Maglev table is left out if it does not fit. Published ports take priority
    /// over VIPs.
    pub fn grant_all(
        mut self,
        wanted: &BTreeMap<FrontendKey, DesiredFrontend>,
    ) -> BTreeMap<FrontendKey, DesiredFrontend> {
        wanted
            .iter()
            .rev()
            .map(|(key, frontend)| (*key, self.grant(frontend.clone())))
            .collect()
    }

    fn grant(&mut self, mut frontend: DesiredFrontend) -> DesiredFrontend {
        let count = |backends: &[u32]| u32::try_from(backends.len()).unwrap_or(u32::MAX);
        let slots = table_len(count(&frontend.backends));
        if let Some(sequence) = weights::weighted_sequence(&frontend.backends, &frontend.weights)
            .filter(|sequence| count(sequence) <= self.backends)
        {
            frontend.backends = sequence;
        }
        let count = count(&frontend.backends);
        self.backends = self.backends.saturating_sub(count);
        if frontend.flags & HASH != 0
            && count > 1
            && let Some(left) = self.tables.checked_sub(slots)
        {
            (self.tables, frontend.flags) = (
                left,
                frontend.flags | TABLE | if slots == table_len(count) { 0 } else { SMALL_TABLE },
            );
        }
        frontend
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_weights_do_not_enlarge_maglev_table() {
        let (backends, weights) = (vec![1, 2], vec![99, 1]);
        let wanted = DesiredFrontend {
            service: 1,
            target_port: 0,
            backends,
            weights,
            owners: Vec::new(),
            flags: HASH,
            policy: 0,
            hold_until: 0,
        };
        let mut budget = SliceBudget {
            backends: 100,
            tables: table_len(2),
        };
        let granted = budget.grant(wanted);
        assert_eq!(
            (granted.backends.len(), granted.flags, budget.tables),
            (100, HASH | TABLE | SMALL_TABLE, 0)
        );
    }
}
